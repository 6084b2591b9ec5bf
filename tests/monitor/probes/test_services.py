"""Unit names, and replies of systemctl."""

from __future__ import annotations

import contextlib
import random

import pytest

from gridtui.errors import ProbeError, UsageError
from gridtui.monitor.probes.services import LIMIT, Service, parse_change, parse_list, parse_show, unit_name

LIST = """auditd.service not-found inactive dead auditd.service
● srv-a\\x2db.mount loaded failed failed /srv/a-b\x1b[2J
nginx.service  loaded active running A web server
nginx.service  loaded active running A web server
@
nginx.service enabled enabled
www.service   alias   -
getty@.service disabled enabled
old.service   disabled
@end
""".encode()
SHOW = (
    "Id=a.service\nActiveState=failed\nResult=exit-code\nExecMainStatus=3\nMainPID=0\nUid=0\n"
    "MemoryCurrent=18446744073709551615\nStateChangeTimestamp=Sun 2001-09-09 01:46:40 UTC\nNow=1000000060\n"
)


@pytest.mark.parametrize(
    ("text", "suffix"), [("nginx", ".service"), ("php8.2-fpm", ".service"), ("getty@tty1", ".service"), ("a.timer", "")]
)
def test_names_are_completed(text: str, suffix: str) -> None:
    assert unit_name(text) == text + suffix


@pytest.mark.parametrize(
    "text", ["", "*", "ng*", "--all", "a b", "a\n", "$(a)", "/dev/sda", "getty@", ".service", "a" * 250]
)
def test_invalid_names(text: str) -> None:
    with pytest.raises(UsageError, match="invalid unit name"):
        unit_name(text)


def test_the_list_has_each_real_unit_once() -> None:
    assert parse_list(LIST) == (
        Service("srv-a\\x2db.mount", "failed", "failed", "", "/srv/a-b·[2J"),
        Service("nginx.service", "active", "running", "enabled", "A web server"),
        Service("old.service", "inactive", "dead", "disabled"),
    )


def test_properties() -> None:
    assert parse_show(f"{SHOW}@end".encode()) == Service("a.service", "failed", "exit 3", age=60)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        *((f"Id={name}", True) for name in ("ssh.socket", "wg-quick@wg0.service", "systemd-poweroff.service")),
        ("RequiredBy=b.service sshd.service", True),
        ("Carrier=a.service", True),
        ("Carrier=ssh.service", False),
        ("Id=sshguard.service", False),
    ],
)
def test_units_that_affect_access(line: str, expected: bool) -> None:
    assert parse_show(f"{SHOW}{line}\n@end".encode()).affects_access is expected


@pytest.mark.parametrize("error", ["no systemd", "Failed to connect to bus", "too many units"])
def test_errors_name_the_cause(error: str) -> None:
    with pytest.raises(ProbeError, match=error):
        parse_list(b"x" * LIMIT if "many" in error else f"{error}\n".encode())


def test_damaged_replies_give_printable_text_or_a_probe_error() -> None:
    rng = random.Random(1)
    for _ in range(500):
        data = bytearray(f"{SHOW}@\nJob failed.\n1\n@\n{SHOW}@end".encode())
        for _ in range(4):
            data[rng.randrange(len(data))] = rng.choice(b"\0\n\x1b\xff@=09 ")
        with contextlib.suppress(ProbeError):
            _, after, error = parse_change(bytes(data))
            assert (after.name + after.state + after.detail + error).isprintable()
