"""Wait until a rebooted node is as healthy as before, and runs its services and containers again.

A problem is a finding of the health check, with a key of the form `RULE:OBJECT`. `before` has the keys of the problems
that the node had before its reboot, and those that `boot_services.list_expected` has returned then.
"""

from __future__ import annotations

import re
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from .._base.scripts import read_stripped_script
from ..errors import GridtuiError
from ..model import Node, clean, duration
from ..model.metrics import SETTLE_AFTER_BOOT
from ..monitor.probes import restarts
from ..playbooks import catalogue
from . import boot_services
from .failed_reboots import select_new_problems

if TYPE_CHECKING:
    from .handles import NodeHandle

RECHECK = 5.0
"""Seconds between the checks in that time."""
HEALTH_WAIT = 120.0
"""Seconds to wait for the first result of a container's health check. By Docker's defaults, a bad one takes 90."""


async def _ask_about_containers(node: NodeHandle) -> bytes:
    """Return the output of boot_health.sh. Raises GridtuiError."""
    script = read_stripped_script(catalogue.shipped() / "roles/reboot/files/uses.sh", Path(__file__).with_suffix(".sh"))
    done = await node.run(script, "gridtui-containers", root=True)
    return done.stdout


async def list_containers(node: NodeHandle) -> set[str]:
    """Return the names of root's containers that run, and that keep their names in a reboot. Raises GridtuiError."""
    reply = await _ask_about_containers(node)
    return {clean(name, 100) for name in re.findall(rb"^container (\S+)$", reply, re.M)}


async def _watch(node: NodeHandle, *, has_containers: bool) -> None:
    """Give the services and containers time to fail, and Docker's health checks time for a result."""
    node.report("watching the services and containers" if has_containers else "watching the services")
    deadline = time.monotonic() + HEALTH_WAIT
    await node.pause(boot_services.STEADY_TIME)
    with suppress(GridtuiError):  # the next list of the containers reports it
        while has_containers and time.monotonic() < deadline and not node.is_stopped:
            if not re.search(rb"^starting ", await _ask_about_containers(node), re.M):
                return
            await node.pause(RECHECK)


async def describe_missing_containers(node: NodeHandle, containers: set[str]) -> str:
    """Say which of these containers do not run after a reboot, or return "" if all do."""
    if not containers:
        return ""
    node.reconnect()
    try:
        missing = containers - await list_containers(node)
    except GridtuiError as error:
        return f"cannot list the containers: {error.message}"
    return f"these containers have not come back: {', '.join(sorted(missing))}" if missing else ""


async def _find_lost_services(node: NodeHandle, before: Collection[str]) -> dict[str, str]:
    """Like `boot_services.find_lost`, after a reboot. A failure is a problem too."""
    try:
        return await boot_services.find_lost(node, before)
    except GridtuiError as error:
        return boot_services.describe_failure(error)


async def wait_until_healthy(node: NodeHandle, before: Collection[str], containers: set[str]) -> str:
    """Wait until the node has only the problems that it had `before`, and runs its services and these containers.

    Return "" once that is so, or an error if the time is up or the run is stopped.
    """
    started = time.monotonic()
    must_watch = bool(containers or boot_services.select_expected(before))
    while True:
        reported = await node.list_problems()
        problems = select_new_problems(await _find_lost_services(node, before) | reported, before)
        missing_containers = await describe_missing_containers(node, containers)
        if missing_containers:
            problems["containers"] = missing_containers
        if not problems and must_watch:
            must_watch = False
            await _watch(node, has_containers=bool(containers))
            if node.is_stopped:
                return "rebooted, and stopped before it was certain that the services keep running"
            continue
        if not problems:
            return ""
        text = "; ".join(problems.values())
        limit = _read_settle_time(node.entry)
        has_only_restarted_services = all(key.startswith(boot_services.RESTARTING) for key in problems)
        if has_only_restarted_services:
            limit += restarts.WINDOW  # a service that needed several starts is reported for this long
        if time.monotonic() - started >= limit:
            return f"rebooted, but still has a new problem after {duration(limit)} (reboot_settle_seconds): {text}"
        node.report(f"waiting up to {duration(limit)} for this to end: {text}")
        await node.pause(RECHECK)
        if node.is_stopped:
            return f"rebooted, and stopped while it had a new problem: {text}"


def _read_settle_time(node: Node) -> float:
    """Return the seconds that this node's services get to become healthy after a boot."""
    try:
        whole_seconds = int(node.vars.get("reboot_settle_seconds", SETTLE_AFTER_BOOT))  # the playbook uses `int` too
    except TypeError, ValueError:  # a template, which only Ansible can evaluate
        return SETTLE_AFTER_BOOT
    return float(whole_seconds)
