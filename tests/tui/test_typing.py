"""In a real terminal, typed text reaches the prompt that was opened, and keys apply to the node that the user sees."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from .terminal import Terminal

pytestmark = [pytest.mark.slow, pytest.mark.needs("tmux"), pytest.mark.timeout(300)]

TEXT = "sUqJt"
"""Each letter is a shortcut on most screens: shell, unmark, quit, jobs, theme."""
FLEET_KEYS = "X menu  q quit"

PROMPTS = [
    # (key that opens the screen, expected text, keys that open a prompt there)
    ("", "● ", ("x", "P", "/", ":")),
    ("Enter", "Processes", ("x", "P", ":")),
    ("e", "fleet › events", (":",)),
    ("a", "fleet › alerts", ("x", "P", "a", "S", "m", ":")),
    ("b", "fleet › playbooks", ("v", "b", ":")),
    ("J", "fleet › jobs", ("/", ":")),
    ("A", "fleet › activity", (":",)),
    ("V", "F4 save", ("s",)),
    ("?", "─ Help", ("/",)),
]


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    made = Terminal(tmp_path, 120, 40)
    made.start()
    made.run(module="tests.tui.programs.restless", environment=f"XDG_STATE_HOME={tmp_path}/state")
    made.wait_for("12 nodes", gone="pending")
    yield made
    made.close()


def type_keys(terminal: Terminal, text: str, pause: float) -> None:
    """As a slow link delivers them, or a person types."""
    if not pause:
        terminal.keys("-l", text)
        return
    for char in text:
        terminal.keys("-l", char)
        time.sleep(pause)


def is_typed(terminal: Terminal) -> bool:
    """Skips the breadcrumbs, which may show an earlier filter."""
    return any(TEXT in line for line in terminal.screen().splitlines()[1:])


def leave(terminal: Terminal) -> None:
    """Back to the fleet's screen."""
    for _ in range(8):
        time.sleep(0.3)  # a picture that is half painted shows two screens
        shown = terminal.screen()
        if FLEET_KEYS in shown and "╭" not in shown and not is_typed(terminal):
            return
        terminal.keys("Escape")
    raise AssertionError(terminal.screen())


@pytest.mark.parametrize("pause", [0.0, 0.02, 0.1, 0.5])
def test_text_typed_after_a_key_reaches_its_prompt(terminal: Terminal, pause: float) -> None:
    terminal.keys("Space")  # else an alert that ends takes its target away
    terminal.wait_for("1 marked")
    for key, words, openers in PROMPTS:
        for opener in openers:
            if key:
                terminal.keys(key)
                terminal.wait_for(words)
            type_keys(terminal, opener + TEXT, pause)
            terminal.wait_until(lambda: is_typed(terminal))
            leave(terminal)
    assert "gridtui-dark" not in terminal.screen()


def selected(shown: str) -> str:
    """The node under the cursor."""
    found = re.search(r"^▌. *(\S+)", shown, re.MULTILINE)
    assert found, shown
    return found[1]


def test_keys_are_for_the_selected_node_while_the_table_reorders(terminal: Terminal) -> None:
    terminal.keys("j", "j", "j")
    time.sleep(0.5)
    begun = selected(terminal.screen())
    moved = set()
    for key, words in [
        ("Enter", r"[●✖] {}  198"),
        ("x", "{} ❯"),
        ("P", "{} ❯"),
        ("b", "on {}"),
        ("s", "a shell on {}"),
        ("R", "retrying {}"),
        ("u", "{}"),
        (">", "{}"),
        ("r", "{}"),
    ]:
        for _ in range(3):
            shown = terminal.wait_for("▌")
            moved.add(next(at for at, line in enumerate(shown.splitlines()) if line.startswith("▌")))
            assert selected(shown) == begun
            terminal.keys(key)
            pattern = re.compile(words.format(begun), re.MULTILINE)
            terminal.wait_until(lambda pattern=pattern: pattern.search(terminal.screen()))
            if key == "s":
                terminal.keys("exit", "Enter")
                terminal.wait_for(FLEET_KEYS)
            leave(terminal)
    assert len(moved) > 3  # else nothing was tested
