"""The content of a node's card: who uses the node, its fullest file systems, its GPUs and its top processes.

A line is a tuple of (text, role) pairs, and the theme turns a role into a colour.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from ...model import Status
from ..kit import text
from ..kit.states import display_state
from ..kit.text import Span, StyledText
from ..node.gpu_lines import LABEL_WIDTH, format_gpu, format_share, list_gpus, summarise_gpus
from ..node.panel_text import list_items
from ..node.resource_panels import find_problem_roles
from .reasons import list_causes, shorten_cause
from .usage import Usage, format_usage

if TYPE_CHECKING:
    from ...monitor.probes import Process

_MIN_HEIGHT_FOR_GAP = 5
"""From this height, a card ends with an empty line."""
_MAX_FILESYSTEMS = 3
_USUAL_PROCESSES = 2
"""Further file systems are shown only if there is room for this many processes."""
_MARGINS = 2
"""The cursor on the left, and a blank on the right."""


class CardData(NamedTuple):
    """All that a node's card shows."""

    status: Status
    usage: Usage
    processes: Sequence[Process]
    """The busiest first. Empty if they are not known."""
    is_selected: bool = False


def format_card(card: CardData, width: int, height: int) -> list[StyledText]:
    """Return a card as `height` lines of exactly `width` cells."""
    text_width = width - _MARGINS
    gap = 1 if height >= _MIN_HEIGHT_FOR_GAP else 0
    body_height = height - 1 - gap
    body = _format_body(card, text_width, body_height)

    cursor = ("▌" if card.is_selected else " ", "primary")
    title = (cursor, *_fit_line(_format_title(card, text_width), width - 1))
    empty_lines: list[StyledText] = [()] * (height - 1 - len(body))
    return [title, *(((" ", "text"), *_fit_line(line, text_width), (" ", "text")) for line in body + empty_lines)]


def _format_title(card: CardData, width: int) -> StyledText:
    """Return a line such as `● gpu01 ──────── used by ann`."""
    state = display_state(card.status)
    name = text.fit_name(card.status.node.name, width // 2).rstrip()
    left = ((f"{state.glyph} ", state.role), (f"{name} ", "title"))
    usage = format_usage(card.usage)
    right = ((" ", "text"), *usage) if usage else ()
    rule = "─" * (width - text.total_width((*left, *right)))
    return _fit_line((*left, (rule, "track"), *right), width)


def _format_body(card: CardData, width: int, height: int) -> list[StyledText]:
    """Return at most `height` lines. A node that does not answer has no current values, and gets the cause instead."""
    status = card.status
    state = display_state(status)
    if state.no_data or not status.reach.up:
        cause = shorten_cause("; ".join(list_causes(status, state))) or state.label
        return [((line, "dim"),) for line in text.wrap(text.plain(cause), width)[:height]]

    gpus = list_gpus(status)
    other_lines = 2  # one file system and one process
    if len(gpus) <= height - other_lines:
        gpu_lines = [format_gpu(gpu, width) for gpu in gpus]
    else:
        gpu_lines = [summarise_gpus(gpus)]

    room = height - len(gpu_lines)
    filesystem_count = max(1, min(_MAX_FILESYSTEMS, room - _USUAL_PROCESSES))
    filesystem_lines = _format_filesystems(status, width)[:filesystem_count]
    process_lines = _format_processes(card.processes)
    return [*filesystem_lines, *gpu_lines, *process_lines][:height]


def _format_filesystems(status: Status, width: int) -> list[StyledText]:
    """Return a line for each writable file system, the fullest first: `disk  ━━━╸─  68% /data  2.3T free`."""
    writable = [filesystem for filesystem in list_items(status, "filesystems") if not filesystem.read_only]
    problem_roles = find_problem_roles(status)
    lines: list[StyledText] = []
    for filesystem in sorted(writable, key=lambda filesystem: -filesystem.percent):
        share = format_share(filesystem.percent, width, problem_roles.get(filesystem.mount, ""))
        line = (_format_label("disk", lines), *share, (text.plain(filesystem.mount), "text"))
        free = (f"  {text.amount(filesystem.free)} free", "dim")
        has_room = text.total_width((*line, free)) <= width
        lines.append((*line, free) if has_room else line)
    return lines


def _format_processes(processes: Sequence[Process]) -> list[StyledText]:
    """Return a line for each process: `top    312%  1.7G python3  ann`. Command lines may hold secrets."""
    if not processes:
        return [(_format_label("top", ()), ("open the node to see", "faint"))]
    lines: list[StyledText] = []
    for process in processes:
        values = f"{text.percent(process.cpu):>5} {text.amount(process.memory):>5} "
        name = (text.plain(process.name), "text")
        lines.append((_format_label("top", lines), (values, "text"), name, ("  " + text.plain(process.user), "dim")))
    return lines


def _format_label(label: str, earlier_lines: Sequence[StyledText]) -> Span:
    """Return the label for a group of lines. Only the first of them shows it."""
    return ("" if earlier_lines else label).ljust(LABEL_WIDTH), "dim"


def _fit_line(line: StyledText, width: int) -> StyledText:
    """Pad or cut a line to exactly `width` cells."""
    spans: list[Span] = []
    space = width
    for content, role in line:
        if text.width(content) > space:
            return (*spans, (text.fit(content, space), role))
        spans.append((content, role))
        space -= text.width(content)
    return (*spans, (" " * space, "text"))
