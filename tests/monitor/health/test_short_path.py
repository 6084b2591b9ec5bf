"""The short path for healthy nodes gives the same states as the full evaluation."""

from __future__ import annotations

import math
import random
from dataclasses import replace

import pytest

from gridtui.model import Layer, Node, Reach
from gridtui.monitor.health import HealthState, Observation, rules_for
from gridtui.monitor.health.evaluation import _evaluate_fully, _evaluate_healthy
from gridtui.monitor.health.rules import DEFAULT_RULES
from gridtui.settings import Settings


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_both_paths_agree(seed: int) -> None:
    rng = random.Random(seed)
    thresholds = [{}, {"mem": "50/60"}, {"flapping": "off", "disk": "off"}, {"cpu": "@5:10/"}]
    choices = [rules_for(Node("n", "n"), Settings(thresholds=one), live=bool(seed % 2)) for one in thresholds]
    choices += [replace(rules, maintenance=True) for rules in choices]
    state = HealthState.blank("n")
    rules = choices[0]
    now = 1e6
    short = 0
    for _ in range(200):
        metrics: dict[str, float] | None = {name: 0.0 for name in DEFAULT_RULES if rng.random() < 0.7}
        reach = Reach(now)
        repeats = rng.choice([1, 1, 2, 6])
        match rng.randrange(12):
            case 0 | 1 if metrics:
                metrics[rng.choice([*metrics, "cpu"])] = rng.choice([-5, 1, 7, 90, 96, 100, math.nan, math.inf])
            case 2:
                reach = rng.choice(
                    [Reach(now, Layer.TCP), Reach(now, pending=True), Reach(now, error="x", pending=True)]
                )
            case 3:
                metrics = rng.choice([None, {}, {"loss": 0.0}])
            case 4:
                now += rng.choice([-100, -2, 298, 299, 5000])
            case 5:
                rules = rng.choice(choices)
            case 6:
                state = HealthState.from_json("n", state.to_json())
            case _:
                repeats = 15
        for _ in range(repeats):
            now += 2
            observation = Observation(reach, metrics, time=now)
            quick = _evaluate_healthy(state, observation, rules)
            state = _evaluate_fully(state, observation, rules)
            assert quick in (None, state)
            short += quick is not None
    assert short > 300
