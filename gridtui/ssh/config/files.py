"""Find the ssh_config lines that may apply to a host, so that hosts with the same lines can share one `ssh -G` result.

Only OpenSSH interprets the lines. When in doubt, hosts are treated as different.

A "block" is a run of lines under one Host or Match line, or at the top of a file. A "token" is a placeholder such as
`%h` in a value (ssh_config(5), TOKENS).
"""

from __future__ import annotations

import glob
import itertools
import os
import pwd
import re
import shlex
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

SYSTEM = Path("/etc/ssh/ssh_config")
MAX_DEPTH = 16
"""OpenSSH's limit for nested Includes."""
MAX_FILES = 20_000
RECHECK_SECONDS = 1.0
"""Seconds between checks for changed files."""

Line = tuple[str, str]
"""A lower-case keyword and its value."""
Patterns = tuple[str, ...]
"""The patterns of one Host line, such as `("web*", "!web3")`."""
_Condition = Patterns | str
"""When a block applies. We can test Host patterns ourselves. A string is a condition that only OpenSSH can test."""
_Stamp = tuple[int, int, int]
"""The modification time, size and inode of a file or directory."""

_LINE = re.compile(r"(?P<keyword>[^\s=]+)(?:\s*=\s*|\s*)(?P<value>.*)", re.DOTALL)
"""`Port 22` or `Port = 22`."""
_LITERAL_VALUES = {
    "hostname": re.compile(r"[A-Za-z0-9_.:-]*(?:%h)?[A-Za-z0-9_.:-]*"),  # such as `web1` or `%h.example.org`
    "user": re.compile(r"[A-Za-z0-9_.-]+"),
    "port": re.compile(r"[1-9][0-9]{0,3}|[1-5][0-9]{4}"),  # 1 to 59999
}
"""For the keywords that usually differ between hosts, the values that are simple enough to be read without OpenSSH."""
_HOST_TOKEN = re.compile(r"%[^%dhiLlu]|%h", re.ASCII)
"""A token whose value may depend on the host: any but `%%` and the local `%d`, `%i`, `%L`, `%l` and `%u`."""
_EXPANDED_KEYWORDS = frozenset({"hostname", "userknownhostsfile", "globalknownhostsfile", "revokedhostkeys"})
"""Keywords whose tokens `ssh -G` expands."""
_CHANGING_CRITERION = re.compile(r"\b(exec|localnetwork)\b", re.IGNORECASE)
"""The criteria of a Match line that depend on a command or on the network."""


@dataclass(frozen=True, slots=True)
class HostConfig:
    """The configuration that may apply to one host."""

    lines: tuple[Line, ...]
    """All lines, without the values in `own`."""
    own: Mapping[str, str]
    """`hostname` (`%h` for the host), `user` and `port`, if their first value is a literal."""
    host_specific: bool
    """Whether the host name affects more than the choice of blocks, so that the result cannot be shared."""
    cacheable: bool
    """Whether the result is independent of commands and the network."""


@dataclass(slots=True)
class _ConfigBlock:
    """Consecutive lines that apply under the same conditions."""

    conditions: tuple[_Condition, ...]
    """All must hold: that of the block's own Host or Match line, and those of the blocks around each Include."""
    lines: list[Line] = field(default_factory=list)


class ConfigFiles:
    """Configuration files and their Includes, split into blocks once for lookups by thousands of hosts."""

    def __init__(self, paths: Sequence[Path]) -> None:
        self._stamps: dict[str, _Stamp | None] = {}
        """The state of each file, and of each directory that an Include searches, when we read it."""
        self._blocks: list[_ConfigBlock] = []
        self._blocks_by_host: dict[str, list[int]] = {}
        """For each host that a Host line names without wildcards, the indexes of those blocks."""
        self._general_blocks: list[int] = []
        """The indexes of all other blocks, which have to be tested for every host."""
        self._headers: list[Line] = []
        """All Host and Match lines."""
        self._is_complete = True
        """Whether we could follow every Include, and so have seen all lines that OpenSSH sees."""
        self._files_read = 0
        for path in paths:
            self._read_file(path, _get_include_folder(path), conditions=(), depth=0)

    def is_unchanged(self) -> bool:
        """Whether the files are still as they were when we read them."""
        return all(_read_stamp(path) == stamp for path, stamp in self._stamps.items())

    def host_config(self, host: str, own: dict[str, str], given: Iterable[Line]) -> HostConfig:
        """Collect the lines for a host, and decide whether other hosts can share its result.

        `own` has the `user` and `port` from the inventory, and `given` has its other options. Both take precedence over
        the files.

        Literal values of `hostname`, `user` and `port` move from the lines into `own`, which is changed in place. For
        example, `Port 2222` becomes the line `("port", "")`, and `own["port"]` becomes "2222". So hosts that differ
        only in those values get equal lines.
        """
        all_lines = [*given, *self._list_lines(host)]
        is_plain_name = _LITERAL_VALUES["hostname"].fullmatch(host)
        host_specific = not self._is_complete or not is_plain_name
        cacheable = self._is_complete

        lines: list[Line] = []
        seen_keywords = set(own)
        for keyword, value in all_lines:
            if keyword == "match":  # a condition that only OpenSSH can test
                host_specific = True
                if _CHANGING_CRITERION.search(value):
                    cacheable = False
            elif keyword == "canonicalizehostname":  # unless it is `no`, ssh may ask DNS for the host's full name
                host_specific = True
                if value.lower() != "no":
                    cacheable = False
            elif keyword in _LITERAL_VALUES and _LITERAL_VALUES[keyword].fullmatch(value):
                if keyword not in seen_keywords:  # in ssh_config, the first value wins
                    own[keyword] = value
                value = ""
            elif keyword in _EXPANDED_KEYWORDS:
                if _HOST_TOKEN.search(value):
                    host_specific = True
                if "$" in value:  # the lines are the cache's key, so they must change when the variable does
                    value += "\n" + os.path.expandvars(value)
            seen_keywords.add(keyword)
            lines.append((keyword, value))

        if "hostname" not in seen_keywords:
            own["hostname"] = "%h"  # without HostName, ssh connects to the name that it was given
        if host_specific:
            # We cannot tell which of the blocks apply, so a value that was removed above may be the one that wins.
            # Add the original lines, so that the key has all values.
            lines += all_lines
        return HostConfig(tuple(lines), own, host_specific, cacheable)

    def hosts(self) -> Iterator[Patterns]:
        """Yield the patterns of every Host line, and of `host` and `originalhost` in Match lines."""
        for keyword, value in self._headers:
            try:
                words = shlex.split(value, comments=True)
            except ValueError:
                continue  # OpenSSH reports the error

            if keyword == "host":
                yield tuple(words)
                continue
            # For example, `Match host web1,web2 user me` yields ("web1", "web2").
            for criterion, names in itertools.pairwise(words):
                if criterion.lower() in ("host", "originalhost"):
                    yield tuple(names.split(","))

    def _list_lines(self, host: str) -> Iterator[Line]:
        """Yield the lines of all blocks that may apply to a host, in the order of the files.

        A condition that only OpenSSH can test is yielded as a `match` line before its block.
        """
        indexes = self._general_blocks
        if host in self._blocks_by_host:
            indexes = sorted({*indexes, *self._blocks_by_host[host]})

        for index in indexes:
            block = self._blocks[index]
            # We cannot test a condition that is a string, so we assume that it may hold.
            may_apply = all(isinstance(condition, str) or matches(condition, host) for condition in block.conditions)
            if not may_apply:
                continue
            match_lines = [("match", condition) for condition in block.conditions if isinstance(condition, str)]
            yield from match_lines
            yield from block.lines
            if match_lines:
                yield "match", "all"  # or the next block would look like a part of this one

    def _add_block(self, conditions: tuple[_Condition, ...]) -> _ConfigBlock:
        """Begin a new, empty block, and enter it into the indexes."""
        index = len(self._blocks)
        hosts = _find_literal_hosts(conditions)
        if hosts:
            for host in set(hosts):
                self._blocks_by_host.setdefault(host, []).append(index)
        else:
            self._general_blocks.append(index)

        block = _ConfigBlock(conditions)
        self._blocks.append(block)
        return block

    def _read_file(self, path: Path, folder: Path, conditions: tuple[_Condition, ...], depth: int) -> None:
        """Add the blocks of one file, and of those that it includes.

        Relative Includes start at `folder`. `conditions` are those of the block that has included this file, and
        `depth` is the number of Includes that have led here.
        """
        self._files_read += 1
        if depth > MAX_DEPTH or self._files_read > MAX_FILES:
            # Give up, and leave the rest to OpenSSH: it rejects a loop, and otherwise reads all files.
            self._files_read = MAX_FILES  # makes all later calls return here too
            self._is_complete = False
            return

        self._stamps[str(path)] = _read_stamp(str(path))
        try:
            text = path.read_text("utf-8", "surrogateescape")
        except OSError:
            return  # OpenSSH decides whether this is an error

        block = self._add_block(conditions)
        for keyword, value in _parse_lines(text):
            if keyword in ("host", "match"):
                self._headers.append((keyword, value))
                block = self._add_block((*conditions, _parse_condition(keyword, value)))
            elif keyword == "include":
                self._read_included(value, folder, block.conditions, depth + 1)
                block = self._add_block(block.conditions)  # the following lines come after the included ones
            else:
                block.lines.append((keyword, value))

    def _read_included(self, value: str, folder: Path, conditions: tuple[_Condition, ...], depth: int) -> None:
        """Read the files that the value of an Include line names. The other arguments are as for `_read_file`."""
        patterns = _split_patterns(value)
        if not patterns:  # the value is empty, or has quoting that only OpenSSH can read
            self._is_complete = False
            return

        for pattern in patterns:
            if "%" in pattern or "$" in pattern:  # we do not expand tokens and variables
                self._is_complete = False
            for path in self._glob(pattern, folder):
                self._read_file(path, folder, conditions, depth)

    def _glob(self, pattern: str, folder: Path) -> list[Path]:
        """Expand an Include pattern in glob(7) order, relative to `folder`.

        It also records the state of the directories, so that `is_unchanged` notices a new file.
        """
        with_home = re.sub(r"^~(?=/|$)", home(), pattern)  # only `~` and `~/…`, but not `~user`
        full_pattern = os.path.join(folder, with_home)

        # Go up to the first directory that exists and has no wildcard: `~/.ssh/conf.d` for `~/.ssh/conf.d/*`.
        existing_parent = full_pattern
        while glob.has_magic(existing_parent) or not os.path.isdir(existing_parent):
            existing_parent = os.path.dirname(existing_parent)
        self._stamps[existing_parent] = _read_stamp(existing_parent)

        names = sorted(glob.glob(full_pattern))
        for directory in {os.path.dirname(name) for name in names}:
            self._stamps[directory] = _read_stamp(directory)
        return [Path(name) for name in names if not os.path.isdir(name)]


_cache: dict[tuple[Path, ...], tuple[float, ConfigFiles]] = {}
"""For each list of paths, when they were last checked for changes, and their parsed content."""


def read(paths: Sequence[Path], *, fresh: bool = False) -> ConfigFiles:
    """Return the parsed files, reloading them after a change. Checks at most once per second unless `fresh`."""
    key = tuple(paths)
    now = time.monotonic()
    checked_at, files = _cache.get(key, (0.0, None))
    if files and now - checked_at < RECHECK_SECONDS and not fresh:
        return files

    if files is None or not files.is_unchanged():
        files = ConfigFiles(paths)
    _cache[key] = (now, files)
    return files


def matches(patterns: Patterns, host: str) -> bool:
    """Whether a Host line applies: any pattern matches and no `!` pattern does (ssh_config(5), PATTERNS)."""
    is_match = False
    for pattern in patterns:
        if pattern[0] == "!":
            if _compile_pattern(pattern[1:]).fullmatch(host):
                return False
        elif not is_match:
            is_match = bool(_compile_pattern(pattern).fullmatch(host))
    return is_match


@cache
def _compile_pattern(pattern: str) -> re.Pattern[str]:
    """Turn a Host pattern, whose wildcards are `*` and `?`, into a regular expression."""
    expression = re.escape(pattern).replace(r"\*", ".*").replace(r"\?", ".")
    return re.compile(expression, re.DOTALL)


def home() -> str:
    """The home directory from the password database; OpenSSH ignores HOME."""
    try:
        return pwd.getpwuid(os.getuid()).pw_dir
    except KeyError:
        return os.path.expanduser("~")


def _get_include_folder(path: Path) -> Path:
    """Return the directory at which the relative Includes of a top-level file start (ssh_config(5))."""
    return SYSTEM.parent if path == SYSTEM else Path(home(), ".ssh")


def _parse_lines(text: str) -> Iterator[Line]:
    """Yield the keyword and the value of each line, except for comments and empty lines."""
    for raw_line in text.split("\n"):
        line = raw_line.strip()
        if not line or line[0] == "#":
            continue
        if match := _LINE.fullmatch(line):
            yield match["keyword"].lower(), match["value"]


def _parse_condition(keyword: str, value: str) -> _Condition:
    """Return the condition of a Host or Match line: its patterns if we can test it, or else its text."""
    if keyword == "host":
        return _split_patterns(value) or value
    if value.lower() == "all":
        return ("*",)
    return value


def _find_literal_hosts(conditions: tuple[_Condition, ...]) -> Patterns:
    """Return the first condition that only lists host names, without wildcards or `!`. Empty if there is none."""
    for condition in conditions:
        if isinstance(condition, str):
            continue
        characters = set("".join(condition))
        if characters.isdisjoint("*?!"):
            return condition
    return ()


def _split_patterns(text: str) -> Patterns | None:
    """Split the value of a Host or Include line into words, up to a comment.

    Returns None if it has quotes or backslashes, which we leave to OpenSSH. Only a value that is one word in double
    quotes is simple enough.
    """
    if match := re.fullmatch(r'"([^"\\]+)"', text):
        return (match[1],)
    if '"' in text or "'" in text or "\\" in text:
        return None

    words = []
    for word in text.split():
        if word.startswith("#"):
            break
        words.append(word)
    return tuple(words)


def _read_stamp(path: str) -> _Stamp | None:
    """Return a value that changes when the file does, or None if the file cannot be found."""
    try:
        info = os.stat(path)
    except OSError:
        return None
    return info.st_mtime_ns, info.st_size, info.st_ino
