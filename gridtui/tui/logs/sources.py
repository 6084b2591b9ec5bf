"""Convert between log queries and what the user types."""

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
    return " ".join([*query.units, *query.files, *(_CONTAINER + name for name in query.containers)]) or "journal"


def build_fields(query: LogQuery, nodes: str) -> list[FormField]:
    return [
        FormField("units", _join(query.units), "nginx php*  (no source: the whole journal)"),
        FormField("files", _join(query.files), "/var/log/nginx/*.log"),
        FormField("containers", _join(query.containers), "web db-*"),
        FormField("priority", query.priority or "all", choices=("all", *PRIORITIES[-2::-1])),
        FormField("since", "" if query.since is None else format_time(query.since)[:19], "2h, 14:30"),
        FormField("until", "" if query.until is None else format_time(query.until)[:19], "empty: follow"),
        FormField("lines", "" if query.lines is None else str(query.lines), "earlier lines per node"),
        FormField("nodes", nodes, "@web"),
    ]


def parse_fields(values: FormValues, now: float) -> LogQuery:
    """Raises UsageError."""
    lines = values["lines"]
    if lines and not (re.fullmatch("[0-9]{1,9}", lines) and int(lines) <= MAX_ROWS):
        raise UsageError(f"invalid number of lines `{lines}`", hint=f"try 0 to {MAX_ROWS}")
    return LogQuery(
        _split(values["units"]),
        _split(values["files"]),
        _split(values["containers"]),
        values["priority"].removeprefix("all"),
        amounts.parse_time(values["since"], now) if values["since"] else None,
        int(lines) if lines else None,
        until=amounts.parse_time(values["until"], now) if values["until"] else None,
    )


def _join(words: Sequence[str]) -> str:
    return " ".join(shlex.quote(word) if re.search(r"""[\s'"\\]""", word) else word for word in words)


def _split(text: str) -> list[str]:
    try:
        return shlex.split(text)
    except ValueError as error:
        raise UsageError(f"invalid source: {str(error).lower()}") from None
