"""Look at a node before a push, for every transport: which directories keep their owner and mode, and whether to refuse."""

from __future__ import annotations

import asyncio
import contextlib
import grp
import os
import posixpath
import pwd
import re
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from pathlib import Path
from typing import NamedTuple

from ..errors import InputError
from ..inventory.become import RunCommand, build_password_input, build_root_shell
from ..model import clean
from ..ssh import portable, quote
from . import guard
from .guard import is_within
from .lockout import Account, NodeLogins, PushedFile, is_sshd_config
from .model import remote_path
from .sources import PushSources, SourceEntry

MAX_OUTPUT = 64 << 20
_MARK = "gridtui-precheck"
_MAX_TEXT = 4 << 20
"""Bytes of a file that are compared, as in precheck.sh."""
_LOGIN = f'printf "%s\\0" {_MARK} "$(id -un)" "$(id -u)" "$HOME" "$(id -Gn)" "${{SSH_CONNECTION##* }}"; '
# sudoers may allow only rsync. Unlike a refused command, `sudo -l` alarms no administrator.
_COMMAND = _LOGIN + '{ [ "$1" ] && sudo -n -l /bin/sh >/dev/null && sudo -n /bin/sh -s || /bin/sh -s; } 2>/dev/null'
_WITH_PASSWORD = _LOGIN + f"{{ {build_root_shell('')} || {build_root_shell('', '')}; }} 2>/dev/null"
_FIELDS = {"look": 3}
_CHMOD = re.compile(r"F?(?:([0-7]{3,4})|([ugoa]*)([-+=])([rwxXst]*))")


class RefusedError(Exception):
    """The push must not start on this node. The message is one sanitised line."""


class _Place(NamedTuple):
    """An answer of `look` in precheck.sh."""

    kind: str
    real: str
    link: str


_HIDDEN = _Place("?", "", "")


async def find_kept_directories(
    sources: PushSources,
    run: RunCommand,
    *,
    sets_owners: bool = True,
    password: str | None = None,
    on_no_aes: Callable[[], None] = lambda: None,
) -> frozenset[str]:
    """Return the existing directories that the push must leave as they are, by their names below the destination ("" is itself).

    `on_no_aes` is called if the node lacks AES instructions. Raises RefusedError, and what `run` raises.
    """
    try:
        return await _Precheck(sources, run, sets_owners, password).finish(on_no_aes)
    except InputError as error:
        raise RefusedError(str(error)) from None


class _Precheck:
    def __init__(self, sources: PushSources, run: RunCommand, sets_owners: bool, password: str | None) -> None:
        self._password = password
        self._sources, self._plan, self._run, self._sets_owners = sources, sources.plan, run, sets_owners
        self._login: Sequence[str] = ("", "", "/home/~", "", "")
        """Name, uid, home, groups and port. Without an answer, as from an account for SFTP only, the paths alone decide."""
        self._aliases: dict[str, str] = {}
        """The usual path of each real one, where /home or ~/.ssh is a link."""

    async def finish(self, on_no_aes: Callable[[], None]) -> frozenset[str]:
        plan, written = self._plan, remote_path(self._plan.destination)
        targets = guard.find_targets(plan) if plan.options.careful and guard.deletes_on_nodes(plan) else []
        parent = posixpath.dirname(written.rstrip("/")) or "."
        paths = [written, parent, "/home", ".", "./.ssh", *targets, *(f"{target}/.ssh" for target in targets)]
        calls = [
            ("attributes", written),
            ("show", "/etc/passwd"),
            ("key_settings",),
            ("lacks_aes",),
            *(("look", path) for path in paths),
        ]
        [attributes], [passwd], [key_settings], [lacks_aes], *answers = await self._ask(calls)
        if lacks_aes:
            on_no_aes()
        places = {path: _Place(*answer) for path, answer in zip(paths, answers, strict=True)}
        name, uid, home, groups, port = self._login
        own = Account(name, uid, posixpath.normpath(home))
        logins = self._logins = NodeLogins.parse(own, groups.split(), port, passwd, key_settings)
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
        kept = await self._check_entries(into_directory=places[written].kind in "dl" or written.endswith("/"))
        contents = [root for root in self._sources.roots if not root.name]
        is_altered = plan.options.chmod or plan.options.chown or kept
        if exists and contents and (is_altered or _describe(contents[0].path) != attributes):
            kept.add("")
        return frozenset(kept)

    async def _ask(self, calls: Sequence[Sequence[str]]) -> list[list[str]]:
        """Call functions of precheck.sh, and return the fields of each answer."""
        script = os.fsencode("\n".join([_load_script(), *(quote(*call) for call in calls), "exit 0\n"]))
        if self._password:
            output = await self._run(f"exec {portable(_WITH_PASSWORD)}", build_password_input(self._password) + script)
        else:
            output = await self._run(f"exec {portable(_COMMAND, 'sudo' if self._plan.options.sudo else '')}", script)
        fields = os.fsdecode(output).partition(f"{_MARK}\0")[2].split("\0")[:-1]
        sizes = [_FIELDS.get(call[0], 1) for call in calls]
        if len(fields) != len(self._login) + sum(sizes):
            return [list(_HIDDEN) if call[0] == "look" else [""] for call in calls]
        self._login, answers = fields[: len(self._login)], iter(fields[len(self._login) :])
        return [[next(answers) for _ in range(size)] for size in sizes]

    def _locate(self, name: str) -> str:
        return self._unalias(posixpath.normpath(posixpath.join(self._base, name)))

    def _unalias(self, path: str) -> str:
        real = max((real for real in self._aliases if is_within(path, real)), key=len, default="")
        return self._aliases[real] + path.removeprefix(real) if real else path

    def _check_deletion(self, real: str, has_keys: bool) -> None:
        path, logins = self._unalias(real), self._logins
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

    async def _check_entries(self, into_directory: bool) -> set[str]:
        """Refuse files that would make a login fail, and return the kept directories below the destination."""
        logins, [first, *others] = self._logins, self._sources.roots
        above_keys = set(_list_ancestors(posixpath.dirname(path) for path in logins.key_files))
        is_renamed = not (into_directory or others or first.is_directory)

        def keeps(name: str) -> bool:
            return self._keeps(path := self._locate(name)) or path in above_keys

        def find_entries() -> list[tuple[SourceEntry, str]]:
            critical = []
            for entry in self._sources.walk(keeps):
                path = self._locate("" if is_renamed else entry.name)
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
        answers = await self._ask([*calls, *(("look", path) for _, path in entries)])
        texts = {path: text for path, [text] in zip(files, answers, strict=False)}
        kept = set()
        for (entry, path), answer in zip(entries, answers[len(calls) :], strict=True):
            place, reason = _Place(*answer), ""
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
        options, logins = self._plan.options, self._logins
        try:
            info, text = os.lstat(entry.path), None
            if stat.S_ISREG(info.st_mode):
                with open(entry.path, "rb") as file:
                    text = os.fsdecode(file.read(_MAX_TEXT).replace(b"\0", b""))
        except OSError as error:
            raise InputError(f"cannot read {clean(entry.path)}: {(error.strerror or '').lower()}") from None
        owner = logins.own.name
        if self._sets_owners and (options.sudo or logins.own.uid == "0"):
            # rsync maps owners by name, and by number if the node does not know the name.
            wanted = options.chown.partition(":")[0] or _get_names(info)[0]
            number = wanted if options.chown.partition(":")[0] else str(info.st_uid)
            by_number = (account.name for account in logins.accounts.values() if account.uid == number)
            owner = wanted if wanted in logins.accounts else next(by_number, wanted)
        return PushedFile(path, owner, _apply_chmod(stat.S_IMODE(info.st_mode), options.chmod), text)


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
    user, group = str(info.st_uid), str(info.st_gid)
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


def _apply_chmod(mode: int, chmod: str) -> int:
    """Return the read and write permissions of a file after rsync's `--chmod`."""
    for match in filter(None, map(_CHMOD.fullmatch, chmod.split(","))):
        octal, who, operator, letters = match.groups()
        if octal:
            mode = int(octal, 8)
            continue
        mask = sum(
            bits for letter, bits in zip("ugo", (0o700, 0o70, 0o7), strict=True) if letter in who or who in ("", "a")
        )
        wanted = mask & (0o444 * ("r" in letters) | 0o222 * ("w" in letters))
        mode = {"+": mode | wanted, "-": mode & ~wanted, "=": mode & ~mask | wanted}[operator]
    return mode
