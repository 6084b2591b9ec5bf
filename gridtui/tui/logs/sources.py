"""Convert between log queries and what the user types.

A source is a systemd unit, a file or a container. A query without a source reads the whole journal.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence

from ...errors import UsageError
from ...model import amounts
from ...ops.logs.model import PRIORITIES, LogQuery, format_time
from ..kit.forms import FormField, FormValues
from .buffer import MAX_ROWS

_CONTAINER = "container:"


def parse_sources(text: str) -> LogQuery:
    """Parse the arguments of `:logs`: `nginx /var/log/app.log container:web`. Raises UsageError."""
    words = _split(text)
    files = [word for word in words if "/" in word]
    containers = [word.removeprefix(_CONTAINER) for word in words if word.startswith(_CONTAINER)]
    units = [word for word in words if "/" not in word and not word.startswith(_CONTAINER)]
    options = [word for word in words if word.startswith("-")]
    if options:
        raise UsageError(f"invalid source `{options[0]}`", hint="try `nginx`, `/var/log/syslog` or `container:web`")
    return LogQuery(units, files, containers)


def describe_query(query: LogQuery) -> str:
    """The sources of a query, as the user would type them."""
    containers = [_CONTAINER + name for name in query.containers]
    return " ".join([*query.units, *query.files, *containers]) or "journal"


def build_fields(query: LogQuery, nodes: str) -> list[FormField]:
    """The fields of the form that changes the source, filled in from the current query and node set."""
    # A priority means "this severe or worse". The last one selects every line, so it is called "all".
    priorities = ("all", *reversed(PRIORITIES[:-1]))
    return [
        FormField("units", _join(query.units), hint="nginx php*  (no source: the whole journal)"),
        FormField("files", _join(query.files), hint="/var/log/nginx/*.log"),
        FormField("containers", _join(query.containers), hint="web db-*"),
        FormField("priority", query.priority or "all", choices=priorities),
        FormField("since", _format_limit(query.since), hint="2h, 14:30"),
        FormField("until", _format_limit(query.until), hint="empty: follow"),
        FormField("lines", "" if query.lines is None else str(query.lines), hint="earlier lines per node"),
        FormField("nodes", nodes, hint="@web"),
    ]


def _format_limit(when: float | None) -> str:
    """A time such as `2026-11-22 14:30:05`, or "" for None."""
    if when is None:
        return ""
    date_and_time, _, _milliseconds = format_time(when).partition(".")
    return date_and_time


def parse_fields(values: FormValues, now: float) -> LogQuery:
    """Build a query from the values of the form. Raises UsageError."""
    lines = values["lines"]
    is_valid_count = re.fullmatch("[0-9]{1,9}", lines) and int(lines) <= MAX_ROWS
    if lines and not is_valid_count:
        raise UsageError(f"invalid number of lines `{lines}`", hint=f"try 0 to {MAX_ROWS}")
    return LogQuery(
        units=_split(values["units"]),
        files=_split(values["files"]),
        containers=_split(values["containers"]),
        priority=values["priority"].removeprefix("all"),  # "all" becomes ""
        since=amounts.parse_time(values["since"], now) if values["since"] else None,
        lines=int(lines) if lines else None,
        until=amounts.parse_time(values["until"], now) if values["until"] else None,
    )


def _join(words: Sequence[str]) -> str:
    """Join words with spaces. Only words with spaces, quotes or backslashes are quoted, so `php*` stays as it is."""
    return " ".join(shlex.quote(word) if re.search(r"""[\s'"\\]""", word) else word for word in words)


def _split(text: str) -> list[str]:
    """Split text into words like a shell. Raises UsageError."""
    try:
        return shlex.split(text)
    except ValueError as error:
        raise UsageError(f"invalid source: {str(error).lower()}") from None
