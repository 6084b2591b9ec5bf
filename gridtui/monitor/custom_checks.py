"""Run one of the user's custom checks on a node. `commands` decides when, and adds the result to the samples."""

from __future__ import annotations

import hashlib
import math
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING

from ..errors import ShellError
from ..model import CustomCheck, Reading, State, duration
from ..model.metrics import CHECK
from .probes import commands
from .probes.commands import Result

if TYPE_CHECKING:
    from ..ssh import Connection

_MAX_CHECK_OUTPUT = 1 << 16
"""Bytes."""


def identify_check(check: CustomCheck) -> str:
    """Return the id of a check's command: its name, and a hash that changes when the check is edited."""
    definition = f"{check.sudo} {check.timeout} {check.command}"
    digest = hashlib.sha256(definition.encode(errors="replace")).hexdigest()
    return f"{check.name} {digest[:4]}"  # too short to reveal a secret


def get_check_readings(check: CustomCheck, result: Result | None) -> Mapping[str, Reading]:
    """Return the reading of a custom check, by its name. The value is NaN if the check has not run yet."""
    if result and result.readings:
        return result.readings
    return {check.name: Reading(math.nan)}


def build_failed_check(check: CustomCheck, text: str) -> Result:
    """Return the result UNKNOWN, for a check that gave none itself. `text` follows its name, as in `cannot run`."""
    unknown = float(State.UNKNOWN)
    reading = Reading(unknown, f"check {check.name} {text}")
    return Result(readings={check.name: reading}, values={f"{CHECK}.{check.name}": unknown})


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
