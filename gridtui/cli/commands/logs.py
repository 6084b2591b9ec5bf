"""`gridtui logs`: the logs of many nodes as one stream.

A source is one thing that is read on a node: the journal, files or a container. A notice tells the new state of a
source (`ready`, `failed` or `unreachable`), or an event such as a rotation (`info`).

`fleet.fold` shortens a list of node names, as in `web[1-3]`.
"""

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

# Terminal styles, as SGR codes (ECMA-48).
_PLAIN = 0
_DIM = 2
_RED = 31
_YELLOW = 33
_NODE_COLOURS = (36, 32, 35, 33, 34, 96, 92, 95, 93, 94)
"""The colours that the nodes get in turn. Red is missing, because it marks errors."""
_REVERSE_ON = "\x1b[7m"
_REVERSE_OFF = "\x1b[27m"

_WARNING_PRIORITY = 4
"""The syslog priority of a warning. Lower numbers are more severe."""
_MAX_NODE_WIDTH = 24
_LOGIN_PREFIX = r"^[^\s@]+@\S+: "
"""Matches `ann@web1: ` at the start of an error. Without it, the errors of many nodes are equal."""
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
"""For the text of a notice, the command that fixes its cause. The user is told to run it as root on the nodes."""


@dataclass(frozen=True, slots=True)
class _LogPatterns:
    """The regular expressions of --grep, --exclude and --highlight."""

    include: Sequence[re.Pattern[str]]
    exclude: Sequence[re.Pattern[str]]
    highlight: Sequence[re.Pattern[str]]

    def accepts(self, text: str) -> bool:
        """Whether a line passes the filters."""
        included = not self.include or any(pattern.search(text) for pattern in self.include)
        return included and not any(pattern.search(text) for pattern in self.exclude)

    def mark(self, text: str) -> str:
        """Return a line with the matches of --grep and --highlight in reverse video."""
        spans = []
        for pattern in (*self.include, *self.highlight):
            spans += [match.span() for match in pattern.finditer(text)]

        parts = []
        done = 0  # the text before this position is in `parts`
        for start, end in sorted(spans):
            start = max(start, done)  # matches may overlap
            if end > start:
                parts.append(f"{text[done:start]}{_REVERSE_ON}{text[start:end]}{_REVERSE_OFF}")
                done = end
        return "".join(parts) + text[done:]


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

    Units, files and containers may contain `*` and `?`; quote them. A REGEX without capitals ignores case, and applies
    after --lines. With --follow and --json, each line is one JSON object.

    Exit status: 0 ok, 1 a source failed on a node, 2 usage error, 3 nothing selected, 4 node unreachable, 130
    interrupted.
    """
    start = None if since is None else amounts.parse_time(since, time.time())
    query = LogQuery(
        units=unit,
        files=file,
        containers=container,
        priority=priority,
        since=start,
        lines=lines,
        follow=follow,
        boot=boot,
    )
    # `omit` is --exclude, which drops lines. The parameter `exclude` is -x, which drops nodes.
    patterns = _LogPatterns(
        include=[_compile(text) for text in grep],
        exclude=[_compile(text) for text in omit],
        highlight=[_compile(text) for text in highlight],
    )
    fleet = context.prompting_fleet()
    passwords.offer_prompt(fleet, ask_become_pass, become_password_fd)

    async def print_logs() -> int:
        names = await choose_nodes(fleet, where, exclude)
        return await _LogPrinter(context, fleet, names, query, patterns, as_json).run()

    return run(print_logs())


def _compile(text: str) -> re.Pattern[str]:
    """Compile a user's regular expression. It ignores case unless it has capitals. Raises UsageError."""
    without_escapes = re.sub(r"\\.", "", text)  # the letter in `\S` is not meant as a capital
    has_capitals = any(character.isupper() for character in without_escapes)
    try:
        return re.compile(text, re.NOFLAG if has_capitals else re.IGNORECASE)
    except (re.error, OverflowError, RecursionError) as error:
        hint = "put `\\` before special characters"
        raise UsageError(f"invalid regular expression `{clean(text, limit=60)}`: {error}", hint=hint) from None


def _is_pipe_closed() -> bool:
    """Whether the reader of standard output, such as `head`, has exited.

    A write would show that too, but a quiet log has nothing to write.
    """
    poll = select.poll()
    poll.register(sys.stdout, select.POLLERR)
    current_events = poll.poll(0)  # does not wait
    return any(events & (select.POLLERR | select.POLLHUP) for _descriptor, events in current_events)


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
        self._as_json = as_json
        self._colours = {name: _NODE_COLOURS[index % len(_NODE_COLOURS)] for index, name in enumerate(names)}
        self._is_coloured = output.coloured()
        self._node_width = min(_MAX_NODE_WIDTH, max(len(name) for name in names))
        self._states: dict[tuple[str, str], str] = {}
        """The latest state of each source, by node and source."""
        self._unprinted: dict[tuple[bool, str], list[str]] = {}
        """The nodes of each notice that waits to be printed. The key is whether it is a problem, and its text."""
        self._problems: list[dict[str, Any]] = []
        """The problems for the JSON document."""

    async def run(self) -> int:
        """Print the logs until they end, and the notices at intervals. Return the exit status."""
        import asyncio

        reading = asyncio.create_task(self._print_lines())
        try:
            while not reading.done():
                await asyncio.wait([reading], timeout=_NOTICE_INTERVAL)
                self._print_notices()
                if self._query.follow and _is_pipe_closed():
                    raise BrokenPipeError  # the command then ends as if a write had failed
            return reading.result()
        finally:
            reading.cancel()
            await asyncio.gather(reading, return_exceptions=True)

    async def _print_lines(self) -> int:
        """Read the logs, print the lines that pass the filters, and return the exit status.

        Lines are printed as they arrive, except for --json without --follow, which prints one document at the end.
        """
        is_one_document = self._as_json and not self._query.follow
        collected: list[LogLine] = []
        read_count = 0
        shown_count = 0
        batches = self._fleet.queries.logs(self._query, names=self._names, on_notice=self._on_notice)
        async with aclosing(batches):
            async for batch in batches:
                lines = [line for line in batch if self._patterns.accepts(line.text)]
                read_count += len(batch)
                shown_count += len(lines)
                if is_one_document:
                    collected += lines
                elif lines:
                    output.data("\n".join(map(self._format_line, lines)))
                    output.flush()

        states = set(self._states.values())
        if is_one_document:
            entries = [_encode_line(line) for line in collected]
            output.document({"schema": 1, "lines": entries, "problems": self._problems})
        elif not shown_count and "ready" in states:  # if no source could be read, the warnings have said why
            if read_count:
                output.note(f"no match in {read_count:,} lines; read more with --lines or --since")
            else:
                output.note("no log lines")
        # If `states` has "unreachable", that decides the exit status, whatever `is_ok` says.
        return exits.choose_status(states, is_ok="failed" not in states)

    def _format_line(self, line: LogLine) -> str:
        """Return a line as JSON, as plain text or as coloured text."""
        if self._as_json:
            return json.dumps({"schema": 1, **_encode_line(line)})
        when = format_time(line.time)
        node = clean(line.node).ljust(self._node_width)
        if not self._is_coloured:
            return f"{when} {node} {line.source}: {line.text}"

        parts = (
            _paint(when, _DIM),
            _paint(node, self._colours[line.node]),
            _paint(f"{line.source}:", _DIM),
            _paint(self._patterns.mark(line.text), _choose_style(line.priority)),
        )
        return " ".join(parts)

    def _on_notice(self, notice: LogNotice) -> None:
        """Record a source's new state, and keep the notice for `_print_notices`.

        Every notice but `ready` counts as a problem. Without --follow, problems also go into the JSON document.
        """
        if notice.kind == "info":  # an event, which changes no state
            text = notice.text
        else:
            source = (notice.node, notice.source)
            state_before = self._states.get(source, "ready")  # a new source has had no problem so far
            self._states[source] = notice.kind
            if state_before == "unreachable" and notice.kind == "unreachable":
                return  # the user has been told already
            text = _describe_state_change(notice, state_before)

        is_problem = notice.kind != "ready"
        if text:
            self._unprinted.setdefault((is_problem, text), []).append(notice.node)
        if is_problem and not self._query.follow:
            problem = {"node": notice.node, "source": notice.source, "kind": notice.kind, "text": notice.text}
            self._problems.append(problem)

    def _print_notices(self) -> None:
        """Print each waiting notice once, with all its nodes. Then print the known fixes."""
        nodes_and_texts = []
        for (is_problem, text), names in self._unprinted.items():
            nodes = clean(self._fleet.fold(set(names)), limit=1000)
            if is_problem:
                output.warning(f"{nodes}: {text}")
            else:
                output.note(f"{nodes}: {text}")
            nodes_and_texts += [(name, text) for name in names]
        print_node_fixes(self._context, _FIXES, nodes_and_texts, self._fleet.fold)
        self._unprinted.clear()


def _describe_state_change(notice: LogNotice, state_before: str) -> str:
    """Return what to tell the user about a source's new state, or "" if there is nothing to tell."""
    if notice.kind == "unreachable":
        return "unreachable: " + re.sub(_LOGIN_PREFIX, "", notice.text)
    if notice.text:
        return notice.text

    # A notice without a text means that the source can be read.
    if state_before == "ready":  # nothing was wrong, so there is no recovery to announce
        return ""
    if state_before == "unreachable":
        return "reconnected"
    return f"reading {notice.source}"


def _choose_style(priority: int | None) -> int:
    """Return the terminal style for a line with this syslog priority."""
    if priority is None or priority > _WARNING_PRIORITY:
        return _PLAIN
    return _YELLOW if priority == _WARNING_PRIORITY else _RED


def _paint(text: str, style: int) -> str:
    """Surround a text with the escape sequences that switch a terminal style on and off."""
    return f"\x1b[{style}m{text}\x1b[0m"


def _encode_line(line: LogLine) -> dict[str, Any]:
    return {"time": line.time, "node": line.node, "source": line.source, "priority": line.priority, "text": line.text}
