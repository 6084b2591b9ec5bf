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
from typing import NamedTuple

from .machine import Machine
from .population import SimFault
from .services import get_units

COMMAND = "exec /bin/sh -s gridtui-logs"
HISTORY = 3600
"""How many seconds the logs reach back."""
PRIORITIES = ("emerg", "alert", "crit", "err", "warning", "notice", "info", "debug")
# A message is a priority and a template, in which `small` and `large` are numbers. These are for all other units.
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
            "upstream timed out while reading response header, client: 192.0.2.{small}, "
            'request: "GET /search?q={large}"',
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


class LogEntry(NamedTuple):
    """One message in the journal. A higher `priority` number means a less important message."""

    microseconds: int
    unit: str
    priority: int
    text: str


class SimJournal:
    """The last hour of a machine's journal. The names of its units lack `.service`."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        services = machine.profile.hardware.services
        # Each entry's unit is drawn from this list. The first service is repeated, so that it logs the most.
        self._units = [*services[:1] * 6, *services, "ssh", "cron"]
        if SimFault.UNIT in machine.profile.faults:
            self._units.append("backup")

    def match_units(self, patterns: list[str]) -> set[str]:
        """Return the units that match any of these patterns, such as `nginx.service` or `php*`."""
        known_units = {*self._units, *(name.removesuffix(".service") for name in get_units(self._machine))}
        units = set()
        for pattern in patterns:
            name_pattern = pattern.removesuffix(".service")
            units |= {unit for unit in known_units if fnmatchcase(unit, name_pattern)}
        return units

    def read(self, seconds: range, units: set[str], max_priority: int) -> Iterator[LogEntry]:
        """Yield the entries of these units and seconds."""
        for second in seconds:
            # This number seems random, but is always the same for one node and second. It decides everything below.
            # The divisors 997, 251 and 8971 are arbitrary. They differ, so that the choices seem independent.
            number = zlib.crc32(f"{second} {self._machine.profile.name}".encode())
            if number % 3 != 0:  # one second in three has an entry
                continue
            unit = self._units[number // 3 % len(self._units)]
            messages = _MESSAGES.get(unit, _OTHER)
            priority, template = messages[number // 997 % len(messages)]
            if unit not in units or priority > max_priority or self._is_silent(unit, second):
                continue
            text = template.format(small=number % 251, large=1024 + number % 8971)
            yield LogEntry(second * 10**6 + number % 10**6, unit, priority, text)

    def _is_silent(self, name: str, second: int) -> bool:
        """Whether a unit had been stopped by that time, or the failing backup had been repaired."""
        unit = get_units(self._machine).get(f"{name}.service")
        if unit is None or second < unit.since:
            return False
        if name == "backup":
            return unit.state != "failed"
        return unit.state != "active"


class SimLogShell:
    """The `CommandHandler` of the shell that reads logs.

    Its input is a script, which is ignored, and lines `call MARK FUNCTION ARGUMENTS`. The output of each call ends with
    a line `MARK STATUS`, unless the call follows a log.
    """

    stderr = b""
    drops_requests = False

    def __init__(self, machine: Machine) -> None:
        self.status: int | None = None
        self.wake_at: float | None = None
        self._profile = machine.profile
        services = machine.profile.hardware.services
        self._journal = SimJournal(machine)
        self._containers = {f"{name}-{number}": name for number, name in enumerate(services[:3], start=1)}
        """The unit whose messages each container writes."""
        self._input = b""
        self._follow: Callable[[range], Iterable[str]] | None = None
        """While a log is followed, the function that returns its entries for a range of seconds."""
        self._next = 0
        """The first second whose entry has not been sent."""

    def feed(self, data: bytes) -> bytes:
        """Take input, and return the answers to its calls and the new entries of a followed log."""
        *lines, self._input = (self._input + data).split(b"\n")
        output = ""
        now = int(time.time())
        for line in lines:
            if line.startswith(b"call "):
                output += self._answer(line, now)

        if self._follow:
            output += "".join(self._follow(range(self._next, now)))
            self._next = max(self._next, now)
            self.wake_at = now + 1  # the channel calls `feed` again then, without data
        return output.encode()

    def end_input(self) -> bytes:
        self.status = 0
        self.wake_at = None
        return b""

    def _answer(self, line: bytes, now: int) -> str:
        """Return the output of one call, and the line with its status."""
        _, mark, function, *words = shlex.split(line.decode(errors="replace"))
        try:
            output = self._call(function, words, now)
        except LookupError as error:
            return f"{mark} 1 {error}\n"  # the status 1, and the message
        if self._follow:  # the call does not end
            return output
        return f"{output}{mark} 0\n"

    def _call(self, function: str, words: list[str], now: int) -> str:
        """Return what a function of the real script would print for these arguments. Raises LookupError if it fails."""
        if function == "hello":
            return f"0 {now} +0000 \n"  # the uid, the time, its offset from UTC, and no file for the time zone
        if function == "journal_start":  # the time of the oldest entry, which we leave unknown
            return ""
        if function == "check_journal":
            unknown_units = [word for word in words if not self._journal.match_units([word])]
            return "".join(f"{unit}\n" for unit in unknown_units)
        if function == "find_container":
            has_container_engine = self._profile.role in ("render", "gpu")
            if not has_container_engine or words[0] not in self._containers:
                raise LookupError(f"unknown container {words[0]}")
            return "docker true\n"  # the engine, and whether the container runs
        if function == "journal":
            patterns = [word.removeprefix("--unit=") for word in words if word.startswith("--unit=")]
            return self._read_log(self._journal.match_units(patterns or ["*"]), words, now, is_journal=True)
        if function == "container":
            unit = self._containers[words[-1]]  # the container's name comes last
            return self._read_log({unit}, words, now, is_journal=False)
        raise LookupError("simulated nodes have no log files")

    def _read_log(self, units: set[str], words: list[str], now: int, is_journal: bool) -> str:
        """Imitate `journalctl` or `docker logs` with the options in `words`.

        With `--follow`, the result is empty, and `feed` sends the entries instead.
        """
        options = {}
        for word in words:
            name, _, value = word.partition("=")
            options[name] = value

        def read(seconds: range) -> Iterator[str]:
            level = options.get("--priority", "7")  # a number or a name; 7 is `debug`, which includes all
            max_priority = int(level) if level.isdigit() else PRIORITIES.index(level)
            return self._entries(seconds, units, max_priority, is_journal)

        # Times are written like `@1760000000`. A cursor, from which a reader continues, is such a number without `@`.
        until = now
        if "--until" in options:
            until = min(now, int(options["--until"].lstrip("@")))
        since = int(options.get("--cursor") or options["--since"].lstrip("@"))
        first_second = max(until - HISTORY, since)
        self._next = first_second  # `feed` begins there if the log is followed
        if "--follow" in options:
            self._follow = read
            return ""

        count = int(options.get("--lines") or options.get("--tail") or HISTORY)
        # Read from the end, because the newest `count` entries are wanted.
        backwards = range(first_second, until)[::-1]
        entries = list(islice(read(backwards), count))
        if "--reverse" not in options:
            entries.reverse()
        return "".join(entries)

    def _entries(self, seconds: range, units: set[str], max_priority: int, is_journal: bool) -> Iterator[str]:
        """Yield the log lines of these units and seconds, as the journal or a container writes them."""
        for microseconds, unit, priority, text in self._journal.read(seconds, units, max_priority):
            second = microseconds // 10**6
            if is_journal:
                fields = {
                    "__CURSOR": str(second),
                    "__REALTIME_TIMESTAMP": str(microseconds),
                    "SYSLOG_IDENTIFIER": unit,
                    "PRIORITY": str(priority),
                    "MESSAGE": text,
                }
                yield json.dumps(fields) + "\n"
            else:
                stamp = datetime.fromtimestamp(microseconds / 1e6, UTC).isoformat()
                yield f"{stamp} {text}\n"
