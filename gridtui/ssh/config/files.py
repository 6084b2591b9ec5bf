"""Find the ssh_config lines that may apply to a host, so that hosts with the same lines can share one `ssh -G` result.

Only OpenSSH interprets the lines. When in doubt, hosts are treated as different.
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

_LINE = re.compile(r"([^\s=]+)(?:\s*=\s*|\s*)(.*)", re.DOTALL)
_PLAIN = {
    "hostname": re.compile(r"[A-Za-z0-9_.:-]*(?:%h)?[A-Za-z0-9_.:-]*"),
    "user": re.compile(r"[A-Za-z0-9_.-]+"),
    "port": re.compile(r"[1-9][0-9]{0,3}|[1-5][0-9]{4}"),
}
"""Literal per-host values that need no interpretation."""
_PER_HOST = re.compile(r"%[^%dhiLlu]|%h", re.ASCII)
_EXPANDED = frozenset({"hostname", "userknownhostsfile", "globalknownhostsfile", "revokedhostkeys"})
"""Keywords whose tokens `ssh -G` expands."""
_PROGRAM = re.compile(r"\b(exec|localnetwork)\b", re.IGNORECASE)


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
    within: tuple[Patterns | str, ...]
    """The Host patterns that must all match, including those around an Include. A string is a condition that needs OpenSSH."""
    lines: list[Line] = field(default_factory=list)


class ConfigFiles:
    """Configuration files and their Includes, split into blocks once for lookups by thousands of hosts."""

    def __init__(self, paths: Sequence[Path]) -> None:
        self._stamps: dict[str, tuple[int, int, int] | None] = {}
        self._blocks: list[_ConfigBlock] = []
        self._named: dict[str, list[int]] = {}
        self._general: list[int] = []
        self._heads: list[Line] = []
        """Host and Match lines."""
        self._followed = True
        self._count = 0
        for path in paths:
            self._read(path, _base(path), (), 0)

    def is_unchanged(self) -> bool:
        return all(_stamp(path) == stamp for path, stamp in self._stamps.items())

    def host_config(self, host: str, own: dict[str, str], given: Iterable[Line]) -> HostConfig:
        """Collect a host's lines. `own` (`user` and `port`) and `given` take precedence over the files."""
        lines: list[Line] = []
        whole = [*given, *self._lines(host)]
        host_specific = not (self._followed and _PLAIN["hostname"].fullmatch(host))
        cacheable = self._followed
        seen = set(own)
        for keyword, value in whole:
            if keyword == "match":
                host_specific = True
                cacheable = cacheable and not _PROGRAM.search(value)
            elif keyword == "canonicalizehostname":
                host_specific = True
                cacheable = cacheable and value.lower() == "no"
            elif keyword in _PLAIN and _PLAIN[keyword].fullmatch(value):
                if keyword not in seen:
                    own[keyword] = value
                value = ""
            elif keyword in _EXPANDED:
                host_specific = host_specific or bool(_PER_HOST.search(value))
                if "$" in value:  # the result depends on the environment
                    value += f"\n{os.path.expandvars(value)}"
            seen.add(keyword)
            lines.append((keyword, value))
        if "hostname" not in seen:
            own["hostname"] = "%h"
        if host_specific:  # any Match block may apply, so every value matters
            lines += whole
        return HostConfig(tuple(lines), own, host_specific, cacheable)

    def hosts(self) -> Iterator[Patterns]:
        """The patterns of every Host line, and of `host` and `originalhost` in Match lines."""
        for keyword, value in self._heads:
            try:
                words = shlex.split(value, comments=True)
            except ValueError:
                continue  # OpenSSH reports the error
            if keyword == "host":
                yield tuple(words)
            for criterion, names in itertools.pairwise(words):
                if keyword == "match" and criterion.lower() in ("host", "originalhost"):
                    yield tuple(names.split(","))

    def _lines(self, host: str) -> Iterator[Line]:
        named = self._named.get(host)
        for at in sorted({*self._general, *named}) if named else self._general:
            block = self._blocks[at]
            if all(isinstance(head, str) or matches(head, host) for head in block.within):
                conditions = [("match", head) for head in block.within if isinstance(head, str)]
                yield from (*conditions, *block.lines)
                if conditions:
                    yield "match", "all"  # or the next block would look like a part of this one

    def _add(self, within: tuple[Patterns | str, ...]) -> _ConfigBlock:
        literal = next(
            (head for head in within if not isinstance(head, str) and not set("*?!") & set("".join(head))), None
        )
        for places in [self._named.setdefault(name, []) for name in set(literal)] if literal else [self._general]:
            places.append(len(self._blocks))
        self._blocks.append(_ConfigBlock(within))
        return self._blocks[-1]

    def _read(self, path: Path, folder: Path, around: tuple[Patterns | str, ...], depth: int) -> None:
        self._count += 1
        if depth > MAX_DEPTH or self._count > MAX_FILES:
            self._count, self._followed = MAX_FILES, False  # OpenSSH rejects a loop, and otherwise reads all files
            return
        self._stamps[str(path)] = _stamp(str(path))
        try:
            text = path.read_text("utf-8", "surrogateescape")
        except OSError:
            return  # OpenSSH decides whether this is an error
        block = self._add(around)
        for raw in text.split("\n"):
            line = raw.strip()
            if not line or line[0] == "#" or not (match := _LINE.fullmatch(line)):
                continue
            keyword = match[1].lower()
            rest = match[2]
            if keyword in ("host", "match"):
                self._heads.append((keyword, rest))
            if keyword == "host":
                block = self._add((*around, _split_patterns(rest) or rest))
            elif keyword == "match":
                block = self._add((*around, ("*",) if rest.lower() == "all" else rest))
            elif keyword == "include":
                within = block.within
                for pattern in _split_patterns(rest) or self._unfollowed():
                    if set("%$") & set(pattern):
                        self._unfollowed()
                    for included in self._glob(pattern, folder):
                        self._read(included, folder, within, depth + 1)
                block = self._add(within)
            else:
                block.lines.append((keyword, rest))

    def _unfollowed(self) -> Patterns:
        self._followed = False
        return ()

    def _glob(self, pattern: str, folder: Path) -> list[Path]:
        """Expand an Include pattern in glob(7) order, relative to `folder`."""
        path = os.path.join(folder, re.sub(r"^~(?=/|$)", home(), pattern))
        above = path
        while glob.has_magic(above) or not os.path.isdir(above):
            above = os.path.dirname(above)
        self._stamps[above] = _stamp(above)
        names = sorted(glob.glob(path))
        self._stamps.update((place, _stamp(place)) for place in {os.path.dirname(name) for name in names})
        return [Path(name) for name in names if not os.path.isdir(name)]


_known: dict[tuple[Path, ...], tuple[float, ConfigFiles]] = {}


def read(paths: Sequence[Path], *, fresh: bool = False) -> ConfigFiles:
    """Return the parsed files, reloading them after a change. Checks at most once per second unless `fresh`."""
    key = tuple(paths)
    now = time.monotonic()
    seen, files = _known.get(key, (0.0, None))
    if files and now - seen < RECHECK_SECONDS and not fresh:
        return files
    if not (files and files.is_unchanged()):
        files = ConfigFiles(paths)
    _known[key] = (now, files)
    return files


def matches(patterns: Patterns, host: str) -> bool:
    """Whether a Host line applies: any pattern matches and no `!` pattern does (ssh_config(5), PATTERNS)."""
    if any(pattern[0] == "!" and _pattern(pattern[1:]).fullmatch(host) for pattern in patterns):
        return False
    return any(pattern[0] != "!" and _pattern(pattern).fullmatch(host) for pattern in patterns)


@cache
def _pattern(text: str) -> re.Pattern[str]:
    return re.compile(re.escape(text).replace(r"\*", ".*").replace(r"\?", "."), re.DOTALL)


def home() -> str:
    """The home directory from the password database; OpenSSH ignores HOME."""
    try:
        return pwd.getpwuid(os.getuid()).pw_dir
    except KeyError:
        return os.path.expanduser("~")


def _base(path: Path) -> Path:
    """The base directory for relative Includes (ssh_config(5))."""
    return SYSTEM.parent if path == SYSTEM else Path(home(), ".ssh")


def _split_patterns(text: str) -> Patterns | None:
    """Split a value up to a comment. Returns None for quoting other than one double-quoted word."""
    if match := re.fullmatch(r'"([^"\\]+)"', text):
        return (match[1],)
    if set("\"'\\") & set(text):
        return None
    words = text.split()
    end = next((at for at, word in enumerate(words) if word[0] == "#"), len(words))
    return tuple(words[:end])


def _stamp(path: str) -> tuple[int, int, int] | None:
    try:
        seen = os.stat(path)
    except OSError:
        return None
    return seen.st_mtime_ns, seen.st_size, seen.st_ino
