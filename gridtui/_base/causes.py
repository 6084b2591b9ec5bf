"""Find the `Cause` of a failure, so that commands, transfers, playbooks and provisioning all give the same one."""

from __future__ import annotations

import errno
import re

from ..errors import Cause, GridtuiError

_BY_STATUS = {
    "failed": Cause.FAILED,
    "rolled-back": Cause.FAILED,
    "timeout": Cause.TIMEOUT,
    "unreachable": Cause.UNREACHABLE,
    "locked-out": Cause.UNREACHABLE,
    "cancelled": Cause.STOPPED,
    "skipped": Cause.STOPPED,
}
_BY_ERRNO: dict[int | None, Cause] = {
    errno.ENOSPC: Cause.DISK_FULL,
    errno.EDQUOT: Cause.DISK_FULL,
    errno.EACCES: Cause.PERMISSION_DENIED,
    errno.EPERM: Cause.PERMISSION_DENIED,
}
_BY_OUTPUT = {
    Cause.WRONG_SUDO_PASSWORD: (
        r"Incorrect su(do)? password|incorrect (password|authentication) attempt|sudo(-rs)?: Authentication failed"
    ),
    Cause.NO_SUDO_PASSWORD: r"Missing su(do)? password|sudo(-rs)?: (a password|interactive authentication) is required",
    Cause.SUDO_REFUSED: (
        r"not in the sudoers|is not allowed to (execute|run sudo)|may not run sudo|afraid I can't do that"
        r"|sudo: (command )?not found|must have a tty"
    ),
    Cause.DISK_FULL: r"No space left on device|Disk quota exceeded|\[Errno (28|122)\]",
    # ssh adds the methods that it has tried: `Permission denied (publickey)`.
    Cause.PERMISSION_DENIED: r"Permission denied(?! \([a-z])|Operation not permitted|\[Errno (1|13)\]",
    Cause.TIMEOUT: r"Timed out after \d+ second|in the expected time frame|did not complete within the requested time",
}
"""What sudo, sudo-rs, Ansible and strerror(3) write. The first match counts."""


def get_default_cause(status: str) -> Cause | None:
    """Return the cause of a result of which only the status is known, or None for a success."""
    return _BY_STATUS.get(status)


def find_cause(error: Exception) -> Cause:
    """Return the cause of an exception."""
    if isinstance(error, GridtuiError):
        return error.cause
    if isinstance(error, OSError):
        return _BY_ERRNO.get(error.errno, Cause.FAILED)
    return Cause.FAILED


def parse_cause(output: str) -> Cause | None:
    """Return the cause of a failure from the English error output of another program, or None if it is unknown.

    Do not use this for gridtui's own messages.
    """
    for cause in _BY_OUTPUT:
        if mentions_cause(output, cause):
            return cause
    return None


def mentions_cause(output: str, cause: Cause) -> bool:
    """Whether the English output of another program has the words for one of the causes that `parse_cause` knows."""
    return bool(re.search(_BY_OUTPUT[cause], output))
