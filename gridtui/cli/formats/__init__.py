"""Output formats of `check`. Each module renders a `CheckReport` as a string, without I/O."""

from __future__ import annotations

from ...monitor.health import CheckReport
from . import document, nagios, prometheus, text

FORMATS = ("text", "json", "nagios", "prometheus")


def render(
    name: str,
    report: CheckReport,
    *,
    fold: text.Fold = text.join_names,
    paint: text.Paint = text.no_colour,
    quiet: bool = False,
    changed: bool = False,
    accept: str = "",
) -> str:
    """Render the report in the format `name`. The result ends with a newline or is empty.

    `fold` joins node names, as in `web[1-3]`. `accept` is the command to suggest for accepting all unknown host keys.
    The others apply only to `text`: `paint` colours a word, `quiet` prints nothing if all is well, and `changed` lists
    only what has changed since the previous run.
    """
    match name:
        case "text":
            return text.render(report, fold=fold, paint=paint, quiet=quiet, changed=changed, accept=accept)
        case "json":
            return document.render(report)
        case "nagios":
            return nagios.render(report, fold=fold, accept=accept)
        case "prometheus":
            return prometheus.render(report)
    raise ValueError(f"unknown format {name!r}")
