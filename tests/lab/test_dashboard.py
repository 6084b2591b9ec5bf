"""The dashboard in a real terminal over the lab's nodes: display, detection times and cleanup."""

from __future__ import annotations

import os
import re
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from ..cli.terminal import Modes, Terminal
from ..program import Program
from ..thresholds import disable_rules
from .lab import Lab, now

pytestmark = [pytest.mark.needs("tmux"), pytest.mark.timeout(120)]

NAMES = ("node1", "node2", "node3")
START = 45.0
"""A generous startup timeout in seconds, for busy machines."""
_ROW = re.compile(r"^[▌ ]*(?P<name>node\d) +[●✖◆▲?○↳‖] (?P<state>\w+(?:: \S+)?)\s*(?P<rest>.*)$")


class Dashboard:
    """Reads the dashboard from a terminal."""

    def __init__(self, terminal: Terminal, before: Modes) -> None:
        self.terminal = terminal
        self.before = before

    def rows(self) -> dict[str, tuple[str, str]]:
        """Node to its state and the rest of its line."""
        found = map(_ROW.match, self.terminal.screen().splitlines())
        return {row["name"]: (row["state"], row["rest"]) for row in found if row}

    def state(self, name: str) -> str:
        return self.rows().get(name, ("", ""))[0]

    def wait(self, name: str, state: str, timeout: float) -> float:
        """Seconds until the state of `name` begins with `state`."""
        return self.terminal.until(lambda: self.state(name).startswith(state), timeout, f"{name} not {state}")

    def all_up(self, timeout: float = START) -> None:
        self.terminal.until(lambda: [self.state(name) for name in NAMES] == ["up"] * 3, timeout, "not all up")

    def others_unharmed(self, but: str) -> None:
        states = {name: state for name, (state, _) in self.rows().items() if name != but}
        assert states == {name: "up" for name in NAMES if name != but}, self.terminal.screen()

    def ended(self, status: int, timeout: float = 10) -> None:
        """Assert the exit status and that the terminal is restored."""
        self.terminal.until(self.terminal.at_prompt, timeout, "the shell is not back")
        assert f"exit={status}" in self.terminal.screen(), self.terminal.screen()
        assert self.terminal.modes() == self.before


Open = Callable[[], Dashboard]


@pytest.fixture
def dashboard(lab: Lab, tmp_path: Path) -> Iterator[Dashboard]:
    """A dashboard over the lab with all nodes up."""
    with opened(lab, tmp_path) as shown:
        shown.all_up()
        yield shown


@contextmanager
def opened(lab: Lab, folder: Path) -> Iterator[Dashboard]:
    with Program(folder) as program, Terminal(folder, env=program.env) as terminal:
        program.settings(disable_rules())
        before = terminal.modes()
        assert not before.alternate
        assert before.cursor
        terminal.run([sys.executable, "-m", "gridtui", "-i", lab.inventory])
        yield Dashboard(terminal, before)


class Cut(threading.Thread):
    """Stops a node while the test watches the screen. `at` is the time at which it lost its link."""

    def __init__(self, lab: Lab, name: str) -> None:
        super().__init__()
        self._lab = lab
        self._name = name
        self.at = 0.0

    def run(self) -> None:
        self.at = self._lab.stop(self._name)

    def __enter__(self) -> Cut:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.join()


def test_latency_and_load_of_all_nodes_are_shown(lab: Lab, dashboard: Dashboard) -> None:
    def trips() -> list[float]:
        found = [re.search(r"(\d+) ms", rest) for _, rest in dashboard.rows().values()]
        return [float(trip[1]) for trip in found if trip]

    dashboard.terminal.type(":columns name,state,rtt")
    dashboard.terminal.until(
        lambda: len(trips()) == 3 and all(0 < trip < 500 for trip in trips()), 10, "no round trips"
    )

    dashboard.terminal.type(":columns name,state,load")

    def loads() -> dict[str, float]:
        found = {name: re.fullmatch(r"([\d.]+) *", rest) for name, (_, rest) in dashboard.rows().items()}
        return {name: float(load[1]) for name, load in found.items() if load}

    def agree() -> bool:
        # A container's load is at most that of this machine, whose kernel it shares.
        truth = float(lab.run("node1", ["cat", "/proc/loadavg"]).stdout.split()[0])
        seen = loads()
        return len(seen) == 3 and all(value <= 1.25 * truth + 0.1 for value in seen.values())

    dashboard.terminal.until(agree, 15, "the shown loads are not the nodes'")
    dashboard.terminal.press("q")
    dashboard.ended(0)


def test_a_stopped_node_is_named_and_comes_back(
    lab: Lab, dashboard: Dashboard, record_property: Callable[[str, object], None]
) -> None:
    with Cut(lab, "node2") as cut:
        dashboard.terminal.until(
            lambda: re.match("(failing|down): ", dashboard.state("node2")) is not None, START, "node2 not named"
        )
        named = now()
        dashboard.wait("node2", "down: ", START)
        down = now()
    named = named - cut.at
    down = down - cut.at
    # Pings fail too, so the lowest layer is reported.
    assert dashboard.state("node2") == "down: icmp"
    dashboard.others_unharmed("node2")
    lab.start("node2")
    back = dashboard.wait("node2", "up", START)
    record_property("seconds until named", round(named, 2))
    record_property("seconds until down", round(down, 2))
    record_property("seconds until back", round(back, 2))
    sys.stderr.write(
        f"\nstopped: named after {named:.1f} s, down after {down:.1f} s; back {back:.1f} s after it booted\n"
    )
    dashboard.others_unharmed("node2")


def test_a_node_that_accepts_and_never_answers_is_named_at_its_layer(lab: Lab, dashboard: Dashboard) -> None:
    lab.pause("node3")
    took = dashboard.wait("node3", "down: ", START)
    assert dashboard.state("node3") in ("down: banner", "down: login", "down: shell")
    dashboard.others_unharmed("node3")
    lab.unpause("node3")
    back = dashboard.wait("node3", "up", START)
    sys.stderr.write(f"\npaused: down after {took:.1f} s, back after {back:.1f} s\n")


def test_a_node_without_sshd_is_down_at_tcp(lab: Lab, dashboard: Dashboard) -> None:
    lab.run("node1", ["systemctl", "stop", "ssh"])
    # Sessions outlive the listener (KillMode=process), so terminate them too.
    lab.run("node1", ["pkill", "-f", "^sshd: "], check=False)
    try:
        took = dashboard.wait("node1", "down: tcp", START)
        dashboard.others_unharmed("node1")
    finally:
        lab.run("node1", ["systemctl", "start", "ssh"])
    back = dashboard.wait("node1", "up", START)
    sys.stderr.write(f"\nno sshd: down after {took:.1f} s, back after {back:.1f} s\n")


@pytest.mark.parametrize(("key", "status"), [("q", 0), ("C-c", 0), ("C-q", 0)])
def test_leaving_puts_the_terminal_back(lab: Lab, tmp_path: Path, key: str, status: int) -> None:
    with opened(lab, tmp_path) as shown:
        shown.terminal.until(lambda: shown.terminal.modes().alternate and "node1" in shown.terminal.screen(), START)
        shown.terminal.press(key)
        shown.ended(status)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGINT])
def test_a_signal_puts_the_terminal_back(dashboard: Dashboard, number: signal.Signals) -> None:
    os.kill(dashboard.terminal.pid_of("-m gridtui"), number)
    dashboard.ended(128 + number)


def test_a_signal_in_the_middle_of_the_first_logins(lab: Lab, tmp_path: Path) -> None:
    lab.pause("node2")
    with opened(lab, tmp_path) as shown:
        shown.terminal.until(lambda: "pending" in shown.terminal.screen() or " up " in shown.terminal.screen(), START)
        os.kill(shown.terminal.pid_of("-m gridtui"), signal.SIGTERM)
        shown.ended(128 + signal.SIGTERM)


def test_suspend_and_resume(dashboard: Dashboard) -> None:
    terminal = dashboard.terminal
    terminal.press("C-z")
    terminal.until(terminal.at_prompt, 10, "not suspended")
    assert terminal.modes() == dashboard.before
    terminal.type("fg")
    dashboard.all_up()
    terminal.press("q")
    terminal.until(terminal.at_prompt, 10)
    assert terminal.modes() == dashboard.before


def test_a_window_too_small_for_anything_does_no_harm(dashboard: Dashboard) -> None:
    terminal = dashboard.terminal
    for width, height in ((20, 5), (1, 1), (300, 60), (80, 24)):
        terminal.resize(width, height)
        terminal.press("Down", "Up", ">", "0")
    dashboard.all_up()
    terminal.press("q")
    terminal.until(terminal.at_prompt, 10)


def test_filter_hides_other_nodes(dashboard: Dashboard) -> None:
    terminal = dashboard.terminal
    terminal.press("/")
    terminal.type("node[1-2] & state=up")
    terminal.until(lambda: sorted(dashboard.rows()) == ["node1", "node2"], 10)
    terminal.press("Escape")
    terminal.until(lambda: sorted(dashboard.rows()) == list(NAMES), 10)
    terminal.press("q")
    dashboard.ended(0)
