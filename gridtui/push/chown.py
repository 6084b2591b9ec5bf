"""Check `--chown` before a transfer.

rsync itself reports success for an unknown name, and for an owner that it may not set.
"""

from __future__ import annotations

import contextlib
import grp
import os
import pwd
from collections.abc import Collection
from typing import NamedTuple

from ..model import clean
from .model import Direction


class OwnerIds(NamedTuple):
    """What the receiving machine knows about the wanted owner, and about the user who writes the files."""

    uid: str
    """The number of the user in `--chown`. Empty if the name is unknown."""
    gid: str
    """The same for the group."""
    writer_uid: str
    """The user who writes the files."""
    writer_gids: Collection[str]
    """All groups of that user."""


def look_up_locally(chown: str) -> OwnerIds:
    """Look up `user:group` on this machine, which receives the files of a pull.

    Blocks, because the names may come from a directory service.
    """
    user, _, group = chown.partition(":")
    uid = ""
    gid = ""
    with contextlib.suppress(KeyError):
        uid = str(pwd.getpwnam(user).pw_uid)
    with contextlib.suppress(KeyError):
        gid = str(grp.getgrnam(group).gr_gid)
    own_gids = [str(own_gid) for own_gid in (os.getegid(), *os.getgroups())]
    return OwnerIds(uid, gid, writer_uid=str(os.geteuid()), writer_gids=own_gids)


def choose_ids(chown: str, ids: OwnerIds) -> tuple[str, str]:
    """Return the uid and gid that a `--chown` of the form `user:group` asks for.

    Each half may be a number, which is returned as it is, or a name, whose number is in `ids`. The result for a half is
    empty if that half is missing, or if its name is unknown.
    """
    user, _, group = chown.partition(":")
    is_user_a_name = user != "" and not user.isdecimal()
    is_group_a_name = group != "" and not group.isdecimal()
    uid = ids.uid if is_user_a_name else user
    gid = ids.gid if is_group_a_name else group
    return uid, gid


def explain_refusal(chown: str, ids: OwnerIds, direction: Direction) -> str:
    """Return why the files cannot get this owner and group, or ""."""
    is_push = direction is Direction.PUSH
    place = "the node" if is_push else "this machine"
    user, _, group = chown.partition(":")
    uid, gid = choose_ids(chown, ids)
    if user and not uid:
        return f"{place} has no user {clean(user)}; fix: correct --chown, or create the user"
    if group and not gid:
        return f"{place} has no group {clean(group)}; fix: correct --chown, or create the group"

    is_other_user = bool(user) and uid != ids.writer_uid
    is_other_group = bool(group) and gid not in ids.writer_gids
    is_written_by_root = ids.writer_uid == "0"
    if not is_written_by_root and (is_other_user or is_other_group):
        fix = "add --sudo" if is_push else "leave out --chown"
        return f"only root can give files to {clean(chown)} on {place}; fix: {fix}"
    return ""
