"""The journals and container logs of simulated nodes: replies to the calls of `logs/node.sh`.

An entry depends only on its node and second, so a reader can continue after a reconnect.
"""

from __future__ import annotations

import json
import shlex
import time
import zlib
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime
from fnmatch import fnmatchcase
from itertools import islice

from .machine import Machine
from .population import SimFault

COMMAND = "exec /bin/sh -s gridtui-logs"
_HISTORY = 3600
"""Seconds."""
_PRIORITIES = ("emerg", "alert", "crit", "err", "warning", "notice", "info", "debug")
_OTHER = ((6, "health check passed in {small} ms"), (6, "finished task {large}"), (6, "{small} active connections"))
_MESSAGES = {
    "nginx": (
        (6, '203.0.113.{small} "GET /api/orders/{large} HTTP/2.0" 200'),
        (6, '198.51.100.{small} "GET /static/app.js HTTP/2.0" 304'),
        (6, '203.0.113.{small} "POST /api/cart HTTP/2.0" 201'),
        (6, '192.0.2.{small} "GET /products/{large} HTTP/2.0" 200'),
        (6, '192.0.2.{small} "GET /health HTTP/1.1" 200'),
        (4, "limiting requests by zone api, client: 203.0.113.{small}"),
        (
            3,
            'upstream timed out while reading response header, client: 192.0.2.{small}, request: "GET /search?q={large}"',
        ),
    ),
    "postgres": (
        (6, "checkpoint complete: wrote {large} buffers"),
        (6, "automatic vacuum of table shop.orders: {small} pages removed"),
        (4, "duration: {large} ms  statement: SELECT * FROM orders WHERE customer = {small}"),
    ),
    "blender": ((6, "Fra:{small} Mem:{large}M | Rendering"), (6, "Saved: /srv/frames/{large}.exr")),
    "ssh": ((6, "Accepted publickey for deploy from 192.0.2.{small} port {large} ssh2"),),
    "cron": ((6, "(root) CMD (/usr/local/bin/collect-metrics)"),),
    "backup": ((6, "{large} files to send"), (3, "store01: connection reset by peer; giving up")),
}


class SimLogShell:
    """A `CommandHandler`."""

    stderr = b""
    drops_requests = False

    def __init__(self, machine: Machine) -> None:
        self.status: int | None = None
        self.wake_at: float | None = None
        self._profile = profile = machine.profile
        services = profile.hardware.services
        self._units = [*services[:1] * 6, *services, "ssh", "cron", *["backup"] * (SimFault.UNIT in profile.faults)]
        self._containers = {f"{name}-{at + 1}": name for at, name in enumerate(services[:3])}
        self._input = b""
        self._follow: Callable[[range], Iterable[str]] | None = None
        self._next = 0

    def feed(self, data: bytes) -> bytes:
        *rows, self._input = (self._input + data).split(b"\n")
        output = ""
        now = int(time.time())
        for row in rows:
            if row.startswith(b"call "):
                _, mark, function, *words = shlex.split(row.decode(errors="replace"))
                try:
                    output += self._call(function, words, now) + ("" if self._follow else f"{mark} 0\n")
                except LookupError as error:
                    output += f"{mark} 1 {error}\n"
        if self._follow:
            output += "".join(self._follow(range(self._next, now)))
            self._next, self.wake_at = max(self._next, now), now + 1
        return output.encode()

    def end_input(self) -> bytes:
        self.status = 0
        self.wake_at = None
        return b""

    def _call(self, function: str, words: list[str], now: int) -> str:
        if function == "hello":
            return f"0 {now} +0000 \n"
        if function == "journal_start":
            return ""
        if function == "check_journal":
            return "".join(f"{word}\n" for word in words if not self._match([word]))
        if function == "find_container":
            if self._profile.role not in ("render", "gpu") or words[0] not in self._containers:
                raise LookupError(f"unknown container {words[0]}")
            return "docker true\n"
        if function not in ("journal", "container"):
            raise LookupError("simulated nodes have no log files")
        options = dict(word.partition("=")[::2] for word in words)
        journal = function == "journal"
        level = options.get("--priority", "7")
        patterns = [word.removeprefix("--unit=") for word in words if word.startswith("--unit=")]
        units = self._match(patterns or ["*"]) if journal else {self._containers[words[-1]]}

        def read(seconds: range) -> Iterator[str]:
            return self._entries(seconds, units, int(level) if level.isdigit() else _PRIORITIES.index(level), journal)

        now = min(now, int(options.get("--until", f"@{now}").lstrip("@")))
        self._next = max(now - _HISTORY, int(options.get("--cursor") or options["--since"].lstrip("@")))
        if "--follow" in options:
            self._follow = read
            return ""
        count = int(options.get("--lines") or options.get("--tail") or _HISTORY)
        newest = list(islice(read(range(self._next, now)[::-1]), count))
        return "".join(newest if "--reverse" in options else newest[::-1])

    def _match(self, patterns: list[str]) -> set[str]:
        return {
            unit for unit in self._units for pattern in patterns if fnmatchcase(unit, pattern.removesuffix(".service"))
        }

    def _entries(self, seconds: range, units: set[str], worst: int, journal: bool) -> Iterator[str]:
        for second in seconds:
            number = zlib.crc32(f"{second} {self._profile.name}".encode())
            unit = self._units[number // 3 % len(self._units)]
            messages = _MESSAGES.get(unit, _OTHER)
            priority, template = messages[number // 997 % len(messages)]
            if number % 3 or unit not in units or priority > worst:
                continue
            text = template.format(small=number % 251, large=1024 + number % 8971)
            micros = second * 10**6 + number % 10**6
            if journal:
                fields = {"SYSLOG_IDENTIFIER": unit, "PRIORITY": str(priority), "MESSAGE": text}
                yield json.dumps({"__CURSOR": str(second), "__REALTIME_TIMESTAMP": str(micros), **fields}) + "\n"
            else:
                yield f"{datetime.fromtimestamp(micros / 1e6, UTC).isoformat()} {text}\n"
