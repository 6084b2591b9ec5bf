"""A node's GPUs in one line each, for its page and for its card on the fleet screen.

A line is a tuple of (text, role) pairs, and the theme turns a role into a colour.
"""

from __future__ import annotations

from collections.abc import Sequence

from ...fleet.gpus import HIDDEN, Card, list_cards
from ...model import Status
from ..fleet.columns import format_bar
from ..kit import text
from ..kit.text import Span, StyledText

LABEL_WIDTH = 6
"""The cells for a label such as `GPU 0`, with the blank after it."""
_MIN_WIDTH_FOR_DETAILS = 54
_STATE_ROLES = {"free": "ok", "broken": "critical"}


def list_gpus(status: Status) -> Sequence[Card]:
    return list_cards(status.node.name, status.sample.parts) if status.sample else ()


def format_share(percent: float | None, width: int, role: str = "") -> StyledText:
    """Return a percentage after a bar that suits a line of `width` cells."""
    bar_width = max(4, min(12, width // 7))
    return (*format_bar(percent, bar_width, role), (text.fit(text.percent(percent), 5, right=True) + " ", "text"))


def format_gpu(card: Card, width: int) -> StyledText:
    """Return a line such as `GPU 0 ━━━━╸─  92% 38.0G ann`. A wide one also has the card's size and heat."""
    gpu = card.gpu
    label = f"GPU {card.label} ".ljust(LABEL_WIDTH)
    spans = [(label, "dim"), *format_share(gpu.share, width)]
    spans.append((f"{text.amount(gpu.memory_used):>5} ", "dim"))
    if width >= _MIN_WIDTH_FOR_DETAILS:
        spans.append((f"of {text.amount(gpu.memory):<5} {text.degrees(gpu.celsius):>4} ", "dim"))
    return (*spans, _format_users([card]))


def summarise_gpus(cards: Sequence[Card]) -> StyledText:
    """Return one line for several GPUs, such as `GPUs  1 of 4 free, 1 broken  ann, bo`."""
    states = [card.state for card in cards]
    free_count = states.count("free")
    spans = [("GPUs".ljust(LABEL_WIDTH), "dim"), (f"{free_count} of {len(cards)} free", "ok" if free_count else "text")]
    if "broken" in states:
        spans.append((f", {states.count('broken')} broken", "critical"))
    used_cards = [card for card in cards if card.holders]
    if used_cards:
        spans += [("  ", "text"), _format_users(used_cards)]
    return tuple(spans)


def _format_users(cards: Sequence[Card]) -> Span:
    """Return who uses or has reserved these cards. If nobody is known to, return the state of the first."""
    users = [holder.user or HIDDEN for card in cards for holder in card.holders]
    if users:
        return text.plain(", ".join(dict.fromkeys(users))), "accent"
    state = cards[0].state
    return state, _STATE_ROLES.get(state, "dim")
