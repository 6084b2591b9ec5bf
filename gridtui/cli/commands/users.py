"""`gridtui users`: the people on the nodes."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from .. import output, passwords
from ..base import CliContext, as_json, selection_options, subcommand
from ..operations import open_fleet, print_document, run_operation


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
    groups = group_accounts(reports)
    if as_json:
        print_document([asdict(report) for report in reports])
    elif groups:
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
        output.table(("USER", "NODES", "UID", "KEYS", "SUDO", "LAST LOGIN", "EXPIRES", "SSH LOGIN"), rows, (2, 3))
        keys: dict[tuple[str, ...], list[str]] = {}
        for account, nodes in groups:
            for key in account.keys or ():
                keys.setdefault((account.name, key.type, key.fingerprint, key.comment), []).extend(nodes)
        if keys:
            output.data("")
            rows_of_keys = [(name, fleet.fold(nodes), *key) for (name, *key), nodes in keys.items()]
            output.table(("USER", "NODES", "KEY", "FINGERPRINT", "COMMENT"), rows_of_keys)
    output.flush()
    names = find_differing_uids(account for account, _ in groups)
    if names:
        output.warning(f"the uid differs between nodes: {', '.join(names)}")
    for note in dict.fromkeys(report.note for report in reports if report.note):
        output.warning(f"{fleet.fold(report.node for report in reports if report.note == note)}: {note}")
    return ending.choose_status()
