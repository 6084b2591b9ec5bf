"""Every option, setting, variable and field that takes a duration or a size takes what `gridtui.model.amounts`
reads."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from pathlib import Path
from typing import get_type_hints

import click
import pytest

from gridtui import inventory, settings
from gridtui.cli.base import Duration, Rate
from gridtui.cli.main import cli
from gridtui.errors import UsageError
from gridtui.inventory import gridtui_vars
from gridtui.jobs.spec import FIELDS, IDLE, headers
from gridtui.model import MuteKind, Node, amounts
from gridtui.model.metrics import METRICS
from gridtui.monitor.health import rules
from gridtui.tui.alerts import text as alerts_text

DURATIONS = {"1h30m": 5400.0, "2 days": 172800.0, "0.5 H": 1800.0, "90": 90.0}
SIZES = {"8Gi": 8 << 30, "10 M": 10 << 20, "10MiB": 10 << 20, "1.5g": 3 << 29}


def options(command: click.Command, path: str = "") -> Iterator[tuple[str, click.Option]]:
    context = click.Context(command)
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            part = command.get_command(context, name)
            assert part is not None
            yield from options(part, f"{path} {name}")
    for param in command.params:
        if isinstance(param, click.Option):
            yield f"{path} {max(param.opts, key=len)}".strip(), param


OPTIONS = dict(options(cli))


def test_no_option_reads_durations_by_itself() -> None:
    assert [name for name, option in OPTIONS.items() if "float" in option.type.name] == []
    # `--since` and its like take a moment, `cron --every` one of the schedules; fields of jobs are tested below.
    others = {name for name, option in OPTIONS.items() if option.metavar == "TIME" and option.type.name != "duration"}
    assert {name.split()[-1] for name in others if not name.startswith(("job ", "run "))} <= {
        "--since",
        "--until",
        "--at",
    }


@pytest.mark.parametrize("name", ["exec --timeout", "exec --timeout-all", "push --timeout-all", "push --wait"])
def test_a_run_may_have_no_limit(name: str) -> None:
    assert [OPTIONS[name].type.convert(text, None, None) for text in ("inf", "9e12")] == [math.inf, 9e12]


@pytest.mark.parametrize("name", [name for name, option in OPTIONS.items() if isinstance(option.type, Duration)])
def test_options_take_durations(name: str) -> None:
    kind = OPTIONS[name].type
    assert isinstance(kind, Duration)
    for text, seconds in DURATIONS.items():
        if (kind.least or 0) <= seconds <= kind.most:
            assert kind.convert(text, None, None) == seconds
        else:
            with pytest.raises(click.BadParameter, match="the maximum is"):
                kind.convert(text, None, None)
    with pytest.raises(click.BadParameter, match="invalid duration `5 fortnights`; try `90s`, `2h`, `1d`"):
        kind.convert("5 fortnights", None, None)


def test_the_durations_of_the_command_line() -> None:
    assert {name for name, option in OPTIONS.items() if isinstance(option.type, Duration)} == {
        "alerts --max-runtime",
        "audit list --since",
        "check --max-runtime",
        "exec --timeout",
        "exec --timeout-all",
        "history show --step",
        "inventory discover --timeout",
        "job usage --since",
        "job usage --step",
        "maintenance --for",
        "ping --interval",
        "ping --timeout",
        "sleep --timeout",
        "wake --timeout",
        "playbook run --confirm-within",
        "posture --every",
        *(f"{way} {name}" for way in ("push", "pull") for name in ("--timeout", "--timeout-all", "--wait")),
        "silence --for",
    }


@pytest.mark.parametrize(
    "name", [f"{way} {name}" for way in ("push", "pull") for name in ("--bwlimit", "--bwlimit-all")]
)
def test_options_take_rates(name: str) -> None:
    kind = OPTIONS[name].type
    assert isinstance(kind, Rate)
    for text, count in SIZES.items():
        assert kind.convert(text, None, None) == kind.convert(f"{text}/s", None, None) == count
    assert kind.convert("500", None, None) == 500 << 10  # KiB, as rsync has it


def test_job_fields_take_durations_and_sizes() -> None:
    spans = [field for field in (*FIELDS.values(), *IDLE.values()) if field.metavar == "TIME"]
    sizes = [field for field in FIELDS.values() if field.metavar == "SIZE"]
    assert (len(spans), len(sizes)) == (5, 4)
    for field in spans:
        assert {text: field.read(text, Path()) for text in DURATIONS} == DURATIONS
    for field in sizes:
        assert {text: field.read(text, Path()) for text in SIZES} == SIZES


@pytest.mark.parametrize("line", ["#SBATCH --time='{}' --mem='{}'", "#PBS -l walltime='{}' -l mem='{}'"])
def test_headers_of_other_schedulers_take_them_too(line: str) -> None:
    for span, size in (("1h30m", "8Gi"), ("2 days", "10 M")):
        parsed = {
            key: text for _, key, text in headers.parse_headers(f"#!/bin/sh\n{line.format(span, size)}\n", "x").fields
        }
        assert amounts.parse_duration(parsed["wall"]) == DURATIONS[span]
        assert int(parsed["memory"]) == SIZES[size]


def test_every_duration_and_size_of_the_settings(tmp_path: Path) -> None:
    path = tmp_path / "config.toml"
    taken = 0
    for table in fields(settings.Settings):
        kind = type(getattr(settings.Settings(), table.name))
        for item in fields(kind) if is_dataclass(kind) else ():
            hint = get_type_hints(kind, include_extras=True)[item.name]
            for text, seconds in DURATIONS.items():
                if hint is float or (hint == settings.Days and text == "2 days"):
                    path.write_text(f"[{table.name}]\n{item.name} = {json.dumps(text)}\n")
                    loaded = getattr(getattr(settings.load(path), table.name), item.name)
                    assert loaded == (seconds if hint is float else 2)
                    taken += 1
    assert taken == 4 * 20 + 2
    path.write_text('[history]\nlimit = "8Gi"\n')
    assert settings.load(path).history.limit == 8589


@pytest.mark.parametrize("name", ["gridtui_interval", "gridtui_slow_interval", "gridtui_ping_interval"])
def test_variables_take_durations(name: str) -> None:
    problems: list[object] = []
    for text, seconds in DURATIONS.items():
        own = gridtui_vars.read(
            {name: text}, lambda *words: problems.append(words), lambda *words: problems.append(words)
        )
        assert getattr(own, name.removeprefix("gridtui_")) == seconds
    assert not problems


@pytest.mark.parametrize("name", [name for name, metric in METRICS.items() if metric.unit in ("s", "B", "B/s")])
def test_selections_and_health_rules_take_them(name: str) -> None:
    for text, value in (DURATIONS if METRICS[name].unit == "s" else SIZES).items():
        inventory.select(f"{name}>'{text}'")  # raises where it cannot be read
        limit = rules.parse_thresholds([f"{name}={text}:"])[name]
        assert limit is not None and limit.start == value
        node = Node("a", "a", thresholds={name: {"warn": f"{text}:", "crit": "OFF"}})
        rule = rules.rules_for(node, settings.Settings()).metrics[name]
        assert rule.warn == limit and rule.crit is None


def test_the_dashboard_takes_them() -> None:
    for text, seconds in DURATIONS.items():
        if text == "90":  # a word of the reason may be a number
            with pytest.raises(UsageError, match="needs a duration"):
                alerts_text.parse_mute(MuteKind.SILENCED, text)
        else:
            assert alerts_text.parse_mute(MuteKind.SILENCED, f"{text} new fans") == (seconds, "new fans")
    assert alerts_text.cycle_duration(MuteKind.SILENCED, "60 min new fans", 1) == "8h new fans"
