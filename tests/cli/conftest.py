"""The program as a process, with a home of its own for each test."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from ..program import Program
from ..thresholds import CALM, disable_rules


@pytest.fixture
def program(tmp_path: Path) -> Iterator[Program]:
    """Only the `reach` rule is on, so that tests do not depend on this machine's load."""
    with Program(tmp_path) as program:
        calm(program)
        yield program


def calm(program: Program) -> None:
    """Disable all metric rules."""
    program.settings(disable_rules(CALM))
