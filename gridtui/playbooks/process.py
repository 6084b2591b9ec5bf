"""Runs ansible-playbook through ansible-runner in a thread, and manages the run's scratch directory.

The scratch directory holds ssh sockets, the password pipe, and the temporary files of Ansible and ansible-runner.

ansible-runner does not start Ansible directly, but through the "supervisor" (supervisor.py), which receives our
signals.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import signal
import stat
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from .._base import platform
from ..settings import state_folder
from . import supervisor

_SETTINGS = {"pexpect_timeout": 0.5, "suppress_output_file": True, "suppress_ansible_output": True}
"""For ansible-runner: poll every 0.5 s, and write no output to files or the terminal."""
_SIGNAL_RETRY_DELAY = 0.05
"""Seconds between attempts to signal a supervisor that has not started yet."""
_UNKNOWN_STATUS = 255
"""The exit status if ansible-runner reports none."""


class AnsibleProcess:
    """One ansible-playbook process. Call `finish` once, and `interrupt` or `terminate` at any time."""

    def __init__(self, arguments: Sequence[str], environment: Mapping[str, str], folder: Path, ident: str) -> None:
        """Prepare the process. `folder` is the run's scratch directory, and `ident` this process's subdirectory."""
        self._arguments = list(arguments)
        self._stop_file = folder / ident / "stop"
        self._environment = {**environment, "GRIDTUI_STOP_FILE": str(self._stop_file)}
        self._folder = folder
        self._ident = ident
        self._ended = False

    async def finish(self, on_event: Callable[[dict[str, Any]], None]) -> int:
        """Run Ansible and return its exit status. `on_event` is called on the event loop, in order.

        If this call is cancelled, it terminates Ansible, and waits until Ansible has ended.
        """
        loop = asyncio.get_running_loop()
        done: asyncio.Future[int] = loop.create_future()

        def set_result(status: int | None, error: BaseException | None) -> None:
            if done.done():
                return
            if error:
                done.set_exception(error)
            else:
                done.set_result(status or 0)

        def forward(event: dict[str, Any]) -> None:
            loop.call_soon_threadsafe(on_event, event)

        def run_in_thread() -> None:
            status = None
            error = None
            try:
                status = self._run(forward)
            except Exception as problem:
                error = problem
            with contextlib.suppress(RuntimeError):  # the loop may be gone
                loop.call_soon_threadsafe(set_result, status, error)

        thread = threading.Thread(target=run_in_thread, name=f"playbook {self._ident}", daemon=True)
        thread.start()
        try:
            return await asyncio.shield(done)  # a cancellation must leave `done` for the wait below
        except asyncio.CancelledError:
            self.terminate()
            await asyncio.wait([done])
            raise
        finally:
            self._ended = True
            thread.join()

    def interrupt(self) -> None:
        """Stop gracefully: Ansible starts no new tasks."""
        # Python drops a SIGINT that arrives while Ansible forks a worker. So our callback plugin looks for this file.
        with contextlib.suppress(OSError):
            self._stop_file.touch()
        self._signal(signal.SIGINT)

    def terminate(self) -> None:
        """Terminate Ansible and all its descendants."""
        self._signal(signal.SIGTERM)

    def _signal(self, number: signal.Signals) -> None:
        """Signal the supervisor, retrying until it has started."""
        if self._ended:
            return
        try:
            pid = int((self._folder / self._ident / supervisor.PID_FILE).read_text("ascii"))
            os.kill(pid, number)
        except FileNotFoundError, ValueError:  # it writes that file once it is ready for signals
            asyncio.get_running_loop().call_later(_SIGNAL_RETRY_DELAY, self._signal, number)
        except ProcessLookupError:  # it has ended already
            return

    def _run(self, on_event: Callable[[dict[str, Any]], None]) -> int:
        """Run Ansible through ansible-runner, and return its exit status. Blocks."""
        from ansible_runner import Runner, RunnerConfig  # 0.2 s to load

        work_directory = self._folder / self._ident
        # ansible-runner reads its settings only from a file.
        (work_directory / "env").mkdir(mode=0o700)
        (work_directory / "env" / "settings").write_text(json.dumps(_SETTINGS))

        config = RunnerConfig(
            private_data_dir=str(work_directory),
            playbook="-",  # replaced below: ansible-runner supports neither several playbooks nor a password pipe
            ident="events",  # names the directory below `artifacts`
            envvars=self._environment,
            fact_cache_type="memory",
            quiet=True,
        )
        config.prepare()
        python = [sys.executable, "-I", "-S"]  # isolated, and without site-packages
        # The supervisor takes CONTROLLER_PID SCRATCH_DIR WORK_DIR, and then the command that it runs.
        supervisor_arguments = [str(os.getpid()), str(self._folder), str(work_directory)]
        config.command = [*python, supervisor.__file__, *supervisor_arguments, *self._arguments]
        config.cwd = os.getcwd()

        def handle_event(event: dict[str, Any]) -> bool:
            on_event(event)
            return False  # do not write the event to disk

        def handle_status(data: dict[str, Any], runner_config: RunnerConfig) -> None:
            if data.get("status") == "running":
                # This file holds the whole environment, including the user's secrets.
                (work_directory / "artifacts" / "events" / "command").unlink(missing_ok=True)

        runner = Runner(config, event_handler=handle_event, status_handler=handle_status)
        runner.run()
        status = runner.rc
        return status if isinstance(status, int) else _UNKNOWN_STATUS


PREFIX = "play-gridtui-"
"""The name of a scratch directory is this prefix, the controller's process id, a dash, and random characters."""
_MAX_PATH = 60
"""The longest path of a directory for sockets, in bytes.

The path of a socket (sun_path) holds at least 104, and Ansible's socket name with ssh's temporary suffix takes 30.
"""


@contextlib.contextmanager
def scratch_directory() -> Iterator[Path]:
    """Yield a private temporary directory whose path is short enough for sockets."""
    folder = _create_scratch()
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _create_scratch() -> Path:
    """Create a scratch directory in XDG_RUNTIME_DIR or the state directory, or in /tmp if neither is suitable.

    In the first two, this also removes the scratch directories that killed runs have left behind.
    """
    prefix = f"{PREFIX}{os.getpid()}-"
    for base in (os.environ.get("XDG_RUNTIME_DIR", ""), str(state_folder())):
        if not base.startswith("/") or not _is_short_enough(base):
            continue
        with contextlib.suppress(OSError):
            Path(base).mkdir(mode=0o700, parents=True, exist_ok=True)
            if _is_writable_only_by_us(base):
                _remove_stale(Path(base))
                return Path(tempfile.mkdtemp(prefix=prefix, dir=base))
    return Path(tempfile.mkdtemp(prefix=prefix, dir=platform.get_short_temporary_directory()))


def _is_short_enough(base: str) -> bool:
    """Whether the paths of sockets would fit if the scratch directory were in `base`."""
    # This has the longest process id, the eight random characters of mkdtemp, and `s`, the directory of ssh's sockets.
    longest_socket_directory = f"{base}/{PREFIX}1234567-abcdefgh/s"
    return len(os.fsencode(longest_socket_directory)) <= _MAX_PATH


def _is_writable_only_by_us(folder: str) -> bool:
    info = os.stat(folder)
    others_can_write = info.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    return info.st_uid == os.geteuid() and not others_can_write


def _remove_stale(base: Path) -> None:
    """Remove the scratch directories in `base` whose controller, the gridtui process in their name, has died."""
    for path in base.glob(f"{PREFIX}*-*"):
        pid = path.name.removeprefix(PREFIX).partition("-")[0]
        if pid.isdigit() and not platform.is_running(int(pid)):
            shutil.rmtree(path, ignore_errors=True)
