"""A shell on a node, in a real terminal and over a real sshd.

Whatever ssh does, the terminal and the dashboard are as before.
"""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from gridtui.tui.kit import tmux
from tests import waiting
from tests.ssh.openssh import Sshd, descendants

from .fakes.fleet import mixed_fleet
from .screens import make_dashboard, notifications, until, wait_for_start
from .terminal import Terminal

pytestmark = [pytest.mark.slow, pytest.mark.needs("tmux"), pytest.mark.needs("sshd"), pytest.mark.timeout(180)]


@pytest.fixture(scope="module")
def sshd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sshd]:
    with Sshd(tmp_path_factory.mktemp("sshd")) as running:
        (running.home / ".profile").write_text("PS1='there$ '; export PS1\n")
        yield running


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    made = Terminal(tmp_path)
    made.start()
    yield made
    made.close()


def start(terminal: Terminal, sshd: Sshd, folder: Path, *, shell: str = "suspend", settings: str = "") -> None:
    """The real program over nodes that are all this sshd."""
    inventory = folder / "inventory.yaml"
    values = f"ansible_host: {sshd.address}, ansible_port: {sshd.port}, ansible_user: {sshd.user}"
    nodes = "".join(
        f"    {name}: {{{values}, ansible_ssh_private_key_file: {sshd.identity}}}\n" for name in ("one", "two", "three")
    )
    inventory.write_text(f"all:\n  hosts:\n{nodes}    gone: {{ansible_host: 127.0.0.1, ansible_port: 9}}\n")
    config = folder / "config.toml"
    config.write_text(
        f'[ssh]\nconfig = "none"\nknown_hosts = "{sshd.known_hosts}"\n[dashboard]\nshell = "{shell}"\n{settings}'
    )
    terminal.run(
        "-i",
        str(inventory),
        "-c",
        str(config),
        environment=f"XDG_STATE_HOME={folder}/state TMUX_TMPDIR={folder}",
        module="gridtui",
    )
    terminal.wait_for("4 nodes", "✖ 1 down", gone="pending")


def go_to(terminal: Terminal, name: str) -> None:
    """Put the cursor on a node: the only one that is shown."""
    terminal.keys("/", *name, "Enter")
    terminal.wait_for(f"filter {name}")


def test_a_shell_and_back(terminal: Terminal, sshd: Sshd, tmp_path: Path) -> None:
    start(terminal, sshd, tmp_path)
    go_to(terminal, "two")
    terminal.keys("s")
    terminal.wait_for("gridtui: shell on two", "there$", gone="filter two")
    assert terminal.flag("alternate_on") == "0" and terminal.flag("mouse_any_flag") == "0"
    terminal.keys("echo $((6*7))of $SSH_CONNECTION", "Enter")
    terminal.wait_for("42of 127.0.0.1")
    terminal.resize(110, 34)
    terminal.keys("exit", "Enter")
    terminal.wait_for("filter two", gone="gridtui: shell")
    assert terminal.flag("alternate_on") == "1"
    terminal.keys("Escape")
    terminal.wait_for("three", gone="filter two")
    terminal.keys("q")
    terminal.wait_for("status=0")
    assert terminal.is_restored()


def ssh_of(terminal: Terminal) -> int:
    """The ssh that the dashboard runs."""
    for pid in descendants(terminal.pid):
        words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
        if words[0] == b"ssh":
            return pid
    raise AssertionError("there is no ssh")


def test_a_killed_shell_leaves_no_modes_enabled(terminal: Terminal, sshd: Sshd, tmp_path: Path) -> None:
    """In the middle of a program that has the mouse, the alternate screen and keys of its own."""
    start(terminal, sshd, tmp_path)
    go_to(terminal, "one")
    terminal.keys("s")
    terminal.wait_for("gridtui: shell on one", "there$", gone="filter one")
    terminal.keys(r"printf '\033[?1049h\033[?1003h\033[?1h\033=\033[?25l\033[?2004h\033[3;5rfull'; cat", "Enter")
    terminal.wait_for("full", gone="gridtui: shell")
    terminal.keys("q")  # for the program there, and never for the dashboard
    os.kill(ssh_of(terminal), signal.SIGKILL)
    terminal.wait_for("filter one", "the shell was terminated by SIGKILL")
    assert [terminal.flag(f"scroll_region_{end}") for end in ("upper", "lower")] == ["0", terminal.flag("pane_bottom")]
    terminal.keys("q")
    terminal.wait_for("status=0")
    assert terminal.is_restored()
    assert [terminal.flag(f"{name}_flag") for name in ("keypad", "keypad_cursor", "wrap")] == ["0", "0", "1"]


def test_a_failed_connection_is_reported(terminal: Terminal, sshd: Sshd, tmp_path: Path) -> None:
    start(terminal, sshd, tmp_path)
    go_to(terminal, "gone")
    terminal.keys("s")
    terminal.wait_for("gone: ssh exited with status 255")
    terminal.keys("q")
    terminal.wait_for("status=0", "gridtui: shell on gone", "Connection refused")
    assert terminal.is_restored()


def test_ctrl_c_while_it_connects_comes_back(terminal: Terminal, sshd: Sshd, tmp_path: Path) -> None:
    start(terminal, sshd, tmp_path)
    go_to(terminal, "one")
    sshd.freeze()
    try:
        terminal.keys("s")
        terminal.wait_for("gridtui: shell on one", gone="filter one")
        terminal.keys("C-c")
        terminal.wait_for("filter one", "SIGINT")
    finally:
        sshd.thaw()
    terminal.keys("q")
    terminal.wait_for("status=0")
    assert terminal.is_restored()


def test_a_suspended_shell_resumes(terminal: Terminal, sshd: Sshd, tmp_path: Path) -> None:
    start(terminal, sshd, tmp_path)
    go_to(terminal, "one")
    terminal.keys("s")
    terminal.wait_for("gridtui: shell on one", "there$", gone="filter one")
    terminal.keys("KEPT=still-there", "Enter")
    terminal.wait_for("KEPT=still-there\nthere$")
    terminal.keys("~", "C-z")
    terminal.wait_for("filter one", "is suspended")
    terminal.keys("s")
    terminal.wait_for("suspend ssh", gone="filter one")
    terminal.keys("Enter", "echo $KEPT", "Enter")
    terminal.wait_for("\nstill-there\nthere$")
    terminal.keys("~", "C-z")
    terminal.wait_for("filter one", "is suspended")
    left = ssh_of(terminal)
    terminal.keys("q")
    terminal.wait_for("status=0")
    assert terminal.is_restored()
    assert not Path(f"/proc/{left}").exists()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_terminating_the_dashboard_terminates_the_shell(
    terminal: Terminal, sshd: Sshd, tmp_path: Path, number: signal.Signals
) -> None:
    start(terminal, sshd, tmp_path)
    go_to(terminal, "one")
    terminal.keys("s")
    terminal.wait_for("gridtui: shell on one", "there$", gone="filter one")
    left = ssh_of(terminal)
    os.kill(terminal.pid, number)
    terminal.wait_for(f"status={128 + number}")
    assert terminal.is_restored()
    assert not Path(f"/proc/{left}").exists()


def test_a_disconnected_terminal_terminates_both(sshd: Sshd, tmp_path: Path) -> None:
    """Only the foreground process, the shell, gets SIGHUP."""
    terminal = Terminal(tmp_path)
    terminal.start()
    start(terminal, sshd, tmp_path)
    go_to(terminal, "one")
    terminal.keys("s")
    terminal.wait_for("gridtui: shell on one", "there$", gone="filter one")
    dashboard = terminal.pid
    shell = ssh_of(terminal)
    terminal.close()
    waiting.until(
        lambda: not any(Path(f"/proc/{pid}/cmdline").exists() for pid in (dashboard, shell)),
        "it runs on without a terminal",
    )


def test_a_window_of_tmux(terminal: Terminal, sshd: Sshd, tmp_path: Path) -> None:
    start(terminal, sshd, tmp_path, shell="auto")
    go_to(terminal, "two")
    terminal.keys("s")
    terminal.wait_for("there$", gone="filter two")
    assert terminal.flag("window_name") == "two"
    terminal.keys("echo $((6*7))of $SSH_CONNECTION", "Enter")
    terminal.wait_for("42of 127.0.0.1")
    terminal.keys("exit", "Enter")
    terminal.wait_for("filter two", "1 shell in tmux")
    terminal.keys("q")
    terminal.wait_for("status=0")
    assert terminal.is_restored()


def test_a_tmux_window_stays_open_after_a_failed_connection(terminal: Terminal, sshd: Sshd, tmp_path: Path) -> None:
    start(terminal, sshd, tmp_path, shell="tmux")
    go_to(terminal, "gone")
    terminal.keys("s")
    terminal.wait_for("Connection refused", "ssh to gone exited with status 255; press Enter to close")
    terminal.keys("Enter")
    terminal.wait_for("filter gone")
    terminal.keys("q")
    terminal.wait_for("status=0")
    assert terminal.is_restored()


# ---- panes ----


def has_panes(folder: Path) -> bool:
    socket = folder / f"tmux-{os.getuid()}" / "gridtui"
    return not subprocess.run(["tmux", "-S", socket, "has-session"], capture_output=True, check=False).returncode


@pytest.mark.parametrize("shell", ["suspend", "tmux"])
def test_panes(terminal: Terminal, sshd: Sshd, tmp_path: Path, shell: str) -> None:
    configuration = ("list-keys", ";", "show", "-g", ";", "show", "-gw", ";", "show", "-s")
    before = terminal._tmux(*configuration)
    start(terminal, sshd, tmp_path, shell=shell)
    terminal.keys("*", "T")
    terminal.wait_for("unreachable: gone")
    terminal.keys("y")
    terminal.wait_for("typing in ALL 3 panes", " two ", " three ")
    terminal.wait_until(lambda: terminal.screen().count("there$") == 3)
    assert has_panes(tmp_path)
    terminal.keys("N=4", "Enter", "F2", "F3", "N=5", "Enter")
    terminal.wait_for("typing in two only")
    terminal.keys("F2", "echo is$N", "Enter")
    terminal.wait_until(lambda: [terminal.screen().count(word) for word in ("is4", "is5")] == [2, 1])
    terminal.keys("F4")
    terminal.wait_for("typing in two only", gone="is4")
    terminal.keys("F2")
    terminal.wait_for("typing in ALL 3 panes", "is4")
    terminal.keys("F8")
    terminal.wait_for("Close all shells?")
    terminal.keys("y")
    terminal.wait_for("4 marked")
    terminal.wait_until(lambda: not has_panes(tmp_path))
    terminal.keys("q")
    terminal.wait_for("status=0")
    assert terminal.is_restored()
    assert terminal._tmux(*configuration) == before


async def test_the_most_panes_keep_text_as_text_and_end_with_their_terminal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMUX_TMPDIR", str(tmp_path))
    monkeypatch.setattr(tmux, "LOGINS_PER_SECOND", 100)
    argv = ["sh", "-c", 'echo "$0"; exec cat', "#{pid}'$x;"]
    show = await tmux.PaneSession().create({f"-#{{pid}}{at};": argv for at in range(tmux.MAX_PANES)}, {})
    (tmp_path / "show").write_text(shlex.join(show))
    terminal = Terminal(tmp_path, 120, 40)
    try:
        terminal.keys(f"exec sh {tmp_path}/show", "Enter")
        terminal.wait_for("-__pid_35_")
        terminal.wait_until(lambda: terminal.screen().count(argv[-1]) == tmux.count_fitting_panes(120, 40))
    finally:
        terminal.close()
    terminal.wait_until(lambda: not has_panes(tmp_path))


async def test_panes_that_cannot_open(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    app = make_dashboard(mixed_fleet(38, ticks=4))
    async with app.run_test(size=(80, 24)) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("asterisk")
        for selection, message in (
            ("", "at most 16 fit"),
            ("web07", "web07 unreachable"),
            ("web03", "not installed"),
        ):
            app.commands.run(app.commands.parse(f"panes {selection}"))
            await until(pilot, lambda message=message: message in "".join(notifications(app)))  # type: ignore[misc]
        assert not app.context.shells.opened
