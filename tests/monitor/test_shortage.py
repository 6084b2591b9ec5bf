"""The controller is blamed only if it is short of a resource and most nodes are down."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from gridtui.model import Layer
from gridtui.monitor import health, shortage

CALM = "some avg10=50.00 avg60=1.00 avg300=0.00 total=1\nfull avg10=3.00 avg60=30.00 avg300=0.00 total=1\n"
DOWN = ["a", "b", "c"]


@pytest.fixture
def pressure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(shortage, "_PRESSURE", tmp_path / "memory")
    return tmp_path / "memory"


@pytest.mark.parametrize(
    ("text", "nodes", "found"),
    [
        (None, 3, {}),
        ("", 3, {}),
        (CALM, 3, {}),
        (CALM.replace("=3.00", "=42.17"), 5, {health.NO_MEMORY: DOWN}),
        (CALM.replace("=3.00", "=42.17"), 6, {}),  # half of them are up
    ],
)
def test_memory(text: str | None, nodes: int, found: dict[str, list[str]], pressure: Path) -> None:
    if text is not None:
        pressure.write_text(text)
    assert shortage.find_shortages(DOWN, nodes) == found
    assert shortage.find_shortages(DOWN[:2], 2) == {}, "two may have failed by themselves"


@pytest.mark.parametrize(("left", "flags", "found"), [(0, 0, [health.NO_DISK]), (1, 0, []), (0, os.ST_RDONLY, [])])
def test_disk(left: int, flags: int, found: list[str], pressure: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    seen = SimpleNamespace(f_blocks=100, f_bavail=left, f_flag=flags)
    monkeypatch.setattr(shortage, "os", SimpleNamespace(statvfs=lambda path: seen, ST_RDONLY=os.ST_RDONLY))
    assert list(shortage.find_shortages(DOWN, 3)) == found
    assert list(shortage.find_shortages(DOWN, 3, lambda name: Layer.LOGIN)) == found
    assert shortage.find_shortages(DOWN, 3, lambda name: Layer.TCP) == {}, (
        "a closed port has nothing to do with our disk"
    )
