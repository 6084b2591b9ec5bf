"""On every terminal type, the dashboard either works or exits with a one-line error."""

from __future__ import annotations

import sys

import pytest

from ..pseudo_terminal import LIVE, PseudoTerminal

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]

DEMO = (sys.executable, "-m", "gridtui", "demo", "--nodes", "5")
DASHBOARD = (sys.executable, "-m", "gridtui", "-i", "/dev/null")
REPLAY = (sys.executable, "-m", "gridtui", "replay")


@pytest.mark.parametrize(
    ("words", "check"),
    [(DASHBOARD, "gridtui -i /dev/null check"), (DEMO, "gridtui check"), (REPLAY, "gridtui check")],
    ids=["dashboard", "demo", "replay"],
)
@pytest.mark.parametrize(
    ("environment", "fix"),
    [
        ({"TERM": "dumb"}, "`export TERM=xterm-256color`"),
        ({"TERM": "unknown"}, "`export TERM=xterm-256color`"),
        ({"TERM": "dumb", "INSIDE_EMACS": "29.4,comint"}, "open a terminal outside this Emacs shell"),
    ],
    ids=["dumb", "unknown", "emacs"],
)
def test_one_line_where_the_cursor_cannot_be_moved(
    words: tuple[str, ...], check: str, environment: dict[str, str], fix: str
) -> None:
    with PseudoTerminal(*words, environment=environment) as terminal:
        assert terminal.status(30) == 2
        terminal.wait_for(f"{check}`")
        assert terminal.output.decode() == (
            f"error: cannot draw the dashboard: TERM is `{environment['TERM']}`, "
            "a terminal that cannot move its cursor; "
            f"fix: {fix}, or use `{check}`\r\n"
        )


def test_the_python_interface_refuses_it_too() -> None:
    with PseudoTerminal(*LIVE, environment={"TERM": "dumb"}) as terminal:
        assert terminal.status(30) == 1
        terminal.wait_for("UsageError: cannot draw the dashboard: TERM is `dumb`")
        assert b"\x1b[" not in terminal.output


@pytest.mark.parametrize(
    "name",
    ["", "foo-bar", "vt100", "vt220", "linux", "ansi", "screen", "tmux-256color", "xterm-kitty", "xterm-ghostty"],
)
def test_any_other_name_will_do(name: str) -> None:
    """Also one without terminfo here: the dashboard needs none."""
    with PseudoTerminal(environment={"TERM": name}) as terminal:
        terminal.wait_for("12 nodes", "connection refused")
        terminal.type("q")
        assert terminal.status(20) == 0
        assert terminal.is_restored()
