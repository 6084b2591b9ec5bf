"""`rejected-logins.json`: pause a login that was rejected in an unattended check.

Otherwise cron would repeat it every minute, and fail2ban would ban the controller. The pause ends early when the
*setup* changes: the controller's SSH settings, agent or key files.

A check is *unattended* if nobody runs it by hand. An *examination* is its result for one node. A *setup error* is a
failure that the user must fix, such as a rejected login or a changed host key.
"""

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
"""Seconds of pause after the first, second and later rejections in a row.

The second attempt follows at once and confirms the first, as for any other problem. By default, fail2ban counts the
failures of ten minutes (`findtime` in jail.conf).
"""


@dataclass(frozen=True, slots=True)
class _Rejection:
    """The latest rejection of one login."""

    time: float
    count: int
    """Rejections in a row."""
    setup: str
    """Changes with the keys and settings on the controller."""
    error: str
    hint: str


def _name_login(node: Node) -> str:
    """Return the key under which the rejection of a node's login is stored: a hash of its address, user and so on."""
    return identify([repr(login_key(node))])


def _is_rejection(error: SshError) -> bool:
    """Whether an error means that the node has refused our credentials."""
    return isinstance(error, LoginError) and not error.retry and not isinstance(error, HostKeyError)


class LoginBackoff:
    """The rejected logins during one check. All methods block. Storage errors go to `on_error`."""

    def __init__(self, settings: SshSettings, is_unattended: bool, on_error: Callable[[StateError], None]) -> None:
        self._settings = settings
        self._is_unattended = is_unattended
        self._on_error = on_error
        self._file = spare.VitalFile(NAME)  # a JSON file that keeps a spare copy elsewhere if it cannot be written
        self._paused: dict[str, LoginError] = {}
        """The error of each node that this check does not try, by name. `list_paused` fills it."""

    def list_paused(self, nodes: Iterable[Node]) -> Mapping[str, LoginError]:
        """Return the error of each node that must not be tried now, by name. A check by hand tries all nodes."""
        rejections = self._read() if self._is_unattended else {}
        if not rejections:
            return self._paused  # there is nothing to add

        for node in nodes:
            last = rejections.get(_name_login(node))
            if last is None or last.setup != self._describe_setup(node):
                continue  # it was not rejected, or may work with the new setup
            pause_number = min(last.count, len(PAUSES))  # counted from 1; the last pause repeats
            until = last.time + PAUSES[pause_number - 1]
            if last.time <= time.time() < until:  # a clock that was set back ends the pause
                note = time.strftime("not tried again until %H:%M, except by hand", time.localtime(until))
                self._paused[node.name] = LoginError(f"{last.error} ({note})", hint=last.hint)
        return self._paused

    def record(self, exams: Iterable[Examination | None]) -> None:
        """Store which logins of this check were rejected, and forget those that have succeeded."""
        finished = [exam for exam in exams if exam]
        stored = self._read()
        if self._apply(stored, finished) == stored:
            return  # nothing has changed, which is the usual case and needs no lock

        try:
            with spare.lock(NAME, timeout=LOCK_TIMEOUT):
                # Read the file again, because another check may have written it before we got the lock.
                rejections = self._apply(self._read(), finished)
                logins = {key: asdict(rejection) for key, rejection in rejections.items()}
                self._file.write({"schema": 1, "logins": logins})
        except (StateError, LockedError) as error:
            self._on_error(StateError(str(error)))

    def _apply(self, before: Mapping[str, _Rejection], exams: Iterable[Examination]) -> dict[str, _Rejection]:
        """Return the rejections `before`, without very old ones, and updated with the results of these examinations."""
        now = time.time()
        rejections = {key: last for key, last in before.items() if now - last.time < RETENTION}
        for exam in exams:
            node = exam.node
            error = exam.setup_error or exam.jump_rejection
            has_succeeded = exam.reach.up and error is None  # no step has failed, from the ping to the login
            # `_name_login` computes a hash. Testing `rejections` first saves that, because usually there are none.
            if rejections and has_succeeded and _name_login(node) in rejections:
                self._note_success(rejections, node)
                continue

            was_tried = node.name not in self._paused  # a paused node only repeats its old error
            if self._is_unattended and error and _is_rejection(error) and was_tried:
                key = _name_login(node)
                count = rejections[key].count + 1 if key in rejections else 1
                rejections[key] = _Rejection(now, count, self._describe_setup(node), error.message, error.hint)
        return rejections

    def _note_success(self, rejections: dict[str, _Rejection], node: Node) -> None:
        """Remove a node's entry from `rejections`, because its login has succeeded.

        A success by hand with another setup proves nothing, because the user's agent may have a key that cron lacks.
        The entry then stays, and only its pause is shortened.
        """
        key = _name_login(node)
        last = rejections.pop(key)
        proves_nothing = not self._is_unattended and last.setup != self._describe_setup(node)
        if proves_nothing:
            # Put the entry back. A count of 2 gives the shortest real pause in `PAUSES`.
            rejections[key] = replace(last, count=min(last.count, 2))

    def _describe_setup(self, node: Node) -> str:
        """Return a hash that changes with the SSH settings, the agent, and any file that may hold a key for a node."""
        facts = [repr(self._settings), os.environ.get("SSH_AUTH_SOCK", "")]
        ssh_folder = Path.home() / ".ssh"
        with suppress(OSError, RuntimeError):
            paths = list(ssh_folder.glob("*"))
            # `identity` is the node's own key file. If it has none, this adds the folder, which the loop skips.
            paths.append(Path(node.identity or ssh_folder).expanduser())
            paths.append(get_service_key().with_suffix(".json"))  # the record about the key of gridtui's services
            for path in sorted(paths):
                if path.is_file() and "known_hosts" not in path.name:
                    changed_at = path.stat().st_ctime_ns
                    facts.append(str(changed_at))
        return identify(facts)

    def _read(self) -> dict[str, _Rejection]:
        """Return the stored rejections, by the result of `_name_login`; none if the file is missing or invalid."""
        try:
            return {
                key: _Rejection(
                    time=float(item["time"]),
                    count=max(1, int(item["count"])),
                    setup=item["setup"],
                    error=clean(item["error"]),
                    hint=clean(item["hint"]),
                )
                for key, item in self._file.read()["logins"].items()
            }
        except StateError as error:
            self._on_error(error)
        except LookupError, TypeError, ValueError, AttributeError, OverflowError:
            pass  # no file, or invalid content, which costs one more attempt
        return {}
