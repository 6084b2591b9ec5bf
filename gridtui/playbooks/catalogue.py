"""Finds playbooks and reads their leading comments. "Shipped" playbooks come with gridtui; the others are the user's.

The leading comment is the description. Its first line is the title if the first play has no name. It may contain
markers, one per line:

    # gridtui: cuts the link
    # gridtui: reboots nodes
    # gridtui: can be undone
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from .._base import inputs
from ..errors import UsageError
from ..model import clean
from . import analysis
from .model import Playbook

CUTS = "cuts the link"
REBOOTS = "reboots nodes"
UNDOABLE = "can be undone"
SUFFIXES = (".yml", ".yaml")
ADDED = ("gossip", "htcondor", "policy", "slurm", "users", "visibility")
"""Shipped playbooks that early releases lacked. A user's playbook of the same name wins, so that it keeps working."""

_HEADER_BYTES = 16 << 10
"""Enough for the leading comment and the name of the first play."""
_MARKER = re.compile(r"#\s*gridtui:\s*(.*?)\s*", re.ASCII)
"""A line such as `# gridtui: reboots nodes`."""
_NAME = re.compile(r"-?\s+name:\s*(.+?)\s*")
"""A line such as `- name: Install nginx`, with or without the dash."""
_PLAY_START = re.compile(r"(-\s+(\S+:|\{)|-\s*$)")
"""The first line of a play: `- hosts: all`, `- {hosts: all}`, or a dash alone."""


@dataclass(frozen=True, slots=True)
class Catalogue:
    """The playbooks that can be run by name."""

    playbooks: Mapping[str, Playbook] = field(default_factory=dict)
    """Sorted by name. For a duplicate name, the first one found."""
    twice: Mapping[str, tuple[Path, ...]] = field(default_factory=dict)
    """Duplicate names and their paths."""
    warnings: tuple[str, ...] = ()
    """One line for each missing path and duplicate name."""

    def find(self, word: str) -> Playbook:
        """Find a playbook by name, or by a path that contains `/` or ends in .yml.

        Raises UsageError, also for a duplicate name.
        """
        if "/" in word or word.endswith(SUFFIXES):
            return _read_given_path(word)
        if word in self.twice:
            places = " and ".join(str(path) for path in self.twice[word])
            raise UsageError(f"ambiguous playbook {word}: found {places}", hint="specify its path")
        if word not in self.playbooks:
            import difflib

            similar = difflib.get_close_matches(word, self.playbooks, n=1)
            hint = f"did you mean {similar[0]}?" if similar else "see `gridtui playbook list`; a path must contain /"
            raise UsageError(f"unknown playbook {word}", hint=hint)
        return self.playbooks[word]


def _read_given_path(text: str) -> Playbook:
    """Read the playbook at a path that the user has typed. Raises UsageError."""
    path = Path(text).expanduser()
    if not path.is_file():
        raise UsageError(f"cannot find playbook {text}: no such file")
    try:
        inputs.check_size(path.stat().st_size)  # raises OSError for a file that is too large
    except OSError as error:
        raise UsageError(f"cannot read playbook {text}: {error.strerror}") from None
    return read_one(path, name=text)


def shipped() -> Path:
    """Return the directory of the shipped playbooks, in the wheel or in the repository."""
    package = Path(__file__).resolve().parent
    in_wheel = package / "shipped"
    in_repository = package.parent.parent / "playbooks"
    return in_wheel if in_wheel.is_dir() else in_repository


def read(paths: Sequence[str] = (), own: Path | None = None) -> Catalogue:
    """Build the catalogue from the user's playbooks and the shipped ones.

    `paths` are the user's directories or files. `own` replaces the directory of the shipped playbooks.
    """
    by_name: dict[str, list[Playbook]] = {}
    warnings: list[str] = []
    for text in paths:
        location = Path(text).expanduser()
        if not location.exists():
            warnings.append(f"playbooks.paths: {text} does not exist")
            continue
        for playbook in _scan_path(location, shipped=False):
            by_name.setdefault(playbook.name, []).append(playbook)

    for playbook in _scan_path(own or shipped(), shipped=True):
        is_overridden = playbook.name in ADDED and playbook.name in by_name
        if not is_overridden:
            by_name.setdefault(playbook.name, []).append(playbook)

    duplicates: dict[str, tuple[Path, ...]] = {}
    for name, playbooks in by_name.items():
        # A file that was found twice, as through a symbolic link, is no duplicate.
        distinct_files = {os.path.realpath(playbook.path) for playbook in playbooks}
        if len(distinct_files) > 1:
            duplicates[name] = tuple(playbook.path for playbook in playbooks)
            places = " and ".join(str(path) for path in duplicates[name])
            warnings.append(f"ambiguous playbook {name}: found {places}")

    first_of_each_name = {name: by_name[name][0] for name in sorted(by_name)}
    return Catalogue(first_of_each_name, duplicates, tuple(warnings))


def _scan_path(location: Path, *, shipped: bool) -> Iterator[Playbook]:
    """Yield the playbooks at a path. Subdirectories hold roles and variables, and are not searched."""
    files: Iterable[Path] = [location]
    if location.is_dir():
        try:
            files = sorted(path for path in location.iterdir() if path.suffix in SUFFIXES and path.is_file())
        except OSError:
            return
    for path in files:
        if _is_playbook(path):
            yield read_one(path, shipped=shipped)


def read_one(path: Path, *, name: str = "", shipped: bool = False) -> Playbook:
    """Read a playbook's title, description and markers. Ansible reports an unreadable file later.

    `name` is what the playbook is called, by default its file name without the suffix.
    """
    title, comment, markers = _parse_header(analysis.read_start(path, _HEADER_BYTES))
    if not title and comment:
        title = comment.pop(0)
    description = "\n".join(comment).strip("\n")

    return Playbook(
        name or path.stem,
        path.absolute(),
        title,
        description,
        shipped=shipped,
        cuts=CUTS in markers,
        reboots=REBOOTS in markers,
        undoable=UNDOABLE in markers,
    )


def _parse_header(header: str) -> tuple[str, list[str], set[str]]:
    """Parse the start of a playbook, up to the first `name:`.

    Return that name (or ""), the lines of the comment without their `#`, and the markers.
    """
    name = ""
    comment: list[str] = []
    markers = set()
    for line in header.splitlines():
        text = line.strip()
        if text == "---":
            continue
        if not text:
            if comment:
                comment.append("")  # a new paragraph
        elif match := _MARKER.fullmatch(text):
            markers.add(match[1].lower())
        elif text.startswith("#"):
            comment.append(clean(text.removeprefix("#").strip(), 500))
        elif not line.startswith((" ", "-")):
            break  # not a list of plays
        elif match := _NAME.fullmatch(line):
            name = clean(match[1].strip("\"'"), 200)
            break
    return name, comment, markers


def _is_playbook(path: Path) -> bool:
    """Whether a YAML file is a list of plays, as opposed to variables or requirements."""
    for line in analysis.read_start(path, _HEADER_BYTES).splitlines():
        text = line.strip()
        if text in ("", "---") or text.startswith("#"):
            continue
        # The first line with content decides. Ansible Galaxy's requirements.yml is a list too.
        return bool(_PLAY_START.match(line)) and not path.name.startswith((".", "requirements"))
    return False
