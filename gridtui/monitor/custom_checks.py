"""Run one of the user's custom checks. `commands` decides when, and adds the result to the samples."""

from __future__ import annotations

import hashlib
import math
import time
from dataclasses import astuple
from typing import TYPE_CHECKING

from ..errors import ShellError
from ..model import CustomCheck, Node, Reading, State, duration
from ..model.metrics import CHECK
from .probes import commands
from .probes.commands import Result

if TYPE_CHECKING:
    from ..ssh import Connection, Pool

NO_CHECKS = "gridtui_checks do not run with Prometheus as the source"
_MAX_CHECK_OUTPUT = 1 << 16
"""Bytes."""


def identify_check(check: CustomCheck) -> str:
    """Return the id of a check's command: its name, and a hash that changes when the check is edited."""
    definition = f"{check.sudo} {check.timeout} {check.command}{check.problem}"
    if check.target:
        definition += str(astuple(check.target))
    digest = hashlib.sha256(definition.encode(errors="replace")).hexdigest()
    return f"{check.name} {digest[:4]}"  # too short to reveal a secret


def add_check_readings(check: CustomCheck, result: Result | None, readings: dict[str, dict[str, Reading]]) -> None:
    """Add the readings of a custom check to `readings`, by rule and object. Its value is NaN if it has not run yet.

    A result may also have readings named `NAME.LABEL`, which put the metrics `check.NAME.LABEL` into words.
    """
    states = readings.setdefault(CHECK, {})
    states[check.name] = Reading(math.nan)
    if result is None:
        return
    for name, reading in result.readings.items():
        if name == check.name:
            states[name] = reading
        else:
            readings[f"{CHECK}.{name}"] = {"": reading}


def build_failed_check(check: CustomCheck, text: str) -> Result:
    """Return the result UNKNOWN, for a check that gave none itself. `text` follows its name, as in `cannot run`."""
    unknown = float(State.UNKNOWN)
    reading = Reading(unknown, f"check {check.name} {text}")
    return Result(readings={check.name: reading}, values={f"{CHECK}.{check.name}": unknown})


async def run_without_login(check: CustomCheck, node: Node, pool: Pool) -> Result:
    """Run a URL or port check from this machine, or report why a command can never run."""
    if check.problem:
        return build_failed_check(check, f"cannot run: {check.problem}")
    if obstacle := check.find_obstacle(node.ping_only):
        reason, fix = obstacle
        return build_failed_check(check, f"cannot run: {reason}; fix: {fix}")
    from .outside.checks import run_outside_check

    return await run_outside_check(check, node, pool)


async def run_check(check: CustomCheck, connection: Connection) -> Result:
    """Run a custom check, which is a monitoring plugin as for Nagios. Raises SshError if the connection ends.

    Its state becomes the metric `check.NAME`, and its performance data become `check.NAME.LABEL`.
    """
    script = commands.build_input("plugin", f"{check.timeout:g}", check.command, sudo=check.sudo)
    started = time.monotonic()
    timed_out = build_failed_check(check, f"did not finish within {duration(check.timeout)}")
    try:
        # The node enforces the timeout. The extra seconds let it report that.
        reply = await connection.run(commands.SHELL, input=script, timeout=check.timeout + 5, limit=_MAX_CHECK_OUTPUT)
    except ShellError as error:
        if time.monotonic() - started >= check.timeout:
            return timed_out
        return build_failed_check(check, f"cannot run: {error}")

    is_plugin_status = reply.exit_status in (State.OK, State.WARNING, State.CRITICAL, State.UNKNOWN)
    if not is_plugin_status and time.monotonic() - started >= check.timeout:
        return timed_out

    output = commands.strip_noise(reply.stdout) or b""
    reading, performance_data = commands.parse_plugin(check.name, reply.exit_status, output, reply.stderr)
    metric = f"{CHECK}.{check.name}"
    values = {metric: reading.value}
    for label, value in performance_data.items():
        values[f"{metric}.{label}"] = value
    return Result(readings={check.name: reading}, values=values)
