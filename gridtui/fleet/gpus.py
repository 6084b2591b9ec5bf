"""The GPU board: who uses which card, which one is free, and which one is broken.

A card is "held" by the processes on it, and by the jobs that have claimed (reserved) it. It is "idle" if it is held,
but has no load. The metric `share` is its load in percent.
"""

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
"""Stands for a user whose name we cannot see."""
HIDDEN_NOTE = "users are hidden on {}: /proc is mounted with hidepid, or the processes are outside this container"
_NO_PID = 0
"""The PID of a stand-in for a job that has claimed a card."""
_GIGABYTE = 2**30
_QUEUE_ID_LENGTH = 8
"""The key of a job's attempt begins with the id of its queue."""
_SCRIPT_SUFFIXES = (".py", ".sh", ".jl", ".R")


@dataclass(frozen=True, slots=True)
class Card:
    """One GPU of one node, as the board shows it."""

    node: str
    gpu: Gpu
    idle: float | None = None
    """Seconds for which every sample has shown the card held, but without load."""

    @property
    def label(self) -> str:
        """The card's name in the column GPU; `?` if the driver does not list the card."""
        return "?" if self.gpu.index < 0 else name_gpu(self.gpu.number)

    @property
    def state(self) -> CardState:
        """The word in the column STATE. An unused GPU that is built into the processor does not count as free."""
        gpu = self.gpu
        works_despite_warning = gpu.state is State.WARNING and gpu.processes  # a hot card still works
        if gpu.problem and not works_despite_warning:
            return "broken"
        if self.idle is not None:
            return "idle"
        if gpu.processes or gpu.claims or gpu.is_loaded:
            return "busy"
        if gpu.integrated:
            return "integrated"
        # In a container, used memory is the only sign of the host's processes. `unified` memory is the main memory.
        if is_filled(gpu.memory, gpu.memory_free, gpu.unified):
            return "busy"
        return "free"

    @property
    def holders(self) -> list[GpuProcess]:
        """The processes on the card, with secrets masked in their commands.

        A job that has claimed the card, but has no process on it, follows as a process with the PID 0. A detached
        shell has such a stand-in in any case, and it comes first.
        """
        processes = [replace(process, command=mask_secrets(process.command)) for process in self.gpu.processes]
        users = dict(self.gpu.claims)
        shells = [GpuProcess(_NO_PID, user=users[job], job=job, ends_in=seconds) for job, seconds in self.gpu.detached]
        shown_jobs = {holder.job for holder in shells + processes}
        claims = [GpuProcess(_NO_PID, user=user, job=job) for job, user in self.gpu.claims if job not in shown_jobs]
        return shells + processes + claims

    def format_state(self) -> str:
        return f"idle {duration(self.idle)}" if self.state == "idle" and self.idle else self.state

    def format_values(self) -> tuple[str, str, str]:
        """Return the texts for load, memory and temperature. A value that is unknown gives ""."""
        gpu = self.gpu
        load = "" if gpu.share is None else f"{gpu.share:.0f} %"
        memory = ""
        if gpu.memory and gpu.memory_used is not None:
            used = gpu.memory_used / _GIGABYTE
            total = gpu.memory / _GIGABYTE
            memory = f"{used:.1f}/{total:.3g} GB"
        temperature = "" if gpu.celsius is None else f"{gpu.celsius:.0f} °C"
        return load, memory, temperature

    def describe(self) -> str:
        """Return a note about the card: its problem, or that it is busy for no visible reason. Usually it is ""."""
        if self.gpu.problem:
            return self.gpu.problem
        if self.state == "busy" and not self.holders:
            return "no compute process is visible"
        return ""


@dataclass(slots=True)
class UserTotal:
    """What one user holds: how many cards, how many of those are idle, and how many bytes of their memory."""

    user: str
    cards: int = 0
    idle: int = 0
    memory: int = 0


@dataclass(frozen=True, slots=True)
class Board:
    """The GPUs of the selected nodes at one moment."""

    time: float
    cards: Sequence[Card]
    unreachable: Mapping[str, str] = field(default_factory=dict)
    """The reason by node. Whether these have GPUs is unknown."""

    @property
    def is_unused(self) -> bool:
        """Whether all cards were seen without work. A broken or unreachable one may still have processes."""
        return not self.unreachable and all(card.state in ("free", "integrated") for card in self.cards)

    def summarise(self) -> str:
        """Return `8 GPUs: 2 free, 5 busy, 1 idle`."""
        states: list[str] = [card.state for card in self.cards if card.state != "integrated"]
        # The number of free cards is shown even if it is 0.
        shown_states = ["free", *(state for state in ("busy", "idle", "broken") if state in states)]
        counts = [f"{states.count(state)} {state}" for state in shown_states]
        total = "1 GPU" if len(states) == 1 else f"{len(states)} GPUs"
        return f"{total}: " + ", ".join(counts)

    def total_users(self) -> list[UserTotal]:
        """Return each user's share, the largest first. A shared card counts for each of its users."""
        totals: dict[str, UserTotal] = {}
        for card in self.cards:
            claims = [GpuProcess(_NO_PID, user=user) for _job, user in card.gpu.claims]
            holders = [*card.gpu.processes, *claims]
            for user in {process.user for process in holders}:
                total = totals.setdefault(user, UserTotal(user or HIDDEN))
                total.cards += 1
                if card.state == "idle":
                    total.idle += 1
                total.memory += sum(process.memory or 0 for process in holders if process.user == user)
        return sorted(totals.values(), key=lambda total: (-total.cards, -total.memory, total.user))

    def list_hiding(self) -> list[str]:
        """Return the nodes on which we cannot see the user of some process."""
        hidden_cards = [card for card in self.cards if any(not process.user for process in card.gpu.processes)]
        nodes = [card.node for card in hidden_cards]
        return list(dict.fromkeys(nodes))  # without duplicates


def list_cards(node: str, parts: Mapping[str, Any], *histories: IdleCards) -> list[Card]:
    """Return a node's cards. `parts` are the details of its sample, among them its GPUs.

    A history says, for each idle card, when it was first and last seen idle. Each card gets the longest idle time in
    any of `histories`, or in the history `parts["idle"]`, which the samples of a running monitor have.
    """
    all_histories = [parts.get("idle", {}), *histories]
    cards = []
    for gpu in get_gpus(parts):
        idle_seconds = []
        for history in all_histories:
            if gpu.key in history:
                first_seen, last_seen, _holders = history[gpu.key]
                idle_seconds.append(last_seen - first_seen)
        cards.append(Card(node, gpu, max(idle_seconds, default=None)))
    return cards


async def read_board(
    access: NodeAccess, selector: NodeSelector, where: str, exclude: str, max_runtime: float | None = None
) -> Board:
    """Sample the nodes that `where` selects, except `exclude`, within `max_runtime` seconds, and return their board.

    Idle times continue from earlier boards, from `check` and from the background monitor.
    """
    from .check import read_history

    exams, history_of_checks = await asyncio.gather(
        selector.examine(where, exclude, max_runtime=max_runtime), read_history(access)
    )

    samples = {}
    unreachable = {}
    for name, exam in exams.items():
        if access.nodes[name].ping_only:  # nothing is known about the cards of a switch or printer
            continue
        if exam and exam.sample:
            samples[name] = exam.sample
        elif exam:
            unreachable[name] = exam.reach.error or "no sample"
        else:  # the exam is None if `max_runtime` has run out
            unreachable[name] = "not reached in time"

    now = time.time()
    cards = await asyncio.to_thread(_continue_history, samples, history_of_checks)
    return Board(now, cards, unreachable)


def _continue_history(samples: Mapping[str, Sample], history_of_checks: Mapping[str, Any]) -> list[Card]:
    """Return the cards of the samples with their idle times, and store those times for the next board.

    There are two earlier records of idle cards: that of the previous board, in gpus.json, and that of the checks.
    `restore_idle` reads such a record from JSON, and `track_idle` returns it brought up to date with a sample.
    """
    path = state_folder() / "gpus.json"
    try:
        old_idle_by_node = dict(files.read_json(path)["idle"])
    except StateError, OSError, LookupError, TypeError, ValueError:
        old_idle_by_node = {}

    idle_by_node = dict(old_idle_by_node)
    cards = []
    for name, sample in samples.items():
        gpus = get_gpus(sample.parts)
        board_record = restore_idle(idle_by_node.pop(name, None))  # put back below if a card is still idle
        check_record = restore_idle(history_of_checks.get(name, {}).get("idle"))
        idle_for_board = track_idle(board_record, gpus, sample.time)
        idle_for_checks = track_idle(check_record, gpus, sample.time)
        cards += list_cards(name, sample.parts, idle_for_board, idle_for_checks)

        # Both new records have the same cards. An entry is (first seen idle, ...), so `min` keeps the longer idle time.
        if idle_for_board:
            idle_by_node[name] = {key: min(idle_for_board[key], idle_for_checks[key]) for key in idle_for_board}

    if idle_by_node != old_idle_by_node:
        files.ensure_state_dir()
        files.write_json(path, {"schema": 1, "idle": idle_by_node})
    return cards


# ---- formats ----

HEAD = ("NODE", "GPU", "MODEL", "STATE", "LOAD", "MEMORY", "TEMP", "USER", "PID", "USES", "AGE", "JOB", "COMMAND")
NUMBER_COLUMNS = tuple(HEAD.index(title) for title in ("LOAD", "MEMORY", "TEMP", "PID", "USES", "AGE"))
_NO_HOLDER = ("",) * 6
"""Empty cells for the columns from USER to COMMAND."""
USERS_HEAD = ("USER", "GPUS", "IDLE", "MEMORY")


def format_job(key: str) -> str:
    """Return the id of a job, such as `12` or `12.3`, for the key of one of its attempts.

    A key begins with `QUEUE.NUMBER.INDEX`. The index is `-` if the job is not in an array.
    """
    number_and_index = key.split(".")[1:3]
    return ".".join(number_and_index).removesuffix(".-")


def format_holder(process: GpuProcess) -> tuple[str, ...]:
    """Return the cells from USER to COMMAND. A process without a PID stands for a job that has reserved the card."""
    memory = "" if process.memory is None else size(process.memory)
    age = "" if process.age is None else duration(process.age)
    command = process.command if process.pid else "reserved"
    if process.ends_in is not None:
        command = f"detached shell, ends in {duration(process.ends_in)}"
    return process.user or HIDDEN, str(process.pid or ""), memory, age, format_job(process.job), command


def format_rows(card: Card) -> list[tuple[str, ...]]:
    """Return one row per process. Each names its node and card, for grep."""
    model = card.gpu.name.removeprefix("NVIDIA ")
    card_cells: tuple[str, ...] = (model, card.format_state(), *card.format_values())
    holder_rows = [format_holder(process) for process in card.holders]
    note = card.describe()
    if note:
        holder_rows.append((*_NO_HOLDER[:-1], note))  # in the column COMMAND
    if not holder_rows:
        holder_rows.append(_NO_HOLDER)

    rows = []
    for holder_cells in holder_rows:
        rows.append((card.node, card.label, *card_cells, *holder_cells))
        card_cells = ("",) * len(card_cells)  # only the first row has them
    return rows


def format_users(board: Board) -> list[tuple[str, ...]]:
    return [(user.user, str(user.cards), str(user.idle), size(user.memory)) for user in board.total_users()]


def build_card_document(card: Card) -> dict[str, Any]:
    """Return a card's entry in `gpus --json`."""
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
        "processes": [_encode_holder(process) for process in card.holders],
    }


def _encode_holder(process: GpuProcess) -> dict[str, Any]:
    return {
        "pid": process.pid or None,
        "user": process.user or None,
        "command": process.command or None,
        "memory": process.memory,
        "age": process.age,
        "ends_in": process.ends_in,
        "job": format_job(process.job) or None,
        "queue": process.job[:_QUEUE_ID_LENGTH] or None,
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
    """Return the board as an HTML page without scripts.

    The page is meant to be published, so it omits the arguments of commands.
    """
    notes = []
    if board.unreachable:
        notes.append("not reached: " + ", ".join(board.unreachable))
    hiding_nodes = board.list_hiding()
    if hiding_nodes:
        notes.append(HIDDEN_NOTE.format(", ".join(hiding_nodes)))

    card_rows = []
    for card in cards:
        card_rows += [(card.state, cells) for cells in format_rows(drop_arguments(card))]
    user_rows = [("user", cells) for cells in format_users(board)]

    parts = [
        _format_element("h1", board.summarise()),
        _format_element("p", time.strftime("Measured at %Y-%m-%d %H:%M %Z", time.localtime(board.time))),
        *(_format_element("p", note) for note in notes),
        _format_table(HEAD, card_rows),
        _format_table(USERS_HEAD, user_rows),
    ]
    return _PAGE + "\n".join(parts) + "\n</body></html>\n"


def _format_element(tag: str, text: str) -> str:
    return f"<{tag}>{html.escape(text)}</{tag}>"


def _format_table(head: Iterable[str], rows: Iterable[tuple[str, Iterable[str]]]) -> str:
    """Return an HTML table. Each row is a pair of its CSS class and its cells."""
    head_html = "".join(_format_element("th", title) for title in head)
    lines = ["<table>", f"<tr>{head_html}</tr>"]
    for css_class, cells in rows:
        cells_html = "".join(_format_element("td", cell) for cell in cells)
        lines.append(f'<tr class="{css_class}">{cells_html}</tr>')
    lines.append("</table>")
    return "\n".join(lines)


def drop_arguments(card: Card) -> Card:
    """Shorten each command to its program, and its script if it runs one: `python train.py`."""

    def shorten(process: GpuProcess) -> GpuProcess:
        words = process.command.split()
        has_script = len(words) > 1 and words[1].endswith(_SCRIPT_SUFFIXES)
        paths = words[:2] if has_script else words[:1]
        file_names = [path.rpartition("/")[2] for path in paths]
        return replace(process, command=" ".join(file_names))

    processes = tuple(shorten(process) for process in card.gpu.processes)
    return replace(card, gpu=replace(card.gpu, processes=processes))
