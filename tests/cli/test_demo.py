"""The demo in a real terminal, with rapid input."""

from __future__ import annotations

import os
import random
import re
import signal
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from ..program import Program
from .terminal import Modes, Terminal

pytestmark = [pytest.mark.slow, pytest.mark.needs("tmux"), pytest.mark.timeout(240)]

START = 45.0
LATE = 60.0
"""Time for 500 keys and a dozen resizes on a loaded machine."""
KEYS = (
    *"jkGsSr0g<>eRaptp?][/x&12",
    *("Down", "Up", "PPage", "NPage", "Home", "End", "Enter", "Escape", "Escape", "BSpace", "C-p", "Tab", "BTab", "F1"),
)  # fmt: skip


class Demo:
    """A demo that runs."""

    def __init__(self, terminal: Terminal, before: Modes, temporary: Path) -> None:
        self.terminal = terminal
        self.before = before
        self.temporary = temporary

    def shown(self) -> bool:
        return "DEMO" in self.terminal.screen()

    def ended(self, status: int) -> None:
        self.terminal.until(self.terminal.at_prompt, LATE, "the shell is not back")
        assert f"exit={status}" in self.terminal.screen()
        assert self.terminal.modes() == self.before
        left = [path.name for path in self.temporary.iterdir() if path.name.startswith("gridtui-demo-")]
        assert left == [], "simulated nodes left their folder"


@pytest.fixture
def demo(tmp_path: Path) -> Iterator[Demo]:
    temporary = Path(tempfile.mkdtemp(dir=tmp_path))
    with (
        Program(tmp_path) as program,
        Terminal(tmp_path, width=100, env={**program.env, "TMPDIR": str(temporary)}) as terminal,
    ):
        before = terminal.modes()
        # Read-only, so that random keys cannot run a command on this machine.
        terminal.run([sys.executable, "-m", "gridtui", "-v", "--read-only", "demo", "--nodes", "12"])
        running = Demo(terminal, before, temporary)
        terminal.until(lambda: running.shown() and " up" in terminal.screen(), START)
        yield running


def test_quitting_cleans_up(demo: Demo) -> None:
    demo.terminal.press("q")
    demo.ended(0)


def test_terminated_it_leaves_nothing(demo: Demo) -> None:
    os.kill(demo.terminal.pid_of("-m gridtui -v --read-only demo"), signal.SIGTERM)
    demo.ended(143)


@pytest.mark.parametrize("seed", range(3))
def test_hammered_keys_and_sizes(demo: Demo, seed: int) -> None:
    """Keys arrive faster than screens are drawn."""
    chance = random.Random(seed)
    terminal = demo.terminal
    for _ in range(12):
        terminal.press(*chance.choices(KEYS, k=40))
        terminal.resize(chance.choice((1, 20, 79, 80, 200)), chance.choice((1, 2, 5, 24, 50)))
    terminal.resize(100, 30)

    # These keys return to the fleet from any depth, unless the palette's Quit was selected.
    def back() -> bool:
        if terminal.at_prompt():
            return True
        terminal.press("Escape")
        return demo.shown() and re.search(r"^ *(gridtui  )?\d+ nodes  ", terminal.screen(), re.MULTILINE) is not None

    terminal.until(back, LATE, "no way back to the fleet")
    if not terminal.at_prompt():
        terminal.press("C-q")
    demo.ended(0)


def test_escape_twice_at_once(demo: Demo) -> None:
    terminal = demo.terminal
    for opening in ("Enter", "e", "?"):
        terminal.press(opening, "Escape", "Escape", "Escape")
    # A key right after Escape is read as Alt+key, so send an unbound key first.
    terminal.press("F9", "q")
    demo.ended(0)


def test_a_calm_fleet_with_jobs_in_every_state(tmp_path: Path) -> None:
    size = {"COLUMNS": "120", "LINES": "40"}  # readline puts others into pytest's environment
    with (
        Program(tmp_path) as program,
        Terminal(tmp_path, width=120, height=40, env={**program.env, **size}) as terminal,
    ):
        terminal.run([sys.executable, "-m", "gridtui", "demo"])
        terminal.until(lambda: " up" in terminal.screen(), START)
        terminal.press("J")
        wanted = r"jobs  ▸ \d+ running  ✖ 1 failed  ○ \d+ queued  ‖ 1 held  ● \d+ succeeded"
        terminal.until(lambda: bool(re.search(wanted, terminal.screen())), START, "jobs in every state")
        terminal.press("Escape")

        def cpus() -> list[int]:
            rows = [row for row in terminal.screen().splitlines()[4:] if "this-machine" not in row]
            return [int(match[1]) for row in rows if (match := re.search(r"(\d+)%\D+\d+%\D+\d+%", row))]

        terminal.until(lambda: len(cpus()) > 20 and sum(cpu > 60 for cpu in cpus()) > 2, START, "some nodes are busy")
        assert sum(cpu < 60 for cpu in cpus()) > 14, "most are calm"
        terminal.press("q")
        terminal.until(terminal.at_prompt, LATE)
