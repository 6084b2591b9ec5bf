"""`gridtui gpus`: who uses which card.

A card is one GPU. The board is the overview of all cards of the selected nodes. `form` is the value of --format.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from .. import exits, output
from ..base import CliContext, format_options, run, selection_options, subcommand

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...fleet.gpus import Board, Card


@subcommand("gpus")
@selection_options
@click.option("--free", is_flag=True, help="List only free cards.")
@format_options("text", "json", "html")
def command(context: CliContext, where: str, exclude: str, free: bool, form: str, as_json: bool) -> int:
    """Show each GPU with its load, memory and processes, and the total of each user.

    A card is free, busy, broken, or idle: held by a process or job, but without load.

    Exits with 0, 3 when no card is listed, 4 when a node could not be reached.
    """
    from ...fleet import gpus

    fleet = context.prompting_fleet()
    board = run(gpus.read_board(fleet.access, fleet.selector, where, exclude))
    cards = [card for card in board.cards if not free or card.state == "free"]

    if as_json or form == "json":
        _print_json(board, cards)
    elif form == "html":
        output.raw(gpus.format_page(board, cards).encode(errors="replace"))
    elif cards:
        _print_text(fleet, board, cards, with_users=not free)
    elif board.cards:  # --free has found none
        output.note(board.summarise())
    else:
        output.note("no GPU found on the selected nodes")

    for name, reason in board.unreachable.items():
        output.warning(f"{name}: {reason}")
    if board.unreachable:
        return exits.UNREACHABLE
    return exits.OK if cards else exits.NOTHING


def _print_json(board: Board, cards: Sequence[Card]) -> None:
    from ...fleet import gpus

    body = {
        "schema": 1,
        "time": board.time,
        "gpus": [gpus.build_card_document(card) for card in cards],
        "users": [asdict(total) for total in board.total_users()],
        "users_hidden": board.list_hiding(),
        "unreachable": dict(board.unreachable),
    }
    output.document(body)


def _print_text(fleet: FleetCore, board: Board, cards: Sequence[Card], *, with_users: bool) -> None:
    """Print the table of cards, the total of each user, and a summary. `board` has all cards of the selected nodes."""
    from ...fleet import gpus

    rows = []
    for card in cards:
        rows += gpus.format_rows(card)
    _print_table(gpus.HEAD, rows, right=gpus.NUMBER_COLUMNS)

    user_rows = gpus.format_users(board) if with_users else []
    if user_rows:
        output.data("")
        output.table(gpus.USERS_HEAD, user_rows, right=(1, 2, 3))

    nodes_that_hide_users = board.list_hiding()  # there, our login cannot see who owns some process
    if nodes_that_hide_users:
        output.note(gpus.HIDDEN_NOTE.format(fleet.fold(nodes_that_hide_users)))
    output.note(board.summarise())


def _print_table(head: tuple[str, ...], rows: list[tuple[str, ...]], right: tuple[int, ...]) -> None:
    """Print a table without the columns that are empty in all rows, to save width.

    `right` has the indexes in `head` of the columns that are right-aligned.
    """

    def has_content(column: int) -> bool:
        return any(row[column] for row in rows)

    kept = [column for column in range(len(head)) if has_content(column)]

    def narrow(row: tuple[str, ...]) -> list[str]:
        return [row[column] for column in kept]

    kept_right = [position for position, column in enumerate(kept) if column in right]
    output.table(narrow(head), [narrow(row) for row in rows], kept_right)
