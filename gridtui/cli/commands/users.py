"""`gridtui users`: the people on the nodes.

`fleet.fold` shortens a list of node names, as in `web[1-3]`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from .. import output, passwords
from ..base import CliContext, as_json, selection_options, subcommand
from ..operations import open_fleet, print_document, run_operation

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...ops.accounts import Account, NodeAccounts


@subcommand("users")
@selection_options
@passwords.sudo_options
@as_json
def command(context: CliContext, as_json: bool, **options: Any) -> int:
    """Show who can log in to which nodes, with which keys, who has sudo, and when they were last there. Needs root.

    The playbook `users` manages them.

    Exit status: 0 ok, 1 failed or incomplete on a node, 2 usage error, 3 nothing selected, 4 node unreachable.
    """
    from ...ops.accounts import ListAccounts, NodeAccounts, find_differing_uids, group_accounts

    fleet = open_fleet(context, options)
    ending = run_operation(fleet, ListAccounts(), options)
    reports = [NodeAccounts.from_outcome(outcome) for outcome in ending.outcomes.values()]
    groups = group_accounts(reports)  # each account, with the nodes on which it is the same

    if as_json:
        print_document([asdict(report) for report in reports])
    elif groups:
        _print_accounts(fleet, groups)
        _print_keys(fleet, groups)
    output.flush()

    users = find_differing_uids(account for account, _ in groups)
    if users:
        output.warning("the uid differs between nodes: " + ", ".join(users))
    _print_notes(fleet, reports)
    return ending.choose_status()


def _print_accounts(fleet: FleetCore, groups: Sequence[tuple[Account, list[str]]]) -> None:
    """Print the table of accounts, with `?` for what could not be read.

    Each of `groups` is an account, and the nodes on which it is the same.
    """
    rows = [
        (
            account.name,
            fleet.fold(nodes),
            str(account.uid),
            "?" if account.keys is None else str(len(account.keys)),
            account.sudo or "?",
            account.format_last_login(),
            account.expires or "-",
            account.format_login(),
        )
        for account, nodes in groups
    ]
    head = ("USER", "NODES", "UID", "KEYS", "SUDO", "LAST LOGIN", "EXPIRES", "SSH LOGIN")
    output.table(head, rows, right=(2, 3))


def _print_keys(fleet: FleetCore, groups: Sequence[tuple[Account, list[str]]]) -> None:
    """Print one row for each key of each user, with all nodes that accept it."""
    nodes_by_key: dict[tuple[str, str, str, str], list[str]] = {}
    for account, nodes in groups:
        for key in account.keys or ():
            nodes_by_key.setdefault((account.name, key.type, key.fingerprint, key.comment), []).extend(nodes)
    if not nodes_by_key:
        return

    rows = []
    for (user, key_type, fingerprint, comment), nodes in nodes_by_key.items():
        rows.append((user, fleet.fold(nodes), key_type, fingerprint, comment))
    output.data("")
    output.table(("USER", "NODES", "KEY", "FINGERPRINT", "COMMENT"), rows)


def _print_notes(fleet: FleetCore, reports: Sequence[NodeAccounts]) -> None:
    """Print each note once, as a warning, with all nodes that it is about."""
    nodes_by_note: dict[str, list[str]] = {}
    for report in reports:
        if report.note:
            nodes_by_note.setdefault(report.note, []).append(report.node)
    for note, nodes in nodes_by_note.items():
        output.warning(f"{fleet.fold(nodes)}: {note}")
