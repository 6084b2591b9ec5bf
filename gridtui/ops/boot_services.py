"""Find the systemd services that a reboot has lost, although they have not failed. Format: systemctl(1), `show`.

A service is *expected* after a reboot if it is enabled, and was running before. It is lost if it does not start, as
when a condition is not met, or if it keeps restarting. The health check misses the first, and sees the second late.
"""

from __future__ import annotations

import calendar
import math
import time
from collections.abc import Collection
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from .._base.scripts import read_stripped_script
from ..errors import GridtuiError
from ..model import clean
from .outcome import ScriptError

if TYPE_CHECKING:
    from .handles import NodeHandle

STEADY_TIME = 20.0
"""Seconds for which a service must run, before it counts as having started well."""
_EXPECTED = "expected:"
"""Begins the key under which an expected service is remembered, among the problems from before a reboot."""
STOPPED = "units.stopped:"
"""Begins the key of the problem that an expected service is not running."""
RESTARTING = "units.restarts:"
"""The same for one that keeps restarting. The health check uses that key too."""


class Service(NamedTuple):
    """An enabled service."""

    name: str
    is_running: bool
    is_restarting: bool
    is_stopped: bool
    """Whether it is down without having failed, and nothing would start it on demand."""
    age: float = math.inf
    """Seconds since its start, if it is running."""


async def list_expected(node: NodeHandle) -> set[str]:
    """Return a key for each service that should run again after a reboot. Raises GridtuiError."""
    return {_EXPECTED + service.name for service in await _list_services(node) if service.is_running}


def select_expected(keys: Collection[str]) -> set[str]:
    """Return those of the keys that come from `list_expected`."""
    return {key for key in keys if key.startswith(_EXPECTED)}


async def find_lost(node: NodeHandle, before: Collection[str]) -> dict[str, str]:
    """Return a problem for each lost service whose key is in `before`: its text by its key. Raises GridtuiError."""
    if not select_expected(before):
        return {}
    problems = {}
    for service in await _list_services(node):
        if _EXPECTED + service.name not in before:
            continue
        if service.is_restarting:
            problems[RESTARTING + service.name] = f"{service.name} keeps restarting"
        elif service.is_stopped:
            problems[STOPPED + service.name] = f"{service.name} is not running"
    return problems


async def wait_until_steady(node: NodeHandle, before: Collection[str]) -> bool:
    """Give the expected services that have just started time to fail. Return False if the node cannot be asked."""
    if not select_expected(before):
        return True
    try:
        services = await _list_services(node)
    except GridtuiError:
        return False
    youngest = min((service.age for service in services if _EXPECTED + service.name in before), default=math.inf)
    if youngest < STEADY_TIME:
        node.report("watching its services, which have just started")
        await node.pause(STEADY_TIME - max(0.0, youngest))
    return True


def describe_failure(error: GridtuiError) -> dict[str, str]:
    """Return the problem that `find_lost` has failed."""
    return {"services": f"cannot list the services: {error.message}"}


async def _list_services(node: NodeHandle) -> list[Service]:
    script = read_stripped_script(Path(__file__).with_suffix(".sh"))
    node.reconnect()  # after a failed login, the pool would pause longer each time
    # First without sudo, because this may be a node that someone else has rebooted.
    done = await node.run(script, "gridtui-services", check=False)
    if done.cause and done.cause.is_connection:
        raise ScriptError(done)
    if not done.ok:  # without D-Bus, only root can ask systemd
        done = await node.run(script, "gridtui-services", root=True)
    return parse_services(done.stdout.decode("utf-8", "replace"))


def parse_services(reply: str) -> list[Service]:
    """Return the enabled services in the output of boot_services.sh, apart from logins and those that run only once."""
    head, *units = [_parse_properties(paragraph) for paragraph in reply.split("\n\n")]
    now = _read_count(head.get("Now", ""))
    services = []
    for unit in units:
        name = clean(unit.get("Id", ""), 256)
        if unit.get("UnitFileState") != "enabled" or unit.get("Type") == "oneshot" or "getty@" in name:
            continue
        is_active = unit.get("ActiveState") in ("active", "reloading", "refreshing")
        age = now - _parse_time(unit.get("ActiveEnterTimestamp", "")) if is_active else math.inf
        has_just_restarted = age < STEADY_TIME and _read_count(unit.get("NRestarts", "")) > 0
        is_restarting = has_just_restarted or unit.get("SubState", "").startswith("auto-restart")

        is_down = not is_active and unit.get("ActiveState") != "failed"  # the health check reports a failed one
        # One that a socket, a timer or D-Bus starts, such as snapd, may end when it has nothing to do.
        starts_on_demand = bool(unit.get("TriggeredBy") or unit.get("BusName"))
        is_stopped = is_down and (not starts_on_demand or _was_skipped(unit))
        services.append(Service(name, is_active and not is_restarting, is_restarting, is_stopped, age))
    return services


def _was_skipped(unit: dict[str, str]) -> bool:
    """Whether systemd has tried to start a unit, and found that a condition or an assertion is not met."""
    tested = [test for test in ("Condition", "Assert") if _read_count(unit.get(f"{test}TimestampMonotonic", ""))]
    return any(unit.get(f"{test}Result") == "no" for test in tested)


def _parse_properties(paragraph: str) -> dict[str, str]:
    lines = [line.partition("=") for line in paragraph.splitlines()]
    return {name: value for name, _, value in lines}


def _read_count(text: str) -> int:
    return int(text) if text.isdecimal() and len(text) < 20 else 0


def _parse_time(text: str) -> float:
    """Return the seconds since the epoch for a text such as `Sat 2027-01-02 21:45:22 UTC`, or 0 for any other."""
    _weekday, _, date = text.partition(" ")
    try:
        return calendar.timegm(time.strptime(date, "%Y-%m-%d %H:%M:%S UTC"))
    except ValueError:
        return 0.0
