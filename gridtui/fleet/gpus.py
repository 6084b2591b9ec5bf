"""The GPU board: who uses which card, which one is free, and which one is broken."""

from __future__ import annotations

import asyncio
import html
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Literal

from .._base.store import files
from ..errors import StateError
from ..model import Sample, State, duration, name_gpu, size
from ..monitor.gpus import IdleCards, get_gpus, restore_idle, track_idle
from ..monitor.probes.gpus import Gpu, GpuProcess, is_filled
from ..ops.audit.masking import mask_secrets
from ..settings import state_folder

if TYPE_CHECKING:
    from ..nodes.access import NodeAccess
    from ..nodes.selector import NodeSelector

CardState = Literal["free", "busy", "idle", "broken", "integrated"]
HIDDEN = "(hidden)"
HIDDEN_NOTE = "users are hidden on {}: /proc is mounted with hidepid, or the processes are outside this container"


@dataclass(frozen=True, slots=True)
class Card:
    """One row of the board."""

    node: str
    gpu: Gpu
    idle: float | None = None
    """Seconds for which every sample has shown the card held, but without load."""

    @property
    def label(self) -> str:
        return "?" if self.gpu.index < 0 else name_gpu(self.gpu.number)

    @property
    def state(self) -> CardState:
        gpu = self.gpu
        if gpu.problem and not (gpu.state is State.WARNING and gpu.processes):  # a hot card still works
            return "broken"
        if self.idle is not None:
            return "idle"
        if gpu.processes or gpu.claims or gpu.is_loaded:
            return "busy"
        return (
            "integrated"
            if gpu.integrated
            else "busy"
            if is_filled(gpu.memory, gpu.memory_free, gpu.unified)
            else "free"
        )

    @property
    def holders(self) -> list[GpuProcess]:
        """The processes, without secrets, and with PID 0 the jobs that have no process on the card."""
        running = {process.job for process in self.gpu.processes}
        processes = [replace(process, command=mask_secrets(process.command)) for process in self.gpu.processes]
        return processes + [GpuProcess(0, user=user, job=job) for job, user in self.gpu.claims if job not in running]

    def format_state(self) -> str:
        return f"idle {duration(self.idle)}" if self.state == "idle" and self.idle else self.state

    def format_values(self) -> tuple[str, str, str]:
        """Return load, memory and temperature."""
        gpu = self.gpu
        return (
            "" if gpu.share is None else f"{gpu.share:.0f} %",
            f"{(gpu.memory_used or 0) / 2**30:.1f}/{gpu.memory / 2**30:.3g} GB"
            if gpu.memory and gpu.memory_used is not None
            else "",
            "" if gpu.celsius is None else f"{gpu.celsius:.0f} °C",
        )

    def describe(self) -> str:
        """Return what the processes do not explain."""
        return self.gpu.problem or (
            "no compute process is visible" if self.state == "busy" and not self.holders else ""
        )


@dataclass(slots=True)
class UserTotal:
    user: str
    cards: int = 0
    idle: int = 0
    memory: int = 0


@dataclass(frozen=True, slots=True)
class Board:
    time: float
    cards: Sequence[Card]
    unreachable: Mapping[str, str] = field(default_factory=dict)
    """The reason by node. Whether these have GPUs is unknown."""

    def summarise(self) -> str:
        """Return `8 GPUs: 2 free, 5 busy, 1 idle`."""
        states = [card.state for card in self.cards if card.state != "integrated"]
        counts = [
            f"{states.count(word)} {word}" for word in ("free", "busy", "idle", "broken") if word in (*states, "free")
        ]
        return f"{len(states)} GPU{'s' * (len(states) != 1)}: {', '.join(counts)}"

    def total_users(self) -> list[UserTotal]:
        """Return each user's share, the largest first. A shared card counts for each of its users."""
        totals: dict[str, UserTotal] = {}
        for card in self.cards:
            holders = [*card.gpu.processes, *(GpuProcess(0, user=user) for _, user in card.gpu.claims)]
            for user in {process.user for process in holders}:
                total = totals.setdefault(user, UserTotal(user or HIDDEN))
                total.cards += 1
                total.idle += card.state == "idle"
                total.memory += sum(process.memory or 0 for process in holders if process.user == user)
        return sorted(totals.values(), key=lambda total: (-total.cards, -total.memory, total.user))

    def list_hiding(self) -> list[str]:
        """Return the nodes that do not say whose a process is."""
        return list(
            dict.fromkeys(card.node for card in self.cards for process in card.gpu.processes if not process.user)
        )


def list_cards(node: str, parts: Mapping[str, Any], *histories: IdleCards) -> list[Card]:
    """Return a sample's cards. A monitor's sample includes its history."""
    cards = []
    for gpu in get_gpus(parts):
        spans = [idle[gpu.key] for idle in (parts.get("idle", {}), *histories) if gpu.key in idle]
        cards.append(Card(node, gpu, max((last - since for since, last, _ in spans), default=None)))
    return cards


async def read_board(
    access: NodeAccess, selector: NodeSelector, where: str, exclude: str, max_runtime: float | None = None
) -> Board:
    """Sample the selected nodes. Idle times continue from earlier boards, from `check` and from the background monitor."""
    from .check import read_history

    exams, checked = await asyncio.gather(
        selector.examine(where, exclude, max_runtime=max_runtime), read_history(access)
    )
    samples = {name: exam.sample for name, exam in exams.items() if exam and exam.sample}
    unreachable = {
        name: (exam.reach.error or "no sample") if exam else "not reached in time"
        for name, exam in exams.items()
        if name not in samples and not access.nodes[name].ping_only
    }
    return Board(time.time(), await asyncio.to_thread(_continue_history, samples, checked), unreachable)


def _continue_history(samples: Mapping[str, Sample], checked: Mapping[str, Any]) -> list[Card]:
    path = state_folder() / "gpus.json"
    cards = []
    try:
        stored = dict(files.read_json(path)["idle"])
    except (StateError, OSError, LookupError, TypeError, ValueError):
        stored = {}
    before = dict(stored)
    for name, sample in samples.items():
        earlier = stored.pop(name, None), checked.get(name, {}).get("idle")
        histories = [track_idle(restore_idle(data), get_gpus(sample.parts), sample.time) for data in earlier]
        cards += list_cards(name, sample.parts, *histories)
        if histories[0]:
            stored[name] = {key: min(idle[key] for idle in histories) for key in histories[0]}
    if stored != before:
        files.ensure_state_dir()
        files.write_json(path, {"schema": 1, "idle": stored})
    return cards


# ---- formats ----

HEAD = ("NODE", "GPU", "MODEL", "STATE", "LOAD", "MEMORY", "TEMP", "USER", "PID", "USES", "AGE", "JOB", "COMMAND")
NUMBER_COLUMNS = (4, 5, 6, 8, 9, 10)
USERS_HEAD = ("USER", "GPUS", "IDLE", "MEMORY")


def format_job(key: str) -> str:
    """Return `12` or `12.3` for an attempt's key."""
    return ".".join(key.split(".")[1:3]).removesuffix(".-")


def format_holder(process: GpuProcess) -> tuple[str, ...]:
    """Return the cells from USER to COMMAND."""
    memory = "" if process.memory is None else size(process.memory)
    age = "" if process.age is None else duration(process.age)
    return (
        process.user or HIDDEN,
        str(process.pid or ""),
        memory,
        age,
        format_job(process.job),
        process.command if process.pid else "reserved",
    )


def format_rows(card: Card) -> list[tuple[str, ...]]:
    """Return one row per process. Each names its node and card, for grep."""
    own = (card.gpu.name.removeprefix("NVIDIA "), card.format_state(), *card.format_values())
    rest = [*map(format_holder, card.holders), *([("",) * 5 + (note,)] if (note := card.describe()) else [])]
    return [
        (card.node, card.label, *(("",) * len(own) if at else own), *cells)
        for at, cells in enumerate(rest or [("",) * 6])
    ]


def format_users(board: Board) -> list[tuple[str, ...]]:
    return [(user.user, str(user.cards), str(user.idle), size(user.memory)) for user in board.total_users()]


def build_card_document(card: Card) -> dict[str, Any]:
    gpu = card.gpu
    return {
        "node": card.node,
        "gpu": card.label,
        "model": gpu.name,
        "uuid": gpu.uuid or None,
        "bus": gpu.bus or None,
        "state": card.state,
        "idle": card.idle,
        "problem": gpu.problem or None,
        "load": gpu.share,
        "memory_total": gpu.memory,
        "memory_used": gpu.memory_used,
        "celsius": gpu.celsius,
        "watts": gpu.watts,
        "processes": [
            {
                "pid": process.pid or None,
                "user": process.user or None,
                "command": process.command or None,
                "memory": process.memory,
                "age": process.age,
                "job": format_job(process.job) or None,
                "queue": process.job[:8] or None,
            }
            for process in card.holders
        ],
    }


_PAGE = """<!DOCTYPE html>
<html lang="en"><head><meta charset="utf-8"><meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<meta http-equiv="refresh" content="60"><title>GPUs</title><style>
:root { color-scheme: light dark; font: 15px system-ui, sans-serif; }
table { border-collapse: collapse; margin: 1em 0 2em; }
th, td { padding: .25em .6em; text-align: left; white-space: nowrap; border-bottom: 1px solid #8884; }
td:last-child { white-space: normal; }
.free { background: #2a23; } .idle { background: #fa03; } .broken { background: #e223; }
</style></head><body>
"""


def format_page(board: Board, cards: Iterable[Card]) -> str:
    """Return a page without scripts. It is meant to be published, so it omits the arguments of commands."""

    def element(tag: str, text: str) -> str:
        return f"<{tag}>{html.escape(text)}</{tag}>"

    def table(head: Iterable[str], rows: Iterable[tuple[str, Iterable[str]]]) -> str:
        body = [f'<tr class="{kind}">{"".join(element("td", cell) for cell in cells)}</tr>' for kind, cells in rows]
        return "\n".join(["<table>", f"<tr>{''.join(element('th', cell) for cell in head)}</tr>", *body, "</table>"])

    notes = [f"not reached: {', '.join(board.unreachable)}"] * bool(board.unreachable)
    notes += [HIDDEN_NOTE.format(", ".join(nodes))] if (nodes := board.list_hiding()) else []
    parts = [
        element("h1", board.summarise()),
        element("p", time.strftime("Measured at %Y-%m-%d %H:%M %Z", time.localtime(board.time))),
        *(element("p", note) for note in notes),
        table(HEAD, [(card.state, row) for card in cards for row in format_rows(drop_arguments(card))]),
        table(USERS_HEAD, [("user", row) for row in format_users(board)]),
    ]
    return _PAGE + "\n".join(parts) + "\n</body></html>\n"


def drop_arguments(card: Card) -> Card:
    """Shorten each command to its program, and its script if it runs one: `python train.py`."""

    def shorten(process: GpuProcess) -> GpuProcess:
        words = process.command.split()
        scripts = [word for word in words[1:2] if word.endswith((".py", ".sh", ".jl", ".R"))]
        return replace(process, command=" ".join(word.rpartition("/")[2] for word in words[:1] + scripts))

    return replace(card, gpu=replace(card.gpu, processes=tuple(map(shorten, card.gpu.processes))))
