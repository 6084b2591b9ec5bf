"""Finds shipped and user playbooks and reads their leading comments.

The leading comment is the description. Its first line is the title if the first play has no name. It may contain markers, one per line: `#
gridtui: cuts the link`, `# gridtui: reboots nodes`, `# gridtui: can be undone`.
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
"""Shipped playbooks that yield to a user's playbook of the same name, because that name worked in an earlier release."""

_HEADER_BYTES = 16 << 10
"""Enough for the leading comment and the name of the first play."""
_MARK = re.compile(r"#\s*gridtui:\s*(.*?)\s*", re.ASCII)
_NAME = re.compile(r"-?\s+name:\s*(.+?)\s*")
_PLAY = re.compile(r"(-\s+(\S+:|\{)|-\s*$)")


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
            path = Path(word).expanduser()
            if not path.is_file():
                raise UsageError(f"cannot find playbook {word}: no such file")
            try:
                inputs.check_size(path.stat().st_size)
            except OSError as error:
                raise UsageError(f"cannot read playbook {word}: {error.strerror}") from None
            return read_one(path, name=word)
        if word in self.twice:
            places = " and ".join(str(path) for path in self.twice[word])
            raise UsageError(f"ambiguous playbook {word}: found {places}", hint="specify its path")
        if word not in self.playbooks:
            import difflib

            near = difflib.get_close_matches(word, self.playbooks, 1)
            hint = f"did you mean {near[0]}?" if near else "see `gridtui playbook list`; a path must contain /"
            raise UsageError(f"unknown playbook {word}", hint=hint)
        return self.playbooks[word]


def shipped() -> Path:
    """Return the directory of the shipped playbooks, in the wheel or in the repository."""
    here = Path(__file__).resolve().parent
    beside = here / "shipped"
    return beside if beside.is_dir() else here.parent.parent / "playbooks"


def read(paths: Sequence[str] = (), own: Path | None = None) -> Catalogue:
    """Read the user's playbooks (`paths`: directories or files), then the shipped ones. `own` replaces the shipped directory."""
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
        if playbook.name not in ADDED or playbook.name not in by_name:
            by_name.setdefault(playbook.name, []).append(playbook)
    duplicates: dict[str, tuple[Path, ...]] = {}
    for name, playbooks in by_name.items():
        if len({os.path.realpath(playbook.path) for playbook in playbooks}) > 1:
            duplicates[name] = tuple(playbook.path for playbook in playbooks)
            places = " and ".join(str(path) for path in duplicates[name])
            warnings.append(f"ambiguous playbook {name}: found {places}")
    return Catalogue({name: by_name[name][0] for name in sorted(by_name)}, duplicates, tuple(warnings))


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
    """Read a playbook's title, description and markers. Ansible reports an unreadable file later."""
    name = name or path.stem
    title = ""
    marks = set()
    comment: list[str] = []
    for line in analysis.read_start(path, _HEADER_BYTES).splitlines():
        text = line.strip()
        if text in ("---", ""):
            if comment and not text:
                comment.append("")
            continue
        if text.startswith("#"):
            if mark := _MARK.fullmatch(text):
                marks.add(mark[1].lower())
            else:
                comment.append(clean(text[1:].strip(), 500))
            continue
        if not _PLAY.match(line) and not line.startswith((" ", "-")):
            break
        named = _NAME.fullmatch(line)
        if named and not title:
            title = clean(named[1].strip("\"'"), 200)
            break
    while comment and not comment[-1]:
        comment.pop()
    if not title and comment:
        title = comment.pop(0)
    description = "\n".join(comment).strip("\n")
    return Playbook(
        name,
        path.absolute(),
        title,
        description,
        shipped=shipped,
        cuts=CUTS in marks,
        reboots=REBOOTS in marks,
        undoable=UNDOABLE in marks,
    )


def _is_playbook(path: Path) -> bool:
    """Whether a YAML file is a list of plays, as opposed to variables or requirements."""
    for line in analysis.read_start(path, _HEADER_BYTES).splitlines():
        text = line.strip()
        if text and text != "---" and not text.startswith("#"):
            return bool(_PLAY.match(line)) and not path.name.startswith((".", "requirements"))
    return False
