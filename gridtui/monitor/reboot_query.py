"""Ask a node whether its new kernel or its updated packages need a reboot.

This is a command of `monitor.commands`. It runs only if the probe `reboot` has seen a change since the boot, and then
once for each state of the node's kernels and packages. Its result has a reading for each line `SIGN NAME` of
`print_reboot_signs` in next_boot.sh: the sign is the key, and the name is the text.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from .._base.scripts import read_stripped_script
from ..errors import ShellError
from ..model import Reading, clean
from .probes import commands
from .probes.commands import Result
from .probes.reboot import Reboot, explain_signs

if TYPE_CHECKING:
    from ..ssh import Connection

INTERVAL = 6 * 3600.0
"""Seconds after which the node is asked again, because the stamp cannot cover files that are hidden from the login."""
_MAX_SIGNS = 8
_FAILED = Result(readings={"failed": Reading(0.0)})


def build_input() -> bytes:
    """Return the input for `commands.SHELL`. The line `end` shows that its answer is complete."""
    functions = read_stripped_script(Path(__file__).parent / "probes/next_boot.sh")
    return commands.wrap_script(f"{functions}print_reboot_signs; echo end")


def parse(stdout: bytes) -> Result:
    """Parse the node's answer. If it is incomplete, the result has the sign `failed`."""
    lines = (commands.strip_noise(stdout) or b"").splitlines()
    if b"end" not in lines[:_MAX_SIGNS]:
        return _FAILED
    readings = {}
    for line in lines[: lines.index(b"end")]:
        sign, _, name = clean(line, 200).partition(" ")
        readings[sign] = Reading(0.0, name)
    return Result(readings=readings)


async def ask(connection: Connection) -> Result:
    """Look for the signs on a node. Raises SshError if the connection ends."""
    with suppress(ShellError):
        reply = await connection.run(commands.SHELL, input=build_input(), timeout=60, limit=commands.LIMIT)
        return parse(reply.stdout)
    return _FAILED


def complete(probed: Reboot, result: Result | None) -> Reboot:
    """Return the probe's value with the signs in the latest result. Without a result, it stays open."""
    if result is None:
        return probed
    sign_lines = [f"{sign} {reading.text}".encode() for sign, reading in result.readings.items()]
    signs = explain_signs(sign_lines)
    return replace(probed, required=signs.required, reasons=signs.reasons, doubt=signs.doubt)
