"""`gridtui gpus`: who uses which card."""

from __future__ import annotations

from dataclasses import asdict

import click

from .. import exits, output
from ..base import CliContext, format_options, run, selection_options, subcommand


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
        output.document(
            {
                "schema": 1,
                "time": board.time,
                "gpus": [*map(gpus.build_card_document, cards)],
                "users": [*map(asdict, board.total_users())],
                "users_hidden": board.list_hiding(),
                "unreachable": dict(board.unreachable),
            }
        )
    elif form == "html":
        output.raw(gpus.format_page(board, cards).encode(errors="replace"))
    elif cards:
        _print_table(gpus.HEAD, [row for card in cards for row in gpus.format_rows(card)], gpus.NUMBER_COLUMNS)
        if not free and (users := gpus.format_users(board)):
            output.data("")
            output.table(gpus.USERS_HEAD, users, (1, 2, 3))
        hiding = board.list_hiding()
        if hiding:
            output.note(gpus.HIDDEN_NOTE.format(fleet.fold(hiding)))
        output.note(board.summarise())
    else:
        output.note(board.summarise() if board.cards else "no GPU found on the selected nodes")
    for name, reason in board.unreachable.items():
        output.warning(f"{name}: {reason}")
    return exits.UNREACHABLE if board.unreachable else exits.OK if cards else exits.NOTHING


def _print_table(head: tuple[str, ...], rows: list[tuple[str, ...]], right: tuple[int, ...]) -> None:
    """Omit the empty columns, because the table is wide."""
    used = [at for at in range(len(head)) if any(row[at] for row in rows)]
    cells = [[row[at] for at in used] for row in rows]
    output.table([head[at] for at in used], cells, [place for place, at in enumerate(used) if at in right])
