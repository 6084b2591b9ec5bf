"""The address of a simulated node, and its pings to other nodes: replies to the scripts of `ops.network.links`."""

from __future__ import annotations

import re

from .custom import decode_script
from .machine import Machine
from .population import find_distance, find_profile

_PING_CALL = re.compile(r'set -- (?P<count>\d{1,6}) \S+ \S+ (?P<addresses>.*) "\$@"\nif ! command -v ping')


def reply_to_script(command: str, machine: Machine) -> str | None:
    """Return the output of the script that lists interfaces, or of the one that pings. None for other commands."""
    script = decode_script(command)
    if script.endswith("print_interfaces"):
        # Only the loopback address of the login, because this machine really pings it.
        return f"login 127.0.0.1 0 {machine.profile.address} 22\n"
    call = _PING_CALL.match(script)
    if call is None:
        return None

    count = call["count"]
    lines = []
    for position, address in enumerate(call["addresses"].split()):
        milliseconds = f"{1000 * _invent_round_trip(machine, address):.3f}"
        times = "/".join([milliseconds] * 3)
        lines.append(f"{position} {count} packets transmitted, {count} received, rtt min/avg/max = {times} ms\n")
    return "".join(lines)


def _invent_round_trip(machine: Machine, address: str) -> float:
    """Return the seconds of a ping. It travels through the place where this machine is, unless the ends are close."""
    source = machine.profile
    target = find_profile(address)
    if target is None:
        return find_distance(source)
    if source.site == target.site != "centre":  # the same remote site
        return abs(find_distance(source) - find_distance(target)) / 10 + 0.0005
    return find_distance(source) + find_distance(target)
