"""Open and watch windows in the surrounding tmux session, and tile synchronised panes on a separate tmux server.

Commands are passed as one quoted line for /bin/sh, because tmux's default shell may be any shell, and an argument that ends in `;` would
end the tmux command. Window names are sanitised, because tmux executes `#(...)` (tmux(1), FORMATS).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from ..._base import platform
from ..._base.cancellation import time_limit
from ...errors import UsageError
from ...ssh.quote import quote
from .terminal import SSH_FAILED

TMUX_TIMEOUT = 5.0
"""Seconds to wait for tmux."""
PANE_WIDTH, PANE_HEIGHT = 20, 5
"""The smallest useful pane, with its border."""
MAX_PANES = 36
LOGINS_PER_SECOND = 8
"""A shared jump host starts to drop logins at ten concurrent ones (sshd_config(5), MaxStartups)."""

_PANE_SERVER = ("-L", "gridtui", "-f", "/dev/null")
"""Key bindings belong to a whole server, so the panes never run on the user's."""
_STATUS = (
    "#{?pane_synchronized,#[bg=yellow fg=black] typing in ALL #{window_panes} panes ,#[reverse] typing in #{@node} only }"
    "#[default]  #[bold]F2#[default] all or one  #[bold]F3#[default] next pane  #[bold]F4#[default] zoom  #[bold]F8#[default] close"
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
    id: str
    """For example `@3`."""
    pid: int


def in_tmux() -> bool:
    return bool(os.environ.get("TMUX"))


def window_name(name: str) -> str:
    return re.sub(r"[^\w.@:-]", "_", name, flags=re.ASCII)[:32] or "_"


def window_script(argv: Sequence[str], name: str, variables: Mapping[str, str]) -> str:
    """The window's script. If ssh fails, it waits for Enter so that the error can be read."""
    exports = "".join(f"export {quote(f'{key}={value}')}; " for key, value in variables.items())
    message = f"gridtui: ssh to {name} exited with status {SSH_FAILED}; press Enter to close "
    return f'{exports}{quote(*argv)}; s=$?; [ $s -ne {SSH_FAILED} ] || {{ printf "\\n%s" {quote(message)}; read -r _; }}; exit $s'


async def new_window(argv: Sequence[str], name: str, variables: Mapping[str, str], behind: bool) -> TmuxWindow:
    """Run a command in a new window; `behind` does not switch to it. Raises UsageError."""
    command = [*(["-d"] if behind else []), "-P", "-F", "#{window_id} #{pane_pid}", "-n", window_name(name)]
    reply = await _tmux("new-window", *command, "/bin/sh", "-c", window_script(argv, window_name(name), variables))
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
        if platform.is_running(window.pid):
            timer = loop.call_later(0.5, check)
        else:
            on_exit()

    timer = loop.call_later(0.5, check)
    return lambda: timer.cancel()


def count_fitting_panes(width: int, height: int) -> int:
    """The tiled layout has as many rows as columns."""
    return min(MAX_PANES, max(1, min(width // PANE_WIDTH, (height - 2) // PANE_HEIGHT)) ** 2)


class PaneSession:
    """Titled panes with synchronised input. Their commands run only while a terminal is attached."""

    def __init__(self) -> None:
        self._name = f"panes-{secrets.token_hex(4)}"

    async def create(self, commands: Mapping[str, Sequence[str]], variables: Mapping[str, str]) -> list[str]:
        """Create a pane for each title and command, and return the program that shows them. Raises UsageError."""
        version = re.search(r"(\d+)\.(\d+)", await _tmux("-V"))
        if version and (int(version[1]), int(version[2])) < (3, 1):
            raise UsageError(f"panes need tmux 3.1 or later, not {version[0]}")
        target = ("-t", f"={self._name}:")
        tile = ("select-layout", *target, "tiled")
        add = _chain(*_PANE_SETUP, ("new-session", "-d", "-s", self._name, "-x", "240", "-y", "120"))
        starts = []
        for at, (name, argv) in enumerate(commands.items()):  # one call each: tmux limits a command to 16 kB
            title = re.sub(r"[^\w.@:-]", "_", name)
            channel = f"{self._name}-{at}"
            wait = f"tmux wait-for {channel} || exit; unset TMUX; sleep {at // LOGINS_PER_SECOND}; "
            pane = (*add, "/bin/sh", "-c", wait + window_script(argv, title, variables))
            await _tmux(*_PANE_SERVER, *_chain(pane, ("set", "-p", *target, "@node", title), tile))
            add = ["split-window", *target]
            starts.append(("wait-for", "-S", channel))
        # By path, because a window of the user's tmux may have another TMUX_TMPDIR.
        server = ("tmux", "-S", (await _tmux(*_PANE_SERVER, "display", "-p", *target, "#{socket_path}")).rstrip("\n"))
        first = ("select-pane", "-t", f"={self._name}:.0")
        show = _chain(("attach", *target), ("set", *target, "destroy-unattached", "on"), tile, first, *starts)
        script = f"unset TMUX; {quote(*server, *show)} || {{ {quote(*server, 'kill-session', *target)}; exit 1; }}"
        return ["/bin/sh", "-c", script]

    async def close(self) -> None:
        with contextlib.suppress(UsageError):  # already closed
            await _tmux(*_PANE_SERVER, "kill-session", "-t", f"={self._name}")


def _chain(*commands: Sequence[str]) -> list[str]:
    return [word for command in commands for word in (";", *command)][1:]


async def _tmux(*argv: str) -> str:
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
        async with time_limit(TMUX_TIMEOUT):
            out, stderr = await process.communicate()
    except TimeoutError:
        process.kill()
        await process.wait()
        raise UsageError("tmux timed out") from None
    if process.returncode:
        raise UsageError(f"tmux: {stderr.decode(errors='replace').strip() or 'cannot create a window'}")
    return out.decode(errors="replace")
