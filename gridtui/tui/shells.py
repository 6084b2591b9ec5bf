"""Open interactive shells on nodes with the system's ssh. Monitoring continues meanwhile.

A shell runs in the foreground of the dashboard's terminal, or in a window of the surrounding tmux session. Panes are
several shells side by side that get the same keys. A foreground shell is "stopped" while it is suspended with Ctrl-Z.

`feed.fleet` is the real fleet. `feed.source` is what the dashboard shows: that fleet, or the replay of a recording. Its
`fold` writes names as a node set, such as `web[01-03]`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial

from textual.notifications import SeverityLevel

from ..errors import GridtuiError, UsageError
from ..model import Layer, Node
from .feed import StatusFeed
from .kit import text, tmux
from .kit.base_app import BaseApp
from .kit.dialogs import confirm
from .kit.terminal import SSH_FAILED, ForegroundProgram
from .kit.text import plural

CONFIRM_ABOVE = 4
"""Opening more shells than this needs confirmation."""
EXIT_TIMEOUT = 3.0
"""Seconds to wait for a foreground shell when the dashboard exits."""
TMUX_VARIABLES = ("SSH_AUTH_SOCK", "PATH")
"""Variables passed to tmux, whose server may have a different environment."""
NEEDS_TERMINAL = "not available in a browser: this needs a terminal"
_STDERR = 2


@dataclass(slots=True)
class ShellSession:
    """One shell that the dashboard has opened on a node. It may have ended."""

    node: str
    started: float
    mode: str
    """`here` for the foreground of the dashboard's terminal, or `tmux` for a tmux window."""
    status: int | None = None
    """The exit status, -n after signal n. None while the shell is open, or if unknown."""
    ended: float | None = None
    stopped: bool = False
    program: ForegroundProgram | None = field(default=None, repr=False)
    window: tmux.TmuxWindow | None = None

    @property
    def open(self) -> bool:
        return self.ended is None

    @property
    def lost(self) -> bool:
        """Whether it was killed or lost its connection."""
        return self.status is not None and (self.status < 0 or self.status == SSH_FAILED)


class Shells:
    """The shells that this dashboard opened, oldest first."""

    def __init__(self, app: BaseApp, feed: StatusFeed, refuses: Callable[[str], bool]) -> None:
        """`refuses(action)` returns whether an action is forbidden, as in read-only mode, and tells the user if so."""
        self._app = app
        self._feed = feed
        self._refuses = refuses
        self.opened: list[ShellSession] = []
        self._busy = False
        """Whether shells are being opened, or one runs in the foreground."""
        self._directory = ""
        """Where the shells that are being opened start; empty for the home directory."""
        self._has_terminal = asyncio.Event()
        """Set while the dashboard has the terminal."""
        self._has_terminal.set()
        self._unwatch: list[Callable[[], None]] = []
        """For each tmux window, the function that stops watching it."""
        self._foreground: ForegroundProgram | None = None
        self.run_shell: Callable[[ShellSession, Sequence[str], str], Awaitable[int | None]] = self._run_shell
        """Runs a shell in the foreground. Tests without a terminal replace it."""

    def open(self, names: Sequence[str], directory: str = "") -> None:
        """Open a shell on each node, after confirmation if there are many. It starts in `directory`, or at home."""
        # Check here, because other actions than `shell` open shells too, such as Enter in the activity list.
        if self._refuses("shell"):
            return
        if not names or self._busy:
            return
        if len(names) <= CONFIRM_ABOVE:
            self._begin(names, directory)
            return
        how = "each in its own tmux window" if self._in_windows else "one at a time: exit a shell to open the next"
        lines = [(f"on {len(names)} nodes: {self._feed.source.fold(names)}", "strong"), (how, "text")]
        confirm(self._app, "Open a shell on each node?", lines, lambda: self._begin(names, directory))

    def open_panes(self, names: Sequence[str]) -> None:
        """Open shells side by side with synchronised input.

        Unreachable nodes are left out, after confirmation. If no node is left, or the panes do not fit the terminal,
        only show a warning.
        """
        fleet = self._feed.source
        down = [name for name in names if not self._is_reachable(name)]
        up = [name for name in names if name not in down]
        limit = tmux.count_fitting_panes(*self._app.size)

        if not names:
            self._notify("no nodes selected", "warning")
        elif not up:
            self._notify(f"cannot open panes: {fleet.fold(down)} unreachable", "warning")
        elif len(up) > limit:
            fix = "mark fewer nodes"
            if len(up) <= tmux.MAX_PANES:  # no terminal, however large, gets more panes than that
                fix += ", enlarge the terminal"
            self._notify(f"too many panes: {len(up)}, at most {limit} fit; {fix} or use exec", "warning")
        elif down:
            lines = [(f"unreachable: {fleet.fold(down)}", "warning"), (f"panes on {fleet.fold(up)}", "strong")]
            confirm(self._app, "Open panes without the unreachable nodes?", lines, lambda: self._begin(up, panes=True))
        else:
            self._begin(up, panes=True)

    def _is_reachable(self, name: str) -> bool:
        """Whether a node is in the inventory and SSH is not known to fail. A failed exporter does not affect SSH."""
        fleet = self._feed.source
        if name not in fleet.nodes:
            return False
        failed_layer = fleet.live.status(name).reach.failed
        return failed_layer in (None, Layer.EXPORTER)

    def find_last_end(self, name: str) -> float:
        """Return when the latest shell on a node has ended, or 0 if none has."""
        return max((shell.ended for shell in self.opened if shell.node == name and shell.ended), default=0.0)

    def reopen(self, shell: ShellSession) -> None:
        """Switch to a shell that is still open, or open a new one on its node."""
        if shell.open and shell.window is not None:
            self._app.run_worker(self._select(shell.window), group="tmux")
        else:
            self.open([shell.node])

    # ---- opening ----

    @property
    def _in_windows(self) -> bool:
        """Whether shells open in tmux windows, and not in the dashboard's terminal."""
        mode = self._feed.source.settings.dashboard.shell
        return mode == "tmux" or (mode == "auto" and tmux.in_tmux())

    def _begin(self, names: Sequence[str], directory: str = "", panes: bool = False) -> None:
        """Open shells in a worker, unless the previous ones are still being opened."""
        if not self._busy:
            self._busy = True
            self._directory = directory
            self._app.run_worker(self._open(tuple(names), panes), group="shells")

    async def _open(self, names: Sequence[str], panes: bool) -> None:
        """Open the shells as panes, in tmux windows, or one after the other in the foreground."""
        try:
            resumes_stopped_shell = len(names) == 1 and self._find_stopped(names[0]) is not None
            if panes:
                await self._open_panes(names)
            elif self._in_windows and not resumes_stopped_shell:
                await self._open_windows(names)
            else:
                await self._open_in_turn(names)
        finally:
            self._busy = False
            # After the key for a shell, the app expects a prompt, and ignores typed text if none opens. End that now.
            self._app.drop_typing(drop=False)

    async def _build_ssh_command(self, name: str) -> list[str] | None:
        """Return the command that opens a shell on a node. If there is none, show the reason and return None."""
        try:
            # In a thread: this may read ssh_config and run its `Match exec` commands.
            return await asyncio.to_thread(self._feed.source.changes.shell, name, _build_start_command(self._directory))
        except GridtuiError as error:
            self._notify(f"{name}: {error}", "warning")
        except KeyError:
            self._notify(f"{name} is no longer in the inventory", "warning")
        return None

    def _notify(self, message: str, severity: SeverityLevel = "information") -> None:
        self._app.notify(text.plain(message), severity=severity, timeout=6)

    def _end(self, shell: ShellSession, status: int | None = None) -> None:
        """Record that a shell has ended, and sample its node again, because the user may have changed it."""
        shell.status = status
        shell.ended = self._feed.now()
        self._feed.fleet.live.refresh([shell.node])

    # ---- tmux windows ----

    async def _open_windows(self, names: Sequence[str]) -> None:
        """Open a tmux window for each node, and switch to the first.

        If tmux fails and the setting `dashboard.shell` is `auto`, open the remaining shells in the foreground.
        """
        opened_count = 0
        for index, name in enumerate(names):
            argv = await self._build_ssh_command(name)
            if argv is None:
                continue
            is_first = opened_count == 0
            try:
                window = await tmux.new_window(argv, name, _tmux_variables(), behind=not is_first)
            except UsageError as error:
                self._notify(str(error), "warning")
                if self._feed.source.settings.dashboard.shell == "auto":
                    await self._open_in_turn(names[index:])
                return
            self._track_window(name, window)
            opened_count += 1
        if opened_count:
            self._notify(plural(opened_count, "shell") + " in tmux")

    def _track_window(self, name: str, window: tmux.TmuxWindow) -> None:
        """Record a shell in a tmux window, and end it when the window closes."""
        shell = ShellSession(name, started=self._feed.now(), mode="tmux", window=window)
        self.opened.append(shell)
        self._unwatch.append(tmux.watch_window(window, partial(self._end, shell)))

    async def _select(self, window: tmux.TmuxWindow) -> None:
        try:
            await tmux.select_window(window)
        except UsageError as error:
            self._notify(str(error), "warning")

    # ---- panes ----

    async def _open_panes(self, names: Sequence[str]) -> None:
        """Create a pane for each node, and show them in a tmux window or in the foreground."""
        commands = {}
        for name in names:
            argv = await self._build_ssh_command(name)
            if argv is None:
                return  # the panes would hide the message that a node is missing
            commands[name] = argv

        session = tmux.PaneSession()
        window = None
        foreground_shells: list[ShellSession] = []
        try:
            # `create` makes the panes in the background. They appear wherever the returned command runs.
            viewer_command = await session.create(commands, _tmux_variables())
            if self._in_windows:
                window = await tmux.new_window(viewer_command, "panes", _tmux_variables(), behind=False)
                for name in names:
                    self._track_window(name, window)
            else:
                foreground_shells = [ShellSession(name, started=self._feed.now(), mode="here") for name in names]
                self.opened += foreground_shells
                status = await self.run_foreground(viewer_command)
                if status:
                    self._notify(f"tmux exited with status {status}", "warning")
        except UsageError as error:
            self._notify(str(error), "warning")
        finally:
            for shell in foreground_shells:
                self._end(shell)
            if window is None:  # otherwise the panes stay open in that window
                await session.close()

    # ---- foreground ----

    def _find_stopped(self, name: str) -> ShellSession | None:
        """Return the newest suspended shell on a node, if there is one."""
        for shell in reversed(self.opened):
            if shell.node == name and shell.stopped:
                return shell
        return None

    async def _open_in_turn(self, names: Sequence[str]) -> None:
        """Run a shell on each node in the foreground, one after the other. A suspended shell is resumed."""
        for number, name in enumerate(names, 1):
            shell = self._find_stopped(name)
            argv: Sequence[str] = ()  # a suspended shell already has its process
            if shell is None:
                command = await self._build_ssh_command(name)
                if command is None:
                    continue
                argv = command
                shell = ShellSession(name, started=self._feed.now(), mode="here")
                self.opened.append(shell)

            banner = f"gridtui: shell on {text.plain(name)}"
            if len(names) > 1:
                banner += f" ({number} of {len(names)})"
            should_continue = await self._run_and_report(shell, argv, banner)
            if not should_continue:
                return

    async def _run_and_report(self, shell: ShellSession, argv: Sequence[str], banner: str) -> bool:
        """Run a shell in the foreground, and tell the user if it ends abnormally. Return whether to open the next."""
        shell.stopped = False
        try:
            status = await self.run_shell(shell, argv, banner)
        except UsageError as error:
            self._end(shell)
            self._notify(str(error), "warning")
            return False
        if status is None:
            shell.stopped = True
            self._notify(f"the shell on {shell.node} is suspended: open it again to resume")
            return False

        self._end(shell, status)
        message = describe_exit(shell.node, status)
        if message is not None:
            self._notify(message, "warning")
        return status != -signal.SIGINT  # Ctrl-C while connecting also skips the remaining nodes

    async def _run_shell(self, shell: ShellSession, argv: Sequence[str], banner: str) -> int | None:
        """Start or resume a shell in this terminal. Return its exit status, or None if it was suspended."""
        shell.program = shell.program or ForegroundProgram(argv)
        with self._release_terminal(shell.program):
            os.write(_STDERR, f"{banner}; exit to return to the dashboard\r\n".encode())
            return await shell.program.run()

    async def run_foreground(self, argv: Sequence[str]) -> int:
        """Hand the terminal to a local program, and return its exit status, or -n after signal n.

        Call it from a worker. Cancellation terminates the program. Raises UsageError if it cannot start.
        """
        program = ForegroundProgram(argv)
        with self._release_terminal(program):
            status = await program.run()
            # None means that Ctrl-Z has suspended the program. Resume it at once: the dashboard has no key for that.
            while status is None:
                status = await program.run()
        return status

    @contextlib.contextmanager
    def _release_terminal(self, program: ForegroundProgram) -> Iterator[None]:
        """Suspend the dashboard while a program uses the terminal. Raises UsageError if that is not possible."""
        if not self._app.can_suspend:
            raise UsageError(NEEDS_TERMINAL if self._app.in_browser else "cannot run a program in this terminal")
        if self._foreground is not None:
            raise UsageError("another program is using the terminal")

        self._foreground = program
        failure: Exception | None = None
        self._has_terminal.clear()
        try:
            with self._app.suspend():
                try:
                    yield
                except Exception as error:
                    # Raise it only at the end, because `suspend` does not restore the dashboard after an exception.
                    failure = error
                if program.orphaned:
                    # The terminal has disconnected, but only the program got SIGHUP. Exit as if we had got it too.
                    self._app.exit(128 + signal.SIGHUP)
                if self._app.exiting:
                    raise asyncio.CancelledError  # so that `suspend` does not paint the dashboard again
        finally:
            self._foreground = None
            self._has_terminal.set()
        if failure is not None:
            raise failure

    # ---- shutdown ----

    def hang_up(self) -> None:
        """Send SIGHUP to foreground and suspended shells and reclaim the terminal. tmux windows stay open."""
        if self._foreground is not None:
            self._foreground.hang_up()
        for shell in self.opened:
            if shell.stopped and shell.program is not None:
                shell.program.hang_up()

    async def close(self) -> None:
        """End the shells when the dashboard exits. Those in tmux windows stay open, but are no longer watched.

        Wait until the terminal is restored, and kill any shell that ignores the hang-up.
        """
        self.hang_up()
        for unwatch in self._unwatch:
            unwatch()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(EXIT_TIMEOUT):
                await self._has_terminal.wait()
        for shell in self.opened:
            if shell.program is not None:
                await shell.program.reap()
            if shell.open and shell.window is None:
                shell.stopped = False
                shell.ended = self._feed.now()


def is_simulated(node: Node) -> bool:
    """Whether `gridtui.sim` serves the node."""
    return node.user == "sim" and "simulated" in node.groups


def _build_start_command(directory: str) -> str:
    """Return the command that starts a login shell in a directory. Without a directory, ssh needs none."""
    from ..ssh.quote import portable

    if not directory:
        return ""
    # If the login may not enter the directory, `cd` says so, and the shell starts at home.
    return portable('cd "$1"; exec "${SHELL:-/bin/sh}" -l', directory)


def _tmux_variables() -> dict[str, str]:
    return {name: os.environ[name] for name in TMUX_VARIABLES if name in os.environ}


def describe_exit(name: str, status: int) -> str | None:
    """Return a message if the shell on the node `name` ended abnormally, else None. `status` is -n after signal n."""
    if status == SSH_FAILED:
        return f"{name}: ssh exited with status {SSH_FAILED}: the connection failed or was lost"
    if status < 0:
        try:
            signal_name = signal.Signals(-status).name
        except ValueError:
            signal_name = f"signal {-status}"
        return f"{name}: the shell was terminated by {signal_name}"
    return None
