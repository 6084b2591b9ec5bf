"""The causes in other programs' errors."""

from __future__ import annotations

import errno

import pytest

from gridtui._base.causes import find_cause, parse_cause
from gridtui.errors import Cause, HostKeyChanged


@pytest.mark.parametrize(
    ("output", "cause"),
    [
        ("Missing sudo password", Cause.NO_SUDO_PASSWORD),
        ("sudo: a password is required", Cause.NO_SUDO_PASSWORD),
        ("sudo-rs: interactive authentication is required", Cause.NO_SUDO_PASSWORD),
        ("Incorrect sudo password", Cause.WRONG_SUDO_PASSWORD),
        ("sudo: no password was provided\nsudo: 1 incorrect password attempt", Cause.WRONG_SUDO_PASSWORD),
        ("ann is not in the sudoers file.", Cause.SUDO_REFUSED),
        ("/bin/sh: 1: sudo: not found", Cause.SUDO_REFUSED),
        ("[Errno 28] Auf dem Gerät ist kein Speicherplatz mehr verfügbar", Cause.DISK_FULL),
        ("Disk quota exceeded", Cause.DISK_FULL),
        ("mkdir: cannot create directory '/srv/a': Permission denied", Cause.PERMISSION_DENIED),
        ("git@example.org: Permission denied (publickey).", None),
        ("Timed out after 5 second(s).", Cause.TIMEOUT),
        ("non-zero return code", None),
    ],
)
def test_the_cause_in_output(output: str, cause: Cause | None) -> None:
    assert parse_cause(output) is cause


def test_the_cause_of_an_exception() -> None:
    assert find_cause(OSError(errno.ENOSPC, "")) is Cause.DISK_FULL
    assert find_cause(OSError(errno.ENOENT, "")) is Cause.FAILED
    assert find_cause(HostKeyChanged("")) is Cause.HOST_KEY
