"""Look at a node before a transfer, for every transport: what keeps its owner and mode, and whether to refuse."""

from __future__ import annotations

import asyncio
import contextlib
import grp
import os
import posixpath
import pwd
import re
import shlex
import stat
import tempfile
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import NamedTuple, TypeVar

from ..errors import Cause, GridtuiError, InputError
from ..inventory.become import RunCommand, build_password_input, build_root_shell
from ..model import clean
from ..ssh import portable, quote
from . import chown, conflicts, guard
from .command import pull_directory
from .conflicts import Conflict, SentFile
from .existing import (
    COMPARED_BYTES,
    Destination,
    ExistingFile,
    Inheritance,
    find_heirs,
    parse_attributes,
    parse_existing,
)
from .guard import is_within
from .lockout import Account, NodeLogins, PushedFile, is_sshd_config
from .model import WILDCARD, TransferOptions, TransferPlan, escape_wildcards, means_contents, remote_path
from .sources import PushSources, SourceEntry

MAX_OUTPUT = 64 << 20
_MARK = "gridtui-precheck"
_MAX_TEXT = 4 << 20
"""Bytes of a file that are compared, as in precheck.sh."""
_LOGIN = f'printf "%s\\0" {_MARK} "$(id -un)" "$(id -u)" "$HOME" "$(id -g)" "$(id -Gn)" "${{SSH_CONNECTION##* }}"; '
# sudoers may allow only rsync. Unlike a refused command, `sudo -l` alarms no administrator.
_COMMAND = _LOGIN + '{ [ "$1" ] && sudo -n -l /bin/sh >/dev/null && sudo -n /bin/sh -s || /bin/sh -s; } 2>/dev/null'
_WITH_PASSWORD = _LOGIN + f"{{ {build_root_shell('')} || {build_root_shell('', '')}; }} 2>/dev/null"
_FIELDS = {"look": 3, "find_foreign_link": 3, "find_foreign_source": 3, "find_ids": 3}
_NAMES_PER_CALL = 200
"""Few enough for the command line of stat(1)."""
_CALLS_PER_COMMAND = 200
"""Few enough for MAX_OUTPUT and the time limit."""
_CHMOD = re.compile(r"([DF]?)(?:([0-7]{3,4})|([ugoa]*)([-+=])([rwxXst]*))")
_KEPT_ATTRIBUTES = r"^(user|trusted)\.|^system\.posix_acl_access"
"""Not those that a file system or SELinux gives to every file."""
_DEFAULT_ACL = r"^system\.posix_acl_default"
_LISTED_TYPES = {"d": stat.S_IFDIR, "l": stat.S_IFLNK, "f": stat.S_IFREG}
_Item = TypeVar("_Item")


class RefusedError(GridtuiError):
    """The transfer must not start on this node. The message is one sanitised line."""


class _Place(NamedTuple):
    """An answer of `look` in precheck.sh."""

    kind: str
    real: str
    link: str


_HIDDEN = _Place("?", "", "")


class _Login(NamedTuple):
    """The account on the node. Without an answer, as from an account for SFTP only, the paths alone decide."""

    name: str = ""
    uid: str = ""
    home: str = "/home/~"
    gid: str = ""
    groups: str = ""
    port: str = ""


async def inspect_destination(
    sources: PushSources,
    run: RunCommand,
    *,
    password: str | None = None,
    on_no_aes: Callable[[], None] = lambda: None,
) -> Destination:
    """Return what the push must respect on this node.

    `on_no_aes` is called if the node lacks AES instructions. Raises RefusedError, and what `run` raises.
    """
    try:
        await _refuse_same_names(sources)
        return await _Precheck(sources, _NodeScript(sources.plan, run, password)).finish(on_no_aes)
    except InputError as error:
        raise RefusedError(str(error), cause=error.cause) from None


async def _refuse_same_names(sources: PushSources) -> None:
    if len(sources.roots) == 1:
        return
    local = await sources.stat_all()
    files = (SentFile(entry.path, entry.name, info.st_mode) for entry, info in local.items() if entry.name)
    conflict = await asyncio.to_thread(next, conflicts.find_same_names(files), None)
    if conflict:
        raise RefusedError(f"nothing was copied, because {conflict.reason}")


async def find_unwritable(
    plan: TransferPlan, run: RunCommand, directory: str, names: Sequence[str]
) -> dict[str, ExistingFile]:
    """Return those of the names in a directory on the node that exist, and that the login may not write to.

    Raises RefusedError, and what `run` raises.
    """
    script = _NodeScript(plan, run, None)
    paths = [f"./{name}" for name in names]
    calls = [("describe_unwritable", directory, *some) for some in _split(paths, _NAMES_PER_CALL)]
    return dict(parse_existing(await script.ask_many(calls)))


async def check_pull(
    plan: TransferPlan, node: str, run: RunCommand, password: str | None = None, *, has_patterns: bool = True
) -> str:
    """Return a warning about the sources, or "". Without `has_patterns`, the transport takes the sources as names.

    Raises RefusedError if a file would be lost, or root would read through another user's link. Also raises what `run` raises.
    """
    if plan.options.chown:
        _check_owner(plan, await asyncio.to_thread(chown.look_up_locally, plan.options.chown))
    script = _NodeScript(plan, run, password)
    patterns = [remote_path(source) for source in plan.sources]
    calls = [(function, pattern) for function in ("find_foreign_source", "expand_source") for pattern in patterns]
    answers = await script.ask(calls)
    for answer in answers[: len(patterns)]:
        script.refuse_foreign_link(*answer)
    roots = [
        SentFile(path, "" if means_contents(path) else posixpath.basename(path), mode)
        for [text] in answers[len(patterns) :]
        for path, mode in _parse_listing(text)
    ]
    if has_patterns:
        await _refuse_ambiguous_sources(script, patterns, roots)
    directory = pull_directory(plan, node)
    trees = await asyncio.to_thread(_choose_trees, roots, directory, plan.options)
    listings = await script.ask([("list_tree", tree.path) for tree in trees]) if trees else []

    def find_conflicts() -> list[Conflict]:
        files = [root for root in roots if root.name]
        for tree, [text] in zip(trees, listings, strict=True):
            files += _parse_tree(tree, text)
        found = list(conflicts.find_same_names(files))
        if not plan.options.delete:
            found += conflicts.find_other_types(files, directory)
        return found

    found = await asyncio.to_thread(find_conflicts)
    if found and plan.options.filters:
        found = await _drop_excluded(found, plan.options)
    if found:
        raise RefusedError(f"nothing was copied, because {found[0].reason}")
    links = [root.path for root in roots if stat.S_ISLNK(root.mode)]
    return "; ".join(filter(None, (_describe_links(links), _describe_virtual(patterns))))


def _describe_virtual(paths: Sequence[str]) -> str:
    """Warn of the kernel's files, whose sizes are false."""
    virtual = [path for path in paths if is_within(path, "/proc") or is_within(path, "/sys")]
    return f"{_name_first(virtual)} may arrive empty; fix: read it with gridtui exec cat" if virtual else ""


async def _refuse_ambiguous_sources(script: _NodeScript, patterns: Sequence[str], matches: Sequence[SentFile]) -> None:
    """Refuse a source such as `run[1]` that exists under this very name, while rsync would fetch other paths in its place."""
    matched = {posixpath.normpath(match.path) for match in matches}
    doubtful = [path for path in patterns if WILDCARD.search(path) and posixpath.normpath(path) not in matched]
    answers = await script.ask([("look", path) for path in doubtful]) if doubtful else []
    for path, answer in zip(doubtful, answers, strict=True):
        if _Place(*answer).kind in "dlf":
            raise RefusedError(
                f"nothing was copied, because {clean(path)} exists, but is also a pattern for other paths; "
                f"fix: write {clean(shlex.quote(escape_wildcards(path)))}"
            )


def _check_owner(plan: TransferPlan, ids: chown.OwnerIds) -> None:
    reason = chown.explain_refusal(plan.options.chown, ids, plan.direction)
    if reason:
        raise RefusedError(f"nothing was copied, because {reason}")


def _describe_links(paths: Sequence[str]) -> str:
    """Warn of sources that are links. Unlike rsync, cp and scp would copy their content."""
    if not paths:
        return ""
    return f"{_name_first(paths)} is a link, and is copied as a link; for the content, name its target"


def _name_first(paths: Sequence[str]) -> str:
    first = clean(paths[0])
    return f"{first} (and {len(paths) - 1} more)" if len(paths) > 1 else first


def _choose_trees(roots: Sequence[SentFile], directory: str, options: TransferOptions) -> list[SentFile]:
    """Return the node's directories whose contents can meet those of another source, or local files."""
    counts = Counter(root.name for root in roots)

    def can_conflict(root: SentFile) -> bool:
        if counts[root.name] > 1 or ("" in counts and len(roots) > 1):
            return True
        try:
            return not options.delete and bool(os.listdir(os.path.join(directory, root.name)))
        except OSError:
            return False

    return [root for root in roots if stat.S_ISDIR(root.mode) and can_conflict(root)]


def _parse_listing(text: str) -> Iterator[tuple[str, int]]:
    """Yield the paths and types in an answer of `expand_source` or `list_tree` in precheck.sh."""
    for record in text.split("//\n"):
        if record[:1] in _LISTED_TYPES:
            yield record[1:], _LISTED_TYPES[record[0]]


def _parse_tree(tree: SentFile, text: str) -> Iterator[SentFile]:
    """Yield the files in an answer of `list_tree`, except for names that would lead out of the directory."""
    for path, mode in _parse_listing(text):
        name = path.removeprefix("./")
        if {"", ".", ".."}.isdisjoint(name.split("/")):
            yield SentFile(posixpath.join(tree.path, name), posixpath.join(tree.name, name), mode)


async def _drop_excluded(found: Sequence[Conflict], options: TransferOptions) -> list[Conflict]:
    """Return the conflicts whose files pass the filters. The local rsync decides, on empty files with the same names."""

    def create_files(top: str) -> None:
        for file, _ in found:
            path = Path(top, file.name)
            with contextlib.suppress(FileExistsError, NotADirectoryError):  # another conflict has this name
                path.parent.mkdir(parents=True, exist_ok=True)
                if stat.S_ISDIR(file.mode):
                    path.mkdir()
                else:
                    path.touch()

    with tempfile.TemporaryDirectory(prefix="gridtui-pull-") as top:
        await asyncio.to_thread(create_files, top)
        plan = TransferPlan((f"{top}/",), ".", options=TransferOptions(filters=options.filters))
        sent = {entry.name for entry in await PushSources(plan).list_all()}
    return [conflict for conflict in found if conflict.file.name in sent]


def explain_link(path: str, target: str) -> str:
    """Return why a push does not write to `path`."""
    return f"{path} is a link to {target}; fix: push to the link's target, or remove the link first"


class _NodeScript:
    """Calls the functions of precheck.sh on one node, as root if the transfer uses sudo."""

    def __init__(self, plan: TransferPlan, run: RunCommand, password: str | None) -> None:
        self._sudo = plan.options.sudo
        self._run = run
        self._password = password
        self.login = _Login()
        """Known after the first answer."""

    @property
    def is_root(self) -> bool:
        """Whether the transfer runs as root."""
        return self._sudo or self.login.uid == "0"

    async def ask(self, calls: Sequence[Sequence[str]]) -> list[list[str]]:
        """Return the fields of each call's answer."""
        script = await asyncio.to_thread(_build_script, calls)
        if self._password:
            output = await self._run(f"exec {portable(_WITH_PASSWORD)}", build_password_input(self._password) + script)
        else:
            output = await self._run(f"exec {portable(_COMMAND, 'sudo' if self._sudo else '')}", script)
        fields = os.fsdecode(output).partition(f"{_MARK}\0")[2].split("\0")[:-1]
        sizes = [_FIELDS.get(call[0], 1) for call in calls]
        if len(fields) != len(_Login._fields) + sum(sizes):
            if self.login.uid:
                raise RefusedError("nothing was copied, because the node's answer about the destination is incomplete")
            return [
                list(_HIDDEN) if call[0] == "look" else [""] * size for call, size in zip(calls, sizes, strict=True)
            ]
        answers = iter(fields)
        self.login = _Login(*(next(answers) for _ in _Login._fields))
        return [[next(answers) for _ in range(size)] for size in sizes]

    async def ask_many(self, calls: Sequence[Sequence[str]]) -> str:
        """Return the joined answers of any number of calls."""
        texts = []
        for some_calls in _split(calls, _CALLS_PER_COMMAND):
            texts += [text for [text] in await self.ask(some_calls)]
        return "".join(texts)

    def refuse_foreign_link(self, link: str, owner: str, target: str) -> None:
        """The owner of a link can point it at any file, which root would then read or write."""
        if link and self.is_root:
            raise RefusedError(
                f"nothing was copied, because root would follow {clean(link)}, a link of the user {clean(owner)} "
                f"to {clean(target)}; fix: if you mean that place, give its real path"
            )


class _Precheck:
    def __init__(self, sources: PushSources, script: _NodeScript) -> None:
        self._sources = sources
        self._plan = sources.plan
        self._script = script
        self._aliases: dict[str, str] = {}
        """The usual path of each real one, where /home or ~/.ssh is a link."""
        self._is_renamed = False
        """Whether the destination is the name of the only file, and not its directory."""
        self._existing: dict[str, ExistingFile] = {}
        """What the node has in the place of each entry of the sources. "." is the directory that receives them."""
        self._in_place: set[str] = set()
        """The existing files whose owner, ACL or extended attributes a new file would not get."""
        self._shared: dict[str, Inheritance] = {}
        """The existing directories that hand something down to new files."""
        self._owner_ids: chown.OwnerIds | None = None
        """Only with `--chown`."""

    async def finish(self, on_no_aes: Callable[[], None]) -> Destination:
        plan = self._plan
        written = remote_path(self._plan.destination)
        targets = guard.find_targets(plan) if plan.options.careful and guard.deletes_on_nodes(plan) else []
        parent = posixpath.dirname(written.rstrip("/")) or "."
        paths = [written, parent, "/home", ".", "./.ssh", *targets, *(f"{target}/.ssh" for target in targets)]
        calls = [
            ("attributes", written),
            ("show", "/etc/passwd"),
            ("key_settings",),
            ("lacks_aes",),
            ("find_foreign_link", written),
            *(("look", path) for path in paths),
        ]
        [attributes], [passwd], [key_settings], [lacks_aes], foreign_link, *answers = await self._script.ask(calls)
        self._script.refuse_foreign_link(*foreign_link)
        if lacks_aes:
            on_no_aes()
        places = {path: _Place(*answer) for path, answer in zip(paths, answers, strict=True)}
        login = self._script.login
        if plan.options.chown and login.uid:
            self._owner_ids = await self._find_owner_ids()
            _check_owner(plan, self._owner_ids)
        if plan.options.dry_run and places[parent].kind == "-":  # rsync would notice it only in the real run
            raise RefusedError(f"no such directory: {clean(posixpath.normpath(parent))}; fix: create it first")
        own = Account(login.name, login.uid, posixpath.normpath(login.home))
        logins = self._logins = NodeLogins.parse(own, login.groups.split(), login.port, passwd, key_settings)
        for usual, place in (("/home", places["/home"]), (f"{own.home}/.ssh", places["./.ssh"])):
            if place.real and place.real != usual:
                self._aliases[place.real] = usual
        real = self._real_home = places["."].real or own.home
        homes = {real, *(account.home for account in logins.accounts.values())}
        self._homes = {home for home in homes if home.startswith("/")}
        self._above_homes = set(_list_ancestors(self._homes))
        if real != own.home:
            logins.key_files |= {
                real + path.removeprefix(own.home): own for path in logins.key_files if is_within(path, own.home)
            }

        def resolve(path: str) -> str:
            return places[path].real or posixpath.normpath(posixpath.join(own.home, path))

        for target in targets:
            if places[target].kind != "-":
                self._check_deletion(resolve(target), has_keys=places[f"{target}/.ssh"].kind in "dlf")
        exists = places[written].kind in "dl?"
        if exists:
            self._base = resolve(written)
        else:
            self._base = posixpath.join(resolve(parent), posixpath.basename(written.rstrip("/")))
        into_directory = places[written].kind in "dl" or written.endswith("/")
        first, *others = self._sources.roots
        self._is_renamed = not (into_directory or others or first.is_directory)
        local: Mapping[SourceEntry, os.stat_result] = {}
        if places[written].kind == "?":
            self._refuse_hidden(written)
        elif places[written].kind != "-":
            local = await self._sources.stat_all()
            await self._find_existing(local, parent if self._is_renamed else written)
        elif await self._is_parent_shared(parent):
            local = await self._sources.stat_all()
        kept = await self._check_entries()
        await self._check_links(local, kept)
        if not plan.options.delete:
            await asyncio.to_thread(self._check_types, local)
        if plan.options.chown.partition(":")[0]:
            self._refuse_foreign_files(local, kept)
        contents = [root for root in self._sources.roots if not root.name]
        is_altered = plan.options.chmod or plan.options.chown or kept
        if exists and contents and (is_altered or _describe(contents[0].path) != attributes):
            kept.add("")
        destination = await asyncio.to_thread(self._build_destination, local, kept)
        escaped_path = await self._escape_destination(places[written])
        return replace(destination, escaped_path=escaped_path, parent="" if exists else parent)

    async def _find_owner_ids(self) -> chown.OwnerIds:
        user, _, group = self._plan.options.chown.partition(":")
        [[uid, gid, own_gids]] = await self._script.ask([("find_ids", user, group)])
        writer_uid = "0" if self._script.is_root else self._script.login.uid
        return chown.OwnerIds(uid, gid, writer_uid, own_gids.split())

    async def _escape_destination(self, place: _Place) -> str | None:
        """See `Destination.escaped_path`. The node's rsync takes the first match of a pattern, or else the pattern as a name."""
        destination = self._plan.destination
        if not WILDCARD.search(destination):
            return destination
        if place.kind in "dlf" and "\\" not in destination:
            return escape_wildcards(destination)
        written = remote_path(destination)
        [[listing]] = await self._script.ask([("expand_source", written)])
        matches = {posixpath.normpath(path) for path, _ in _parse_listing(listing)}
        if place.kind == "?" or matches - {posixpath.normpath(written)}:
            return None
        return destination

    async def _find_existing(self, local: Mapping[SourceEntry, os.stat_result], directory: str) -> None:
        """Fill `_existing`. The entries go into `directory`."""
        if self._is_renamed:
            entry_names = {posixpath.basename(remote_path(self._plan.destination)): self._sources.roots[0].name}
        else:
            entry_names = {entry.name: entry.name for entry in local if entry.name}
        entry_names["."] = "."
        paths = [f"./{name}" for name in entry_names]
        calls = [("describe", directory, *some) for some in _split(paths, _NAMES_PER_CALL)]
        described = await asyncio.to_thread(dict, parse_existing(await self._script.ask_many(calls)))
        found = {name: file for name, file in described.items() if name in entry_names}
        self._existing = {entry_names[name]: file for name, file in found.items()}
        marked = await self._find_attributes(directory, found)
        self._shared = _find_shared(found, marked)
        foreign_gids = await self._find_foreign_groups(found)
        self._in_place = {
            entry_names[name] for name in found if self._must_overwrite(name, found, marked, foreign_gids)
        }
        if self._plan.options.sudo:
            inside = [f"{directory}/{name}" for name, file in self._existing.items() if stat.S_ISDIR(file.mode)]
            [[hidden]] = await self._script.ask([("find_hidden", directory, *inside)])
            if hidden:
                self._refuse_hidden(hidden)

    async def _find_attributes(self, directory: str, found: Mapping[str, ExistingFile]) -> set[str]:
        """Return the files that have an ACL or extended attributes, and the directories that have a default ACL."""
        calls = []
        for pattern, is_wanted in ((_KEPT_ATTRIBUTES, stat.S_ISREG), (_DEFAULT_ACL, stat.S_ISDIR)):
            paths = [f"./{name}" for name, file in found.items() if is_wanted(file.mode)]
            calls += [("find_attributes", directory, pattern, *some) for some in _split(paths, _NAMES_PER_CALL)]
        return await asyncio.to_thread(parse_attributes, await self._script.ask_many(calls), found)

    async def _find_foreign_groups(self, found: Mapping[str, ExistingFile]) -> set[int]:
        """Return those groups of the files that must be kept, but that the login cannot give to a new file."""
        gids = {
            file.gid for file in found.values() if stat.S_ISREG(file.mode) and str(file.gid) != self._script.login.gid
        }
        has_new_group = bool(self._plan.options.chown.partition(":")[2])
        if self._script.is_root or has_new_group or not gids:
            return set()
        ids = self._owner_ids or await self._find_owner_ids()
        return {gid for gid in gids if str(gid) not in ids.writer_gids}

    def _must_overwrite(
        self, name: str, found: Mapping[str, ExistingFile], marked: set[str], foreign_gids: set[int]
    ) -> bool:
        """Whether a new file in its place would have another owner, another group or other attributes."""
        file = found[name]
        parent = posixpath.dirname(name) or "."
        directory = found.get(parent)
        inherits_group = directory is not None and bool(directory.mode & stat.S_ISGID) and directory.gid == file.gid
        loses_group = file.gid in foreign_gids and not inherits_group
        loses_attributes = name in marked or parent in marked
        return stat.S_ISREG(file.mode) and (self._is_foreign(file) or loses_group or loses_attributes)

    def _is_foreign(self, file: ExistingFile) -> bool:
        """Whether the push cannot give a file this one's owner, nor take this one from its owner."""
        return not self._script.is_root and str(file.uid) != self._script.login.uid

    async def _is_parent_shared(self, parent: str) -> bool:
        """Fill `_shared` for a destination that does not exist yet."""
        calls = [("describe", parent, "./."), ("find_attributes", parent, _DEFAULT_ACL, "./.")]
        [description], [attributes] = await self._script.ask(calls)
        found = dict(parse_existing(description))
        self._shared = _find_shared(found, parse_attributes(attributes, found))
        return bool(self._shared)

    def _refuse_hidden(self, path: str) -> None:
        """Where sudoers allows only rsync, we cannot see whose files root would take."""
        has_answered = bool(self._script.login.uid)
        if has_answered and self._plan.options.sudo and not self._plan.options.chown:
            raise RefusedError(
                f"cannot see who owns the files in {clean(posixpath.normpath(path))}, because sudo runs no shell; "
                "fix: add --chown USER:GROUP"
            )

    async def _check_links(self, local: Mapping[SourceEntry, os.stat_result], kept: set[str]) -> None:
        """Refuse to replace a link with a file or directory. The links in the place of `kept` directories are followed."""
        for entry, info in local.items():
            file = self._existing.get(entry.name)
            if not file or not stat.S_ISLNK(file.mode) or stat.S_ISLNK(info.st_mode):
                continue
            path = self._get_target(entry)
            [target], foreign_link = await self._script.ask([("show_link", path), ("find_foreign_link", path)])
            if entry.name not in kept:
                raise RefusedError(f"nothing was copied, because {explain_link(clean(path), clean(target.strip()))}")
            self._script.refuse_foreign_link(*foreign_link)

    def _get_target(self, entry: SourceEntry) -> str:
        """Return the entry's path on the node."""
        return self._base if self._is_renamed else posixpath.join(self._base, entry.name)

    def _check_types(self, local: Mapping[SourceEntry, os.stat_result]) -> None:
        """Refuse to replace a file or directory with something of another type."""
        for entry, info in local.items():
            file = self._existing.get(entry.name)
            if file and stat.S_IFMT(file.mode) not in (stat.S_IFMT(info.st_mode), stat.S_IFLNK):
                reason = conflicts.explain_other_type(self._get_target(entry), file.mode, info.st_mode)
                raise RefusedError(f"nothing was copied, because {reason}")

    def _refuse_foreign_files(self, local: Iterable[SourceEntry], kept: set[str]) -> None:
        """Without root, rsync would leave them to their owners despite `--chown`, and report success."""
        for entry in local:
            file = self._existing.get(entry.name)
            if file and self._is_foreign(file) and entry.name not in kept:
                raise RefusedError(
                    f"nothing was copied, because only root can take {clean(self._get_target(entry))} from its owner; "
                    "fix: add --sudo, or leave out --chown",
                    cause=Cause.PERMISSION_DENIED,
                )

    def _refuse_linked_file(self, entry: SourceEntry, file: ExistingFile) -> None:
        """Replacing it would drop its owner or attributes, and overwriting it would change its other names, which may be a snapshot."""
        if entry.name in self._in_place and file.links > 1:
            raise RefusedError(
                f"nothing was copied, because {clean(self._get_target(entry))} has hard links, and also another owner, an ACL or "
                "extended attributes; fix: remove it on the node first, or replace it there by a copy from `cp -a`"
            )

    def _build_destination(self, local: Mapping[SourceEntry, os.stat_result], kept: set[str]) -> Destination:
        existing: dict[str, ExistingFile] = {}
        other_mode: set[str] = set()
        replaced_directories: list[str] = []
        replaced_files: list[str] = []
        is_small = sum(info.st_size for info in local.values() if stat.S_ISREG(info.st_mode)) <= COMPARED_BYTES
        needs_checksum = False
        for entry, info in local.items():
            file = self._existing.get(entry.name)
            if file and stat.S_IFMT(file.mode) == stat.S_IFMT(info.st_mode):
                existing[entry.name] = file
                if file.mode != info.st_mode and not stat.S_ISLNK(file.mode):
                    other_mode.add(entry.name)
                if not file.looks_like(info):
                    self._refuse_linked_file(entry, file)
                elif is_small or file.has_other_millisecond(info):
                    needs_checksum = True
            elif file and stat.S_ISDIR(file.mode):
                replaced_directories.append(entry.name)
            elif file and stat.S_ISDIR(info.st_mode) and not stat.S_ISLNK(file.mode):
                replaced_files.append(entry.name)
        gid = "0" if self._plan.options.sudo else self._script.login.gid
        is_inherited = any(stat.S_ISDIR(file.mode) and file.mode & stat.S_ISGID for file in self._existing.values())
        new_group = int(gid) if gid.isdecimal() and not is_inherited else None
        in_place = self._in_place.intersection(existing)
        uid = self._script.login.uid
        new_names = (entry.name for entry in local if entry.name not in existing and entry.name not in kept)
        links = [root.path for root in self._sources.roots if root.name and os.path.islink(root.path)]
        warnings = self._describe_exposed(local), _describe_links(links), self._describe_kept(kept)
        return Destination(
            frozenset(kept),
            existing,
            self._script.is_root,
            new_group,
            needs_checksum,
            in_place=frozenset(in_place),
            login_uid=int(uid) if uid.isdecimal() else None,
            other_mode=frozenset(other_mode),
            replaced_directories=tuple(replaced_directories),
            replaced_files=tuple(replaced_files),
            heirs=find_heirs(new_names, self._shared) if self._shared else {},
            warning="; ".join(filter(None, warnings)),
        )

    def _describe_kept(self, kept: set[str]) -> str:
        """Name the directories that `--chown` or `--chmod` would change, but do not reach."""
        options = self._plan.options
        uid, gid = chown.choose_ids(options.chown, self._owner_ids) if self._owner_ids else ("", "")
        paths = []
        for name in sorted(kept):
            file = self._existing.get(name or ".")
            if file and stat.S_ISDIR(file.mode):
                has_owner = uid in ("", str(file.uid)) and gid in ("", str(file.gid))
                if not has_owner or _apply_chmod(file.mode, options.chmod, "D") != file.mode:
                    paths.append(self._locate(name))
        if not paths:
            return ""
        return f"the directory {_name_first(paths)} keeps its owner and mode; fix: change it with gridtui exec"

    def _describe_exposed(self, local: Mapping[SourceEntry, os.stat_result]) -> str:
        """Name the private files that replace files which everybody on the node may read."""
        if self._plan.options.chmod:
            return ""
        paths = []
        for entry, info in local.items():
            file = self._existing.get(entry.name)
            is_private = stat.S_ISREG(info.st_mode) and not info.st_mode & (stat.S_IRGRP | stat.S_IROTH)
            if is_private and file and stat.S_ISREG(file.mode) and file.mode & stat.S_IROTH:
                paths.append(self._get_target(entry))
        if not paths:
            return ""
        fix = "push it by itself with --chmod go-rwx"  # that option changes all files of a push
        return f"{_name_first(paths)} is private here, but stays readable for all on the node; fix: {fix}"

    def _locate(self, name: str) -> str:
        return self._unalias(posixpath.normpath(posixpath.join(self._base, name)))

    def _unalias(self, path: str) -> str:
        real = max((real for real in self._aliases if is_within(path, real)), key=len, default="")
        return self._aliases[real] + path.removeprefix(real) if real else path

    def _check_deletion(self, real: str, has_keys: bool) -> None:
        path = self._unalias(real)
        logins = self._logins
        own_files = [file for file, account in logins.key_files.items() if account == logins.own]
        needed = (logins.own.home, self._real_home, *self._aliases, *own_files, *logins.other_files)
        if has_keys or ".ssh" in path.split("/") or any(is_within(file, path) for file in needed):
            dependant = "logins depend"
        elif not (dependant := guard.find_dependant(path)):
            return
        raise RefusedError(f"nothing was deleted: {dependant} on {clean(real)}; add --yes-delete to delete anyway")

    def _keeps(self, path: str) -> bool:
        """Whether an existing directory keeps its owner and mode."""
        parent, name = posixpath.split(path)
        if path in self._above_homes or guard.explain_danger(path) or (parent in self._homes and name.startswith(".")):
            return True
        # With --chown, the user means the directories of a program, unless the destination is the system itself.
        is_meant = self._plan.options.chown and not guard.explain_danger(self._locate(""))
        return guard.is_in_system(path) and not is_meant

    async def _check_entries(self) -> set[str]:
        """Refuse files that would make a login fail, and return the kept directories below the destination."""
        logins = self._logins
        above_keys = set(_list_ancestors(posixpath.dirname(path) for path in logins.key_files))

        def keeps(name: str) -> bool:
            return self._keeps(path := self._locate(name)) or path in above_keys

        def find_entries() -> list[tuple[SourceEntry, str]]:
            critical = []
            for entry in self._sources.walk(keeps):
                path = self._locate("" if self._is_renamed else entry.name)
                is_vital = (
                    path in self._above_homes or path in above_keys or (path.count("/") <= 2 and self._keeps(path))
                )
                if entry.name and (logins.depend_on(path) or is_vital or (keeps(entry.name) and entry.is_directory)):
                    critical.append((entry, path))
            return critical

        entries = await asyncio.to_thread(find_entries)
        if entries and self._sources.is_filtered:
            sent = set(await self._sources.list_all())
            entries = [(entry, path) for entry, path in entries if entry in sent]
        if not entries:
            return set()
        files = {path: self._preview(entry, path) for entry, path in reversed(entries) if logins.depend_on(path)}
        calls = [
            ("try_sshd", new.text or "") if is_sshd_config(path) else ("show", path) for path, new in files.items()
        ]
        answers = await self._script.ask([*calls, *(("look", path) for _, path in entries)])
        texts = {path: text for path, [text] in zip(files, answers, strict=False)}
        kept = set()
        for (entry, path), answer in zip(entries, answers[len(calls) :], strict=True):
            place = _Place(*answer)
            reason = ""
            if path in files:
                reason = logins.explain_lockout(files[path], None if place.kind == "-" else texts[path])
                if is_sshd_config(path) and texts[path]:
                    error = texts[path].splitlines()[0].removeprefix("/dev/stdin").strip(": ")
                    reason = f"sshd rejects it: {clean(error)}"
            elif entry.is_directory:
                kept |= {entry.name} if place.kind in "dl?" else set()
            elif place.kind in "dl" and not (os.path.islink(entry.path) and os.readlink(entry.path) == place.link):  # noqa: ASYNC240
                reason = "it would replace a directory"
            if reason and not self._plan.options.allow_lockout:
                raise RefusedError(
                    f"nothing was copied, because {clean(path)} would make logins fail: {reason}; --allow-lockout copies it anyway"
                )
        return kept

    def _preview(self, entry: SourceEntry, path: str) -> PushedFile:
        options = self._plan.options
        logins = self._logins
        try:
            info = os.lstat(entry.path)
            text = None
            if stat.S_ISREG(info.st_mode):
                with open(entry.path, "rb") as file:
                    text = os.fsdecode(file.read(_MAX_TEXT).replace(b"\0", b""))
        except OSError as error:
            raise InputError(f"cannot read {clean(entry.path)}: {(error.strerror or '').lower()}") from None
        owner = logins.own.name
        mode = stat.S_IMODE(info.st_mode)
        uid = "0"
        replaced = self._existing.get(entry.name)
        if replaced and stat.S_ISREG(replaced.mode):
            uid = str(replaced.uid)
            mode = stat.S_IMODE(replaced.mode)
        if self._script.is_root:
            wanted = options.chown.partition(":")[0] or uid
            owner = next((account.name for account in logins.accounts.values() if account.uid == wanted), wanted)
        return PushedFile(path, owner, _apply_chmod(mode, options.chmod), text)


def _find_shared(found: Mapping[str, ExistingFile], with_default_acl: set[str]) -> dict[str, Inheritance]:
    shared = {}
    for name, file in found.items():
        if stat.S_ISDIR(file.mode) and name in with_default_acl:
            shared[name] = Inheritance.ACL
        elif stat.S_ISDIR(file.mode) and file.mode & stat.S_ISGID:
            shared[name] = Inheritance.GROUP
    return shared


def _split(items: Sequence[_Item], size: int) -> Iterator[Sequence[_Item]]:
    for start in range(0, len(items), size):
        yield items[start : start + size]


def _build_script(calls: Sequence[Sequence[str]]) -> bytes:
    return os.fsencode("\n".join([_load_script(), *(quote(*call) for call in calls), "exit 0\n"]))


@cache
def _load_script() -> str:
    return Path(__file__).with_suffix(".sh").read_text("utf-8")


def _list_ancestors(paths: Iterable[str]) -> Iterator[str]:
    """Yield each absolute path and the directories above it."""
    for path in paths:
        yield path
        while (parent := posixpath.dirname(path)) != path:
            yield (path := parent)


def _get_names(info: os.stat_result) -> tuple[str, str]:
    user = str(info.st_uid)
    group = str(info.st_gid)
    with contextlib.suppress(KeyError):
        user = pwd.getpwuid(info.st_uid).pw_name
    with contextlib.suppress(KeyError):
        group = grp.getgrgid(info.st_gid).gr_name
    return user, group


def _describe(directory: str) -> str:
    """Format a local directory like `attributes` in precheck.sh."""
    try:
        info = os.stat(directory)
    except OSError as error:
        raise InputError(f"cannot read {clean(directory)}: {(error.strerror or '').lower()}") from None
    return f"{stat.S_IMODE(info.st_mode):o} {' '.join(_get_names(info))}"


def _apply_chmod(mode: int, chmod: str, kind: str = "F") -> int:
    """Return the mode of a file, or with `kind` "D" of a directory, after rsync's `--chmod`. Ignores the letters s and t."""
    for match in filter(None, map(_CHMOD.fullmatch, chmod.split(","))):
        prefix, octal, who, operator, letters = match.groups()
        if prefix not in ("", kind):
            continue
        if octal:
            mode = stat.S_IFMT(mode) | int(octal, 8)
            continue
        mask = sum(
            bits for letter, bits in zip("ugo", (0o700, 0o70, 0o7), strict=True) if letter in who or who in ("", "a")
        )
        bits = {"r": 0o444, "w": 0o222, "x": 0o111, "X": 0o111 if kind == "D" else 0}
        wanted = 0
        for letter in letters:
            wanted |= mask & bits.get(letter, 0)
        mode = {"+": mode | wanted, "-": mode & ~wanted, "=": mode & ~mask | wanted}[operator]
    return mode
