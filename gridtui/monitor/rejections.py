"""`rejected-logins.json`: pause a login that was rejected in an unattended check, so that fail2ban does not ban the controller."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from .._base.store import spare
from .._base.watch_socket import identify
from ..errors import HostKeyError, LockedError, LoginError, SshError, StateError
from ..model import Node, clean, login_key
from ..settings import SshSettings, get_service_key
from .memory import LOCK_TIMEOUT, RETENTION

if TYPE_CHECKING:
    from .oneshot import Examination

NAME = "rejected-logins"
PAUSES = (0.0, 660.0, 1320.0, 3570.0)
"""Seconds after each rejection in a row. The second attempt confirms the first, as for any other problem.
By default, fail2ban counts the failures of ten minutes (`findtime` in jail.conf).
"""


@dataclass(frozen=True, slots=True)
class _Rejection:
    time: float
    count: int
    setup: str
    """Changes with the keys and settings on the controller."""
    error: str
    hint: str


def _name_login(node: Node) -> str:
    return identify([repr(login_key(node))])


def _is_rejection(error: SshError) -> bool:
    return isinstance(error, LoginError) and not isinstance(error, HostKeyError)  # a timeout is no setup error


class LoginBackoff:
    """The rejected logins during one check. All methods block. Storage errors go to `on_error`."""

    def __init__(self, settings: SshSettings, is_unattended: bool, on_error: Callable[[StateError], None]) -> None:
        self._settings = settings
        self._is_unattended = is_unattended
        self._on_error = on_error
        self._file = spare.VitalFile(NAME)
        self._paused: dict[str, LoginError] = {}

    def list_paused(self, nodes: Iterable[Node]) -> Mapping[str, LoginError]:
        """Return the error of each node that must not be tried now."""
        known = self._read() if self._is_unattended else {}
        for node in nodes if known else ():
            last = known.get(_name_login(node))
            if last and last.setup == self._describe_setup(node):
                until = last.time + PAUSES[min(last.count, len(PAUSES)) - 1]
                if last.time <= time.time() < until:
                    note = time.strftime("not tried again until %H:%M, except by hand", time.localtime(until))
                    self._paused[node.name] = LoginError(f"{last.error} ({note})", hint=last.hint)
        return self._paused

    def record(self, exams: Iterable[Examination | None]) -> None:
        tried = [exam for exam in exams if exam]
        known = self._read()
        if self._apply(known, tried) != known:
            try:
                with spare.lock(NAME, timeout=LOCK_TIMEOUT):
                    logins = {key: asdict(last) for key, last in self._apply(self._read(), tried).items()}
                    self._file.write({"schema": 1, "logins": logins})
            except (StateError, LockedError) as error:
                self._on_error(StateError(str(error)))

    def _apply(self, before: Mapping[str, _Rejection], exams: Iterable[Examination]) -> dict[str, _Rejection]:
        now = time.time()
        known = {key: last for key, last in before.items() if now - last.time < RETENTION}
        for exam in exams:
            node = exam.node
            error = exam.setup_error
            if known and exam.reach.up and (last := known.pop(_name_login(node), None)):
                if not self._is_unattended and last.setup != self._describe_setup(node):
                    # The user's agent may have a key that cron lacks.
                    known[_name_login(node)] = replace(last, count=min(last.count, 2))
            elif self._is_unattended and error and _is_rejection(error) and node.name not in self._paused:
                last = known.get(_name_login(node))
                count = last.count + 1 if last else 1
                known[_name_login(node)] = _Rejection(now, count, self._describe_setup(node), error.message, error.hint)
        return known

    def _describe_setup(self, node: Node) -> str:
        facts = [repr(self._settings), os.environ.get("SSH_AUTH_SOCK", "")]
        ssh = Path.home() / ".ssh"
        with suppress(OSError, RuntimeError):
            keys = *ssh.glob("*"), Path(node.identity or ssh).expanduser()
            paths = sorted([*keys, get_service_key().with_suffix(".json")])
            facts += (
                str(path.stat().st_ctime_ns) for path in paths if path.is_file() and "known_hosts" not in path.name
            )
        return identify(facts)

    def _read(self) -> dict[str, _Rejection]:
        try:
            return {
                key: _Rejection(
                    float(item["time"]),
                    max(1, int(item["count"])),
                    item["setup"],
                    clean(item["error"]),
                    clean(item["hint"]),
                )
                for key, item in self._file.read()["logins"].items()
            }
        except StateError as error:
            self._on_error(error)
        except (LookupError, TypeError, ValueError, AttributeError, OverflowError):
            pass  # no file, or invalid content, which costs one more attempt
        return {}
