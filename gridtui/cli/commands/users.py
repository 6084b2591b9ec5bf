"""`gridtui users`: the people on the nodes."""

from __future__ import annotations

import time
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from .. import exits, output, passwords
from ..base import CliContext, as_json, run, selection_options, subcommand
from ..targets import choose_nodes

if TYPE_CHECKING:
    from ...ops.accounts import NodeAccounts


@subcommand("users")
@selection_options
@passwords.sudo_options
@as_json
def command(context: CliContext, where: str, exclude: str, as_json: bool, **values: Any) -> int:
    """Show who can log in to which nodes, with which keys, who has sudo, and when they were last there. Needs root.

    The playbook `users` manages them.

    Exit status: 0 ok, 1 failed or incomplete on a node, 2 usage error, 3 nothing selected, 4 node unreachable.
    """
    import asyncio

    from ...ops.accounts import find_differing_uids, group_accounts, read_accounts

    fleet = context.prompting_fleet()
    passwords.offer_prompt(fleet, values["ask_become_pass"], values["become_password_fd"])

    async def read() -> list[NodeAccounts]:
        nodes = [fleet.nodes[name] for name in await choose_nodes(fleet, where, exclude)]
        async with fleet.access.run_scripts(nodes) as runner:
            return list(await asyncio.gather(*(read_accounts(node, runner) for node in nodes)))

    reports = run(read())
    groups = group_accounts(reports)
    if as_json:
        output.document({"schema": 1, "time": time.time(), "nodes": [*map(asdict, reports)]})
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
    if names := find_differing_uids(account for account, _ in groups):
        output.warning(f"the uid differs between nodes: {', '.join(names)}")
    for note in dict.fromkeys(report.note for report in reports if report.note):
        output.warning(f"{fleet.fold(report.node for report in reports if report.note == note)}: {note}")
    return exits.choose_status({report.status for report in reports})
