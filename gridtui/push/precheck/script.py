"""Ask a node questions before a transfer, by calling the shell functions in questions.sh.

A call is a function's name and its arguments, such as `("show_file", "/etc/passwd")`. Its answer is a list of text
fields. The login is the account on the node that gridtui logs in to.
"""

from __future__ import annotations

import asyncio
import os
import stat
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from ..._base.scripts import read_script, read_stripped_script
from ...errors import GridtuiError
from ...inventory.become import RunCommand, build_password_input, build_root_shell
from ...model import clean
from ...ssh import portable, quote
from ..existing import RECORD_END
from ..model import TransferPlan

MAX_OUTPUT = 64 << 20
"""Bytes of answers that one command may return."""
_NAMES_PER_CALL = 200
"""Few enough for the command line of stat(1)."""
_CALLS_PER_COMMAND = 200
"""Few enough for MAX_OUTPUT and the time limit."""

_START_SCRIPT = Path(__file__).with_name("start.sh")
_QUESTIONS_SCRIPT = Path(__file__).with_name("questions.sh")
_MARK = "gridtui-precheck"
"""Begins the node's output, so that text from the login shell can be skipped."""
_FIELD_COUNTS = {"describe_place": 3, "find_foreign_link": 3, "find_foreign_source": 3, "find_ids": 3}
"""The number of fields in a function's answer. All other functions answer with one field."""
_LISTED_TYPES = {"d": stat.S_IFDIR, "l": stat.S_IFLNK, "f": stat.S_IFREG}

Call = Sequence[str]


class RefusedError(GridtuiError):
    """The transfer must not start on this node. The message is one sanitised line."""


class Place(NamedTuple):
    """What is at a path on the node: the answer of `describe_place` in questions.sh."""

    kind: str
    """d (directory), l (link to a directory), f (anything else), - (missing) or ? (hidden from us)."""
    real: str
    """A directory's absolute path without links. Empty for other kinds, and if we may not enter it."""
    link: str
    """The text of a link to a directory."""

    @property
    def exists(self) -> bool:
        """Whether something is known to be there."""
        return self.kind in "dlf"

    @property
    def is_directory(self) -> bool:
        """Whether it is a directory, or a link to one."""
        return self.kind in "dl"

    @property
    def may_be_directory(self) -> bool:
        return self.kind in "dl?"

    @property
    def is_missing(self) -> bool:
        return self.kind == "-"

    @property
    def is_hidden(self) -> bool:
        """Whether we cannot tell, because we may not enter a directory above it or the node has not answered."""
        return self.kind == "?"


_HIDDEN = Place("?", "", "")


class Login(NamedTuple):
    """The account on the node that gridtui has logged in to.

    The defaults apply if the node does not answer, as with an account for SFTP only. Then the paths alone decide.
    """

    name: str = ""
    uid: str = ""
    home: str = "/home/~"
    gid: str = ""
    groups: str = ""
    """The names of its groups, one in each line."""
    port: str = ""
    """The port of sshd."""
    address: str = ""
    """The node's address at which sshd was reached."""


class NodeScript:
    """Calls the functions of questions.sh on one node, as root if the transfer uses sudo.

    `run` runs a command on the node. `password` is for sudo, or None if that needs none.
    """

    def __init__(self, plan: TransferPlan, run: RunCommand, password: str | None) -> None:
        self._sudo = plan.options.sudo
        self._run = run
        self._password = password
        self.login = Login()
        """Known after the first answer."""

    @property
    def is_root(self) -> bool:
        """Whether the transfer runs as root."""
        return self._sudo or self.login.uid == "0"

    @property
    def has_answered(self) -> bool:
        return bool(self.login.uid)

    async def ask(self, calls: Sequence[Call]) -> list[list[str]]:
        """Run the calls in one command, and return the fields of each call's answer.

        A node that has never answered may be unable to run commands, so it gets answers that mean "unknown". If a node
        has answered before, an incomplete reply raises RefusedError. A complete reply also sets `login`.
        """
        script = await asyncio.to_thread(_build_script, calls)
        output = await self._run_script(script)
        _, _, after_mark = os.fsdecode(output).partition(f"{_MARK}\0")
        fields = after_mark.split("\0")[:-1]  # each field ends with a NUL

        # The facts about the login come first, and then the answers.
        login_field_count = len(Login._fields)
        field_counts = [_count_fields(call) for call in calls]
        if len(fields) != login_field_count + sum(field_counts):
            if self.has_answered:
                raise RefusedError("nothing was copied, because the node's answer about the destination is incomplete")
            return [_build_unknown_answer(call) for call in calls]

        remaining = iter(fields)
        self.login = Login(*islice(remaining, login_field_count))
        return [list(islice(remaining, count)) for count in field_counts]

    async def ask_one(self, *call: str) -> list[str]:
        """Run one call, and return the fields of its answer."""
        [answer] = await self.ask([call])
        return answer

    async def ask_many(self, calls: Sequence[Call]) -> str:
        """Run any number of calls that answer with one field, and return these fields as one text."""
        texts = []
        for some_calls in _split(calls, _CALLS_PER_COMMAND):
            answers = await self.ask(some_calls)
            texts += [text for [text] in answers]
        return "".join(texts)

    def refuse_foreign_link(self, link: str, owner: str, target: str) -> None:
        """Raise RefusedError if root would follow another user's link. Takes the answer of `find_foreign_link`.

        The owner of a link can point it at any file, which root would then read or write.
        """
        if link and self.is_root:
            raise RefusedError(
                f"nothing was copied, because root would follow {clean(link)}, a link of the user {clean(owner)} "
                f"to {clean(target)}; fix: if you mean that place, give its real path"
            )

    async def _run_script(self, script: bytes) -> bytes:
        """Give a script to a shell on the node, through start.sh, and return the output.

        start.sh takes the way to become root as its arguments. If sudo refuses, it runs the script as the login.
        """
        if self._password:
            # Both commands skip the password at the start of the input, and run the rest as a script. The second
            # has no sudo in front of it. `name` would only be a label for `ps`.
            as_root = build_root_shell(name="")
            as_login = build_root_shell(name="", sudo="")
            method = ["password", as_root, as_login]
            script = build_password_input(self._password) + script
        elif self._sudo:
            method = ["sudo"]
        else:
            method = ["none"]
        command = portable(read_stripped_script(_START_SCRIPT), _MARK, *method)
        return await self._run(f"exec {command}", script)


def build_calls_for_names(call: Call, names: Sequence[str]) -> list[Call]:
    """Return copies of the call, each with a part of the names as further arguments. A name is sent as `./NAME`."""
    paths = [f"./{name}" for name in names]
    return [(*call, *some_paths) for some_paths in _split(paths, _NAMES_PER_CALL)]


def parse_listing(text: str) -> Iterator[tuple[str, int]]:
    """Yield each path and its type, such as `stat.S_IFDIR`, in an answer of `expand_source` or `list_tree`.

    A record is a letter for the type, and then the path: `f./a/b` is the regular file ./a/b.
    """
    for record in text.split(RECORD_END):
        letter = record[:1]
        path = record[1:]
        if letter in _LISTED_TYPES:
            yield path, _LISTED_TYPES[letter]


def _count_fields(call: Call) -> int:
    function = call[0]
    return _FIELD_COUNTS.get(function, 1)


def _build_unknown_answer(call: Call) -> list[str]:
    """Return the answer that stands in for that of a node which cannot run the script."""
    function = call[0]
    if function == "describe_place":
        return list(_HIDDEN)
    return [""] * _count_fields(call)


def _build_script(calls: Sequence[Call]) -> bytes:
    """Return questions.sh, followed by one line for each call."""
    call_lines = [quote(*call) for call in calls]
    return os.fsencode("\n".join([_load_script(), *call_lines, "exit 0\n"]))


def _load_script() -> str:
    return read_script(_QUESTIONS_SCRIPT)  # not stripped, because it contains indented Python


def _split[Item](items: Sequence[Item], size: int) -> Iterator[Sequence[Item]]:
    """Yield the items in slices of at most `size`."""
    for start in range(0, len(items), size):
        yield items[start : start + size]
