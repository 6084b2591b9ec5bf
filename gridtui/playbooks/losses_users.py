"""Finds what an undo of the shipped playbook `users` would take away from a node.

The playbook keeps a "record" of what it has changed about each account (see gridtui_people.py in the role's library).
A "leaver" is a person whose account it has locked. `facts` is what losses.sh has reported, as text by section:

    people         the records, as JSON
    edited_rules   the paths of the playbook's sudo rules that someone has edited
    uids           `NAME:UID` for each local account
    busy_uids      the uids that have running processes
    locked         the names of the accounts that are locked like a leaver's
    revoked        the names of the leavers whose keys were removed from other accounts

Each check yields pairs: what is lost, and how to keep it (or "").
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from ..errors import UsageError

_KEEP = "change gridtui_users, and run it again"
"""The way to avoid most losses: change single accounts instead of undoing the playbook."""
_LEAVER_EXPIRY = 1
"""The expiry date, in days since 1970, with which the playbook locks an account."""

_Record = Mapping[str, Any]
"""What the playbook has changed about one account. Any of these keys may be missing:

    created        whether it has created the account
    uid            the account's uid, which tells whether the name still means the same account
    joined, left   the groups that it has made the account join and leave
    keys           the lines that it has added to authorized_keys
    expiry         the account's earlier expiry date
    new_password   a digest of the first password that it has set
"""


def check_users_undo(facts: Mapping[str, str], login: str) -> Iterator[tuple[str, str]]:
    """Yield all losses of the undo, which runs as the account `login`. Raises UsageError if it would refuse."""
    records = json.loads(facts["people"] or "{}").get("people", {})
    records.pop(login, None)  # the undo leaves this account as it is
    _refuse_edited_rules(facts["edited_rules"].splitlines(), records)

    uids = {name: int(uid) for name, uid in re.findall(r"^(.+):(\d+)$", facts["uids"], re.M)}
    existing = {name: record for name, record in records.items() if name in uids}
    removed = [name for name, record in existing.items() if _was_created(record, uids[name])]
    kept = {name: record for name, record in existing.items() if name not in removed}

    yield from _check_removed_accounts(removed, uids, facts["busy_uids"].split())
    yield from _check_leavers(kept, facts["locked"].split(), facts["revoked"].split())
    yield from _check_kept_accounts(kept)


def _refuse_edited_rules(paths: Sequence[str], records: Mapping[str, _Record]) -> None:
    """Raise UsageError if the undo would delete one of these edited sudo rules."""
    for path in paths:
        # The file of `ann.lee` is gridtui-user-ann+lee, because sudo ignores a file with a dot in its name.
        account = path.partition("gridtui-user-")[2].replace("+", ".")
        if account in records:
            raise UsageError(f"{path} has been edited; fix: move your own rules to another file, and delete this one")


def _was_created(record: _Record, uid: int) -> bool:
    """Whether the playbook has created this very account. With another uid, it is a newer account of the same name."""
    return bool(record.get("created")) and record.get("uid") in (None, uid)


def _check_removed_accounts(
    removed: Sequence[str], uids: Mapping[str, int], busy_uids: Sequence[str]
) -> Iterator[tuple[str, str]]:
    """Yield the loss of the accounts that the undo removes, and a warning for those that are in use."""
    if removed:
        names = ", ".join(removed)
        homes = "their homes stay, and pass to whoever gets the same uid"
        yield f"removes {names}; their cron jobs and services stop; {homes}", _KEEP

    busy = [name for name in removed if str(uids[name]) in busy_uids]
    if busy:
        names = ", ".join(busy)
        yield f"will fail for {names}, unless their programs end first; it goes on with the others", ""


def _check_leavers(
    kept: Mapping[str, _Record], locked: Sequence[str], revoked: Sequence[str]
) -> Iterator[tuple[str, str]]:
    """Yield the ways in which the undo lets leavers in again.

    `kept` has the records of the accounts that stay. `locked` and `revoked` are the names in those sections.
    """
    unlocked = [name for name in locked if name in kept and _was_locked_by_playbook(kept[name])]
    if unlocked:
        names = ", ".join(unlocked)
        yield f"unlocks {names}", _KEEP
    if revoked:
        names = ", ".join(revoked)
        yield f"restores the keys of {names} in the accounts that they opened", _KEEP


def _was_locked_by_playbook(record: _Record) -> bool:
    """Whether the playbook has locked an account that is locked now, so that the undo unlocks it.

    The undo restores the earlier expiry date. That unlocks the account, unless the earlier date had locked it too.
    """
    return "expiry" in record and record["expiry"] != _LEAVER_EXPIRY


def _check_kept_accounts(kept: Mapping[str, _Record]) -> Iterator[tuple[str, str]]:
    """Yield what the undo changes about the accounts that stay: their groups, passwords, keys and rights."""
    for name, record in kept.items():
        if record.get("left"):
            groups = ", ".join(record["left"])
            yield f"puts {name} back into the group {groups}", _KEEP
        if record.get("joined"):
            groups = ", ".join(record["joined"])
            yield f"takes {name} out of the group {groups}, which may end their login", _KEEP

    with_password = [name for name, record in kept.items() if "new_password" in record]
    if with_password:
        names = ", ".join(with_password)
        yield f"removes the first password of {names}, unless they have changed it", _KEEP

    with_keys = [name for name, record in kept.items() if record.get("keys")]
    if with_keys:
        names = ", ".join(with_keys)
        yield f"removes the keys that it has added for {names}, which locks out anyone who has no other way in", _KEEP

    if kept:
        names = ", ".join(kept)
        yield f"restores the earlier rights of {names}, and any keys that it has revoked", _KEEP
