"""Runs ansible-playbook through ansible-runner in a thread, and manages the run's scratch directory.

The scratch directory holds ssh sockets, the password pipe, and the temporary files of Ansible and ansible-runner.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import signal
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


class AnsibleProcess:
    """One ansible-playbook process. Call `finish` once, and `interrupt` or `terminate` at any time."""

    def __init__(self, arguments: Sequence[str], environment: Mapping[str, str], folder: Path, ident: str) -> None:
        """`folder` is the run's scratch directory, and `ident` this process's subdirectory."""
        self._arguments = list(arguments)
        self._environment = dict(environment)
        self._folder = folder
        self._ident = ident
        self._ended = False

    async def finish(self, on_event: Callable[[dict[str, Any]], None]) -> int:
        """Run Ansible and return its exit status. `on_event` is called on the event loop, in order."""
        loop = asyncio.get_running_loop()
        done: asyncio.Future[int] = loop.create_future()

        def set_result(status: int | None, error: BaseException | None) -> None:
            if done.done():
                return
            if error:
                done.set_exception(error)
            else:
                done.set_result(status or 0)

        def forward(data: dict[str, Any]) -> None:
            loop.call_soon_threadsafe(on_event, data)

        def work() -> None:
            status = None
            error = None
            try:
                status = self._run(forward)
            except Exception as problem:
                error = problem
            with contextlib.suppress(RuntimeError):  # the loop may be gone
                loop.call_soon_threadsafe(set_result, status, error)

        thread = threading.Thread(target=work, name=f"playbook {self._ident}", daemon=True)
        thread.start()
        try:
            return await asyncio.shield(done)
        except asyncio.CancelledError:
            self.terminate()
            await asyncio.wait([done])
            raise
        finally:
            self._ended = True
            thread.join()

    def interrupt(self) -> None:
        """Stop gracefully: Ansible starts no new tasks."""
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
        except (FileNotFoundError, ValueError):
            asyncio.get_running_loop().call_later(0.05, self._signal, number)
        except ProcessLookupError:
            return

    def _run(self, on_event: Callable[[dict[str, Any]], None]) -> int:
        from ansible_runner import Runner, RunnerConfig  # 0.2 s to load

        work_directory = self._folder / self._ident
        (work_directory / "env").mkdir(mode=0o700)
        # ansible-runner reads its settings only from a file.
        (work_directory / "env" / "settings").write_text(json.dumps(_SETTINGS))
        config = RunnerConfig(
            private_data_dir=str(work_directory),
            playbook="-",  # replaced below: ansible-runner supports neither several playbooks nor a password pipe
            ident="events",
            envvars=self._environment,
            fact_cache_type="memory",
            quiet=True,
        )
        config.prepare()
        config.command = [
            sys.executable,
            "-I",
            "-S",
            supervisor.__file__,
            str(os.getpid()),
            str(self._folder),
            str(work_directory),
            *self._arguments,
        ]
        config.cwd = os.getcwd()

        def handle(data: dict[str, Any]) -> bool:
            on_event(data)
            return False  # do not write the event to disk

        def status(data: dict[str, Any], runner_config: RunnerConfig) -> None:
            if data.get("status") == "running":
                # This file holds the whole environment, including the user's secrets.
                (work_directory / "artifacts" / "events" / "command").unlink(missing_ok=True)

        runner = Runner(config, event_handler=handle, status_handler=status)
        runner.run()
        code = runner.rc
        return code if isinstance(code, int) else 255


PREFIX = "play-gridtui-"
_MAX_PATH = 60
"""In bytes. sun_path holds at least 104, and Ansible's socket name with ssh's temporary suffix takes 30."""


@contextlib.contextmanager
def scratch_directory() -> Iterator[Path]:
    """Yield a private temporary directory whose path is short enough for sockets."""
    folder = _create_scratch()
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _create_scratch() -> Path:
    """Use XDG_RUNTIME_DIR or the state directory, or /tmp if neither is suitable."""
    for base in (os.environ.get("XDG_RUNTIME_DIR", ""), str(state_folder())):
        if not base.startswith("/") or len(os.fsencode(base)) + len(f"/{PREFIX}1234567-abcdefgh/s") > _MAX_PATH:
            continue
        with contextlib.suppress(OSError):
            Path(base).mkdir(mode=0o700, parents=True, exist_ok=True)
            info = os.stat(base)
            if info.st_uid == os.geteuid() and not info.st_mode & 0o022:
                _remove_stale(Path(base))
                return Path(tempfile.mkdtemp(prefix=f"{PREFIX}{os.getpid()}-", dir=base))
    return Path(tempfile.mkdtemp(prefix=f"{PREFIX}{os.getpid()}-", dir=platform.get_short_temporary_directory()))


def _remove_stale(base: Path) -> None:
    """Remove the directories of controllers that were killed."""
    for path in base.glob(f"{PREFIX}*-*"):
        pid = path.name.removeprefix(PREFIX).partition("-")[0]
        if pid.isdigit() and not platform.is_running(int(pid)):
            shutil.rmtree(path, ignore_errors=True)
