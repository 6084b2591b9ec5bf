"""`gridtui logs`: the logs of many nodes as one stream."""

from __future__ import annotations

import json
import re
import select
import sys
import time
from collections.abc import Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import click

from ...errors import UsageError
from ...model import amounts, clean
from ...ops.logs.model import MAX_LINES, VOLATILE, LogLine, LogNotice, LogQuery, format_time
from .. import exits, output, passwords
from ..base import CliContext, as_json, run, selection_options, subcommand
from ..fixes import print_node_fixes
from ..targets import choose_nodes

if TYPE_CHECKING:
    from ...fleet.core import FleetCore

_NODE_COLOURS = (36, 32, 35, 33, 34, 96, 92, 95, 93, 94)
"""SGR codes. Red is for errors."""
_NOTICE_INTERVAL = 0.5
"""Seconds in which equal notices of many nodes are gathered into one line."""
_FIXES = {
    "needs group adm or systemd-journal": 'usermod -aG systemd-journal "$SUDO_USER"',
    VOLATILE: "mkdir -p /etc/systemd/journald.conf.d /var/log/journal"
    r' && printf "[Journal]\nStorage=persistent\n" >/etc/systemd/journald.conf.d/zz-persistent.conf'
    " && systemd-tmpfiles --create --prefix /var/log/journal"
    # While this flag exists, the lines so far stay in memory.
    " && rm -f /run/systemd/journal/flushed && systemctl restart systemd-journald && journalctl --flush",
}


@dataclass(frozen=True, slots=True)
class _LogPatterns:
    include: Sequence[re.Pattern[str]]
    exclude: Sequence[re.Pattern[str]]
    highlight: Sequence[re.Pattern[str]]

    def accepts(self, text: str) -> bool:
        included = not self.include or any(pattern.search(text) for pattern in self.include)
        return included and not any(pattern.search(text) for pattern in self.exclude)

    def mark(self, text: str) -> str:
        """Show matches in reverse video."""
        parts = []
        at = 0
        for start, end in sorted(
            m.span() for pattern in (*self.include, *self.highlight) for m in pattern.finditer(text)
        ):
            start = max(start, at)
            if end > start:
                parts.append(f"{text[at:start]}\x1b[7m{text[start:end]}\x1b[27m")
                at = end
        return "".join(parts) + text[at:]


@subcommand("logs")
@selection_options
@click.option("-u", "--unit", multiple=True, metavar="UNIT", help="Read the journal of this unit. Repeatable.")
@click.option("--file", multiple=True, metavar="PATH", help="Read this file on the nodes. Repeatable.")
@click.option("--container", multiple=True, metavar="NAME", help="Read this Docker or Podman container. Repeatable.")
@click.option("-p", "--priority", default="", metavar="LEVEL", help="Read only this journal priority or worse: `err`.")
@click.option("--since", metavar="TIME", help="Start at TIME: `2h` ago, `14:30`, `2026-11-22T14:30`.")
@click.option(
    "-b", "--boot", type=int, metavar="N", help="Read only this boot: `0` is the current one, `-1` the one before."
)
@click.option(
    "-n",
    "--lines",
    type=click.IntRange(0, MAX_LINES),
    metavar="N",
    help="Start with the last N lines of each source.  [default: 100, or all with --since]",
)
@click.option("-f", "--follow", is_flag=True, help="Keep printing new lines, and reconnect to lost nodes.")
@click.option("-g", "--grep", multiple=True, metavar="REGEX", help="Print only matching lines. Repeatable.")
@click.option("-e", "--exclude", "omit", multiple=True, metavar="REGEX", help="Omit matching lines. Repeatable.")
@click.option("-H", "--highlight", multiple=True, metavar="REGEX", help="Highlight matches. Repeatable.")
@passwords.sudo_options
@as_json
def command(
    context: CliContext,
    where: str,
    exclude: str,
    unit: Sequence[str],
    file: Sequence[str],
    container: Sequence[str],
    priority: str,
    since: str | None,
    boot: int | None,
    lines: int | None,
    follow: bool,
    grep: Sequence[str],
    omit: Sequence[str],
    highlight: Sequence[str],
    ask_become_pass: bool,
    become_password_fd: int | None,
    as_json: bool,
) -> int:
    """Print the logs of the selected nodes, merged by time. The default source is the whole journal.

    Units, files and containers may contain `*` and `?`; quote them. A REGEX without capitals ignores case, and applies after --lines. With
    --follow and --json, each line is one JSON object.

    Exit status: 0 ok, 1 a source failed on a node, 2 usage error, 3 nothing selected, 4 node unreachable, 130 interrupted.
    """
    start = None if since is None else amounts.parse_time(since, time.time())
    query = LogQuery(unit, file, container, priority, start, lines, follow, boot=boot)
    patterns = _LogPatterns(*([_compile(text) for text in texts] for texts in (grep, omit, highlight)))
    fleet = context.prompting_fleet()
    passwords.offer_prompt(fleet, ask_become_pass, become_password_fd)

    async def print_logs() -> int:
        names = await choose_nodes(fleet, where, exclude)
        return await _LogPrinter(context, fleet, names, query, patterns, as_json).run()

    return run(print_logs())


def _compile(text: str) -> re.Pattern[str]:
    try:
        return re.compile(text, 0 if any(map(str.isupper, re.sub(r"\\.", "", text))) else re.IGNORECASE)
    except (re.error, OverflowError, RecursionError) as error:
        hint = "put `\\` before special characters"
        raise UsageError(f"invalid regular expression `{clean(text, 60)}`: {error}", hint=hint) from None


def _is_pipe_closed() -> bool:
    """Whether `head` has exited. A quiet log has no write that would fail."""
    poll = select.poll()
    poll.register(sys.stdout, select.POLLERR)
    return any(events & (select.POLLERR | select.POLLHUP) for _, events in poll.poll(0))


class _LogPrinter:
    """Prints lines on standard output and notices on standard error."""

    def __init__(
        self,
        context: CliContext,
        fleet: FleetCore,
        names: list[str],
        query: LogQuery,
        patterns: _LogPatterns,
        as_json: bool,
    ) -> None:
        self._context = context
        self._fleet = fleet
        self._names = names
        self._query = query
        self._patterns = patterns
        self._json = as_json
        self._colours = {name: _NODE_COLOURS[at % len(_NODE_COLOURS)] for at, name in enumerate(names)}
        self._coloured = output.coloured()
        self._width = min(24, max(map(len, names)))
        self._states: dict[tuple[str, str], str] = {}
        self._unprinted: dict[tuple[bool, str], list[str]] = {}
        self._problems: list[dict[str, Any]] = []

    async def run(self) -> int:
        import asyncio

        reading = asyncio.create_task(self._read())
        try:
            while not reading.done():
                await asyncio.wait([reading], timeout=_NOTICE_INTERVAL)
                self._print_notices()
                if self._query.follow and _is_pipe_closed():
                    raise BrokenPipeError
            return reading.result()
        finally:
            reading.cancel()
            await asyncio.gather(reading, return_exceptions=True)

    async def _read(self) -> int:
        document = self._json and not self._query.follow
        collected: list[LogLine] = []
        read = shown = 0
        async with aclosing(
            self._fleet.queries.logs(self._query, names=self._names, on_notice=self._on_notice)
        ) as batches:
            async for batch in batches:
                lines = [line for line in batch if self._patterns.accepts(line.text)]
                read = read + len(batch)
                shown = shown + len(lines)
                if document:
                    collected += lines
                elif lines:
                    output.data("\n".join(map(self._format, lines)))
                    output.flush()
        states = set(self._states.values())
        if document:
            output.document({"schema": 1, "lines": [*map(_encode, collected)], "problems": self._problems})
        elif not shown and "ready" in states:
            output.note(f"no match in {read:,} lines; read more with --lines or --since" if read else "no log lines")
        return exits.choose_status(states, is_ok="failed" not in states)

    def _format(self, line: LogLine) -> str:
        if self._json:
            return json.dumps({"schema": 1, **_encode(line)})
        when = format_time(line.time)
        node = clean(line.node).ljust(self._width)
        if not self._coloured:
            return f"{when} {node} {line.source}: {line.text}"
        level = 0 if line.priority is None or line.priority > 4 else 33 if line.priority == 4 else 31
        parts = (2, when), (self._colours[line.node], node), (2, f"{line.source}:")
        return " ".join(
            f"\x1b[{code}m{text}\x1b[0m" for code, text in (*parts, (level, self._patterns.mark(line.text)))
        )

    def _on_notice(self, notice: LogNotice) -> None:
        key = (notice.node, notice.source)
        text = notice.text
        problem = notice.kind != "ready"
        if notice.kind != "info":
            before = self._states.get(key, "ready")
            self._states[key] = notice.kind
            if before == notice.kind == "unreachable":
                return
            if notice.kind == "unreachable":
                text = "unreachable: " + re.sub(r"^[^\s@]+@\S+: ", "", text)
            elif before != "ready":
                text = text or ("reconnected" if before == "unreachable" else f"reading {notice.source}")
        if text:
            self._unprinted.setdefault((problem, text), []).append(notice.node)
        if problem and not self._query.follow:
            self._problems.append({name: getattr(notice, name) for name in ("node", "source", "kind", "text")})

    def _print_notices(self) -> None:
        for (problem, text), names in self._unprinted.items():
            (output.warning if problem else output.note)(f"{clean(self._fleet.fold(set(names)), 1000)}: {text}")
        problems = ((name, text) for (_, text), names in self._unprinted.items() for name in names)
        print_node_fixes(self._context, _FIXES, problems, self._fleet.fold)
        self._unprinted.clear()


def _encode(line: LogLine) -> dict[str, Any]:
    return {"time": line.time, "node": line.node, "source": line.source, "priority": line.priority, "text": line.text}
