"""Reason texts, built from the value types of the real probes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest

from gridtui.model import Reach, Unsupported
from gridtui.model.metrics import METRICS
from gridtui.monitor.health import DEFAULT_RULES, HealthState, Observation, Range, Rule, Rules, evaluate, format_metric
from gridtui.monitor.probes.clock import ClockOffset
from gridtui.monitor.probes.filesystems import FileSystem
from gridtui.monitor.probes.gpus import Gpu
from gridtui.monitor.probes.temperatures import Temperature
from gridtui.monitor.probes.units import Unit


def filesystem(mount: str, percent: int, inodes: int = 0, read_only: bool = False) -> FileSystem:
    return FileSystem(mount, "ext4", "8:1", read_only, 100, percent, 100 - percent, 100, 100 - inodes)


PARTS: Mapping[str, Any] = {
    "filesystems": (
        filesystem("/", 50, inodes=97),
        filesystem("/var", 91),
        filesystem("/home", 96),
        filesystem("/mnt/cd", 100, inodes=100, read_only=True),
    ),
    "temperatures": (Temperature("coretemp Package id 0", 97.0), Temperature("nvme Composite", 40.0)),
    "gpus": (Gpu("NVIDIA H200", celsius=40.0), Gpu("NVIDIA H200", celsius=91.0), Gpu("NVIDIA H200", celsius=None)),
    "units": tuple(Unit(f"{name}.service", "") for name in "abcde"),
    "clock": ClockOffset(-75.0, 0.01),
}


def describe(metric: str, value: float, parts: Mapping[str, Any]) -> str:
    rule = DEFAULT_RULES.get(metric) or Rule(metric, Range(-1e-9, 1e-9))
    observation = Observation(Reach(1.0), {metric: value}, parts)
    reasons = evaluate(HealthState.blank("n1"), observation, Rules({metric: rule})).verdict.reasons
    return next(reason.text for reason in reasons if reason.rule == metric)


@pytest.mark.parametrize(
    ("metric", "value", "text"),
    [
        ("disk", 96.0, "/home is 96 % full"),
        ("disk.inodes", 97.0, "/ has 97 % of its inodes in use"),
        ("temp", 97.0, "coretemp Package id 0 is at 97 °C"),
        ("gpu.temp", 91.0, "GPU 1 (NVIDIA H200) is at 91 °C"),
        ("ids.bans", 1.0, "1 address banned for failed logins"),
        ("ids.failed_logins", 412.0, "412 failed logins within an hour"),
        ("ids.changed", 3.0, "3 files differ from the baseline"),
        ("ids.age", 7200.0, "intrusion detection has not reported for 2 h"),
        ("units.failed", 5.0, "a.service has failed"),
        ("clock", -75.0, "the clock is 1 min behind"),
        ("clock", 3.25, "the clock is 3.2 s ahead"),
        ("mem", 97.6, "memory is 97.6 % in use"),
        ("loss", 33.3333, "33.3 % packet loss"),
        ("load.cpu", 4.0, "load 4 per CPU"),
        ("reboot", 1.0, "a reboot is required"),
        ("uptime", 90.0, "up for 1 min"),
        ("rtt", 0.0523, "last round trip: 52.3 ms"),
        ("mem.free", 1.5e9, "available memory (MemAvailable): 1.4 GB"),
        ("net.rx", 2048.0, "received from the network: 2.0 kB/s"),
    ],
)
def test_reasons(metric: str, value: float, text: str) -> None:
    assert describe(metric, value, PARTS) == text


@pytest.mark.parametrize(
    "parts",
    [{}, {name: Unsupported("no") for name in PARTS}, dict.fromkeys(PARTS, ("x", None, 3)), dict.fromkeys(PARTS, 7)],
)
def test_a_part_that_is_missing_costs_the_detail_alone(parts: Mapping[str, Any]) -> None:
    assert describe("disk", 96.0, parts) == "the fullest file system is 96 % full"
    assert describe("disk.inodes", 96.0, parts) == "a file system has 96 % of its inodes in use"
    assert describe("temp", 96.0, parts) == "hottest sensor is at 96 °C"
    assert describe("gpu.temp", 96.0, parts) == "hottest GPU is at 96 °C"
    assert describe("units.failed", 1.0, parts) == "1 failed unit"
    assert describe("clock", -2.0, parts) == "the clock is 2 s behind"


def test_names_are_sanitised() -> None:
    parts = {"units": (Unit("\x1b[31m\n" + "x" * 500, ""),)}
    text = describe("units.failed", 1.0, parts)
    assert text.startswith("·[31m·xxx") and len(text) < 300


@pytest.mark.parametrize("metric", METRICS)
def test_every_metric_has_a_description(metric: str) -> None:
    assert format_metric(metric, 42.0) and describe(
        metric, {"loss": 99.0, "ids.age": 9e9, "ids.changed.age": 9e9}.get(metric, 200.0), {}
    )


@pytest.mark.parametrize(
    ("metric", "value", "text"),
    [
        ("load", 0.25, "0.25"),
        ("load", 12.345, "12.3"),
        ("procs", 1234.0, "1234"),
        ("rtt", 0.0000053, "5.3 µs"),
        ("rtt", 2.0, "2 s"),
        ("clock", -90.0, "-1 min"),
        ("uptime", 90061.0, "1 d 1 h"),
        ("mem.total", 8 * 2**30, "8.0 GB"),
        ("gpu.power", 312.4, "312 W"),
        ("net.errors", 0.5, "0.5 1/s"),
        ("load", float("inf"), "inf"),
    ],
)
def test_values(metric: str, value: float, text: str) -> None:
    assert format_metric(metric, value) == text
