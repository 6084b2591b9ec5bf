"""The wording that the warnings of a push and of a pull share. A warning is one sanitised line, or "" for none."""

from __future__ import annotations

from collections.abc import Sequence

from ...model import clean


def join_warnings(*warnings: str) -> str:
    """Join the warnings that are not empty into one line."""
    return "; ".join(warning for warning in warnings if warning)


def name_first(paths: Sequence[str]) -> str:
    """Return the first path and the number of the others, such as `/srv/a (and 2 more)`."""
    first, *others = paths
    return f"{clean(first)} (and {len(others)} more)" if others else clean(first)


def describe_links(paths: Sequence[str]) -> str:
    """Return a warning about these sources, which are links. Unlike rsync, cp and scp would copy their content."""
    if not paths:
        return ""
    return f"{name_first(paths)} is a link, and is copied as a link; for the content, name its target"
