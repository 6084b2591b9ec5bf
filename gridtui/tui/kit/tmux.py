"""Open and watch windows in the surrounding tmux session, and tile synchronised panes on a separate tmux server.

Commands are passed as one script for /bin/sh, because tmux's default shell may be any shell, and an argument that ends
in `;` would end the tmux command. The script calls the functions in `tmux.sh`. Window names are sanitised, because tmux
executes `#(...)` (tmux(1), FORMATS).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from ..._base import platform
from ..._base.scripts import read_stripped_script
from ...errors import UsageError
from ...ssh.quote import quote
from .terminal import SSH_FAILED

TMUX_TIMEOUT = 5.0
"""Seconds to wait for tmux."""
WATCH_INTERVAL = 0.5
"""Seconds between checks whether a window is still open."""
PANE_WIDTH = 20
"""The width of the smallest useful pane, with its border."""
PANE_HEIGHT = 5
"""The height of the smallest useful pane, with its border."""
MAX_PANES = 36
LOGINS_PER_SECOND = 8
"""A shared jump host starts to drop logins at ten concurrent ones (sshd_config(5), MaxStartups)."""

_SHELL_FUNCTIONS = Path(__file__).with_name("tmux.sh")
_UNSAFE_IN_NAME = r"[^\w.@:-]"
_PANE_SERVER = ("-L", "gridtui", "-f", "/dev/null")
"""The options that select our own tmux server. Key bindings belong to a whole server, so the user's is never used."""
_STATUS = (
    "#{?pane_synchronized,"
    "#[bg=yellow fg=black] typing in ALL #{window_panes} panes ,"
    "#[reverse] typing in #{@node} only }"
    "#[default]  #[bold]F2#[default] all or one  #[bold]F3#[default] next pane"
    "  #[bold]F4#[default] zoom  #[bold]F8#[default] close"
)
_PANE_SETUP = (
    ("set", "-s", "escape-time", "20"),
    ("set", "-g", "default-terminal", "screen-256color"),  # nodes often lack tmux-256color
    ("set", "-g", "prefix", "None"),
    ("set", "-g", "assume-paste-time", "0"),  # otherwise F2 is ignored when a slow link delivers keys together
    ("set", "-g", "mouse", "on"),
    ("set", "-g", "status-style", "default"),
    ("set", "-g", "status-format[0]", _STATUS),
    ("set", "-gw", "synchronize-panes", "on"),
    ("set", "-gw", "pane-border-status", "top"),
    # Not the pane's title, which the node can change.
    ("set", "-gw", "pane-border-format", "#{?pane_active,#[reverse],} #{@node}#{?pane_in_mode, (scrolling: q ends),} "),
    ("set", "-gw", "pane-active-border-style", "fg=yellow"),
    ("set-hook", "-g", "pane-exited", "select-layout tiled"),
    ("bind", "-n", "F2", "select-layout tiled ; set -w synchronize-panes"),
    ("bind", "-n", "F3", "select-pane -Z -t :.+"),
    # A zoomed pane gets the input alone. It must stay so when the exit of another pane ends the zoom.
    ("bind", "-n", "F4", "set -w synchronize-panes off ; resize-pane -Z"),
    ("bind", "-n", "F8", "confirm-before -p 'Close all shells? (y/n)' kill-session"),
    # These menus could add a local shell to the synchronised panes.
    ("unbind", "-n", "MouseDown3Pane"),
    ("unbind", "-n", "M-MouseDown3Pane"),
)


@dataclass(frozen=True, slots=True)
class TmuxWindow:
    """A window that gridtui has opened in the user's tmux session, and the process that runs in it."""

    id: str
    """For example `@3`."""
    pid: int


def in_tmux() -> bool:
    return bool(os.environ.get("TMUX"))


def window_name(name: str) -> str:
    """Make a name safe and short enough for a tmux window."""
    safe_name = re.sub(_UNSAFE_IN_NAME, "_", name, flags=re.ASCII)
    return safe_name[:32] or "_"


def window_script(argv: Sequence[str], name: str, variables: Mapping[str, str]) -> str:
    """Build the script of a window that runs `argv`. If ssh fails, it waits for Enter so that the error can be read."""
    return _build_script(*_list_ssh_commands(argv, name, variables))


def _list_ssh_commands(argv: Sequence[str], name: str, variables: Mapping[str, str]) -> list[Sequence[str]]:
    """Return the shell commands that export the variables and then run `argv`, which connects to the node `name`."""
    exports = [("export", f"{key}={value}") for key, value in variables.items()]
    message = f"gridtui: ssh to {name} exited with status {SSH_FAILED}; press Enter to close "
    # `run_ssh` in `tmux.sh` runs the command. If the connection fails, it shows the message and waits for Enter.
    return [*exports, ("run_ssh", message, *argv)]


def _build_script(*commands: Sequence[str]) -> str:
    """Build a script that defines the functions of `tmux.sh`, and then runs the commands."""
    lines = [quote(*command) + "\n" for command in commands]
    return read_stripped_script(_SHELL_FUNCTIONS) + "".join(lines)


async def new_window(argv: Sequence[str], name: str, variables: Mapping[str, str], behind: bool) -> TmuxWindow:
    """Run `argv`, which connects to the node `name`, in a new window. Raises UsageError.

    `variables` are added to its environment. With `behind`, tmux does not switch to the window.
    """
    safe_name = window_name(name)
    options = ["-d"] if behind else []
    options += ["-P", "-F", "#{window_id} #{pane_pid}"]  # print a reply such as `@3 4711`
    options += ["-n", safe_name]
    reply = await _tmux("new-window", *options, "/bin/sh", "-c", window_script(argv, safe_name, variables))

    match = re.fullmatch(r"(@\d+) (\d+)\s*", reply)
    if match is None:
        raise UsageError("unexpected reply from tmux")
    return TmuxWindow(match[1], int(match[2]))


async def select_window(window: TmuxWindow) -> None:
    """Switch to a window. Raises UsageError."""
    await _tmux("select-window", "-t", window.id)


def watch_window(window: TmuxWindow, on_exit: Callable[[], None]) -> Callable[[], None]:
    """Call `on_exit` when the window's process exits. Return a function that stops watching."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def check() -> None:
        nonlocal timer
        # tmux may miss the end of the process, which then stays a zombie until another of its windows closes.
        if platform.is_running(window.pid) and not platform.is_zombie(window.pid):
            timer = loop.call_later(WATCH_INTERVAL, check)
        else:
            on_exit()

    def stop_watching() -> None:
        timer.cancel()  # the newest timer, because each check replaces it

    timer = loop.call_later(WATCH_INTERVAL, check)
    return stop_watching


def count_fitting_panes(width: int, height: int) -> int:
    """Return how many panes fit into a terminal of this size. The tiled layout has as many rows as columns."""
    columns = width // PANE_WIDTH
    rows = (height - 2) // PANE_HEIGHT
    side = max(1, min(columns, rows))
    return min(MAX_PANES, side * side)


class PaneSession:
    """Titled panes with synchronised input. Their commands run only while a terminal is attached."""

    def __init__(self) -> None:
        self._name = f"panes-{secrets.token_hex(4)}"
        self._target = f"={self._name}:"
        """How tmux commands name the session's window. The `=` asks for exactly this name."""

    async def create(self, commands: Mapping[str, Sequence[str]], variables: Mapping[str, str]) -> list[str]:
        """Create the panes, and return the command line of a program that shows them. Raises UsageError.

        `commands` maps each node's name to its ssh command, and `variables` are added to their environment. A pane
        runs its command only after that program has signalled the pane's channel (tmux(1), wait-for).
        """
        await _require_pane_support()

        channels = []
        for index, (name, argv) in enumerate(commands.items()):  # one call each: tmux limits a command to 16 kB
            title = re.sub(_UNSAFE_IN_NAME, "_", name)
            channel = f"{self._name}-{index}"
            delay_seconds = index // LOGINS_PER_SECOND
            wait = ("wait_for_turn", channel, str(delay_seconds))  # a function of `tmux.sh`
            script = _build_script(wait, *_list_ssh_commands(argv, title, variables))
            await self._add_pane(title, script, is_first=index == 0)
            channels.append(channel)

        return await self._build_viewer(channels)

    async def _add_pane(self, title: str, script: str, is_first: bool) -> None:
        """Add a pane that runs a script. The first pane also configures the server and creates the session."""
        if is_first:
            # No terminal is attached yet, so give the session a size that has room for all panes.
            open_pane = _chain(*_PANE_SETUP, ("new-session", "-d", "-s", self._name, "-x", "240", "-y", "120"))
        else:
            open_pane = ["split-window", "-t", self._target]
        commands = _chain(
            (*open_pane, "/bin/sh", "-c", script),
            ("set", "-p", "-t", self._target, "@node", title),  # the pane's border and the status line show this
            ("select-layout", "-t", self._target, "tiled"),
        )
        await _tmux(*_PANE_SERVER, *commands)

    async def _build_viewer(self, channels: Sequence[str]) -> list[str]:
        """Return the program that attaches its terminal to the panes, and starts them by signalling their channels."""
        # It finds the server by path, because a window of the user's tmux may have another TMUX_TMPDIR.
        reply = await _tmux(*_PANE_SERVER, "display", "-p", "-t", self._target, "#{socket_path}")
        socket = reply.rstrip("\n")

        start_panes = [("wait-for", "-S", channel) for channel in channels]
        commands = _chain(
            ("attach", "-t", self._target),
            ("set", "-t", self._target, "destroy-unattached", "on"),
            ("select-layout", "-t", self._target, "tiled"),
            ("select-pane", "-t", f"{self._target}.0"),
            *start_panes,
        )
        # `show_panes` in `tmux.sh` runs these tmux commands, and ends the session if they fail.
        return ["/bin/sh", "-c", _build_script(("show_panes", socket, self._target, *commands))]

    async def close(self) -> None:
        with contextlib.suppress(UsageError):  # already closed
            await _tmux(*_PANE_SERVER, "kill-session", "-t", f"={self._name}")


async def _require_pane_support() -> None:
    """Raise UsageError if tmux is too old for the panes. A tmux without a version number is accepted."""
    match = re.search(r"(\d+)\.(\d+)", await _tmux("-V"))
    if match is None:
        return
    version = (int(match[1]), int(match[2]))
    if version < (3, 1):
        raise UsageError(f"panes need tmux 3.1 or later, not {match[0]}")


def _chain(*commands: Sequence[str]) -> list[str]:
    """Join tmux commands into the arguments of one call, with `;` between them."""
    words: list[str] = []
    for command in commands:
        if words:
            words.append(";")
        words += command
    return words


async def _tmux(*argv: str) -> str:
    """Run tmux and return its output. Raises UsageError if it cannot start, fails or takes too long."""
    try:
        process = await asyncio.create_subprocess_exec(
            "tmux",
            *argv,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
    except FileNotFoundError:
        raise UsageError("cannot run tmux: not installed", hint="install the package `tmux`") from None
    except OSError as error:
        raise UsageError(f"cannot run tmux: {os.strerror(error.errno or 0)}") from None

    try:
        async with asyncio.timeout(TMUX_TIMEOUT):
            stdout, stderr = await process.communicate()
    except TimeoutError:
        process.kill()
        await process.wait()
        raise UsageError("tmux timed out") from None

    if process.returncode:
        reason = stderr.decode(errors="replace").strip() or "cannot create a window"
        raise UsageError(f"tmux: {reason}")
    return stdout.decode(errors="replace")
