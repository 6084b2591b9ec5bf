"""Value types for staging, which is the transfer of a job's inputs and outputs.

File names are `str`, with surrogates for bytes that are not UTF-8 (PEP 383). A digest is a SHA-256 in hexadecimal. An
object is a file's content in a node's cache, named by its digest. The index is the archive that lays out a job's inputs
from such objects (index.py).
"""

from __future__ import annotations

import re
from collections.abc import Container, Mapping
from dataclasses import dataclass, field

from ...model import NOTHING, size

CACHE = "gridtui/jobs/cache"
"""The input cache on a node, relative to `${XDG_STATE_HOME:-~/.local/state}`."""
DATA_CACHE = "gridtui/workspaces/data"
"""Its counterpart for data sets, which has no limit: they expire with their last use (runner/workspace.sh)."""
EXIT_MISSING = 66
"""Exit status of `place.sh` for a missing or damaged input, which must be sent again (EX_NOINPUT)."""
EXIT_UNWRITABLE = 73
"""Exit status of `place.sh` if the job directory is not writable (EX_CANTCREAT)."""
OWN_DIRECTORY = ".gridtui"
"""Holds the replaced files of a project or an output directory."""
PARENT = ".gridtui-parent"
"""The directory in which a node returns what a job wrote to `..` (runner/files.sh)."""
INCOMPLETE_SUFFIX = ".gridtui-incomplete"
"""Of a checkpoint file that the job may have been writing when it was stopped (runner/checkpoints.sh)."""


@dataclass(frozen=True, slots=True)
class InputFile:
    """A regular file among a job's inputs."""

    name: str
    """Relative to the job directory."""
    mode: int
    digest: str
    size: int
    mtime: int | None = None
    """Nanoseconds since 1970. Only a project's job gets the times."""


@dataclass(frozen=True, slots=True)
class InputDirectory:
    """A directory among a job's inputs."""

    name: str
    mode: int


@dataclass(frozen=True, slots=True)
class InputSymlink:
    """A symbolic link that stays inside its input, except in a project."""

    name: str
    target: str


InputEntry = InputFile | InputDirectory | InputSymlink


@dataclass(frozen=True, slots=True)
class Manifest:
    """The inputs of a job at the time of the scan."""

    entries: tuple[InputEntry, ...] = ()
    sources: Mapping[str, str] = field(default_factory=lambda: NOTHING)
    """An absolute local path for each digest."""
    digests: Mapping[str, int] = field(default_factory=dict)
    """Size in bytes of each object that a node needs, including the index."""
    id: str = ""
    """The digest of the index; empty without inputs."""
    index: bytes = b""
    text: str = ""
    """POSIX sh script that fills `work/` when run in the attempt directory; empty without inputs."""

    def __bool__(self) -> bool:
        return bool(self.id)


@dataclass(frozen=True, slots=True)
class FetchedOutputs:
    """The result of fetching a job's outputs from its node."""

    names: tuple[str, ...] = ()
    """Files, links and empty directories (with a trailing slash), relative to the destination.

    Sanitise them before display.
    """
    troubles: tuple[str, ...] = ()
    """A sanitised message for each skipped file, up to 100."""
    size: int = 0
    """Bytes."""
    ok: bool = True
    """False if a retry could help (permissions, disk space). Skipping pipes or outside links is not a failure."""


def describe_progress(action: str, done_bytes: int, total_bytes: int, seconds: float = 0.0) -> str:
    """Return a text such as `copying inputs: 120 MB of 480 MB (25 %), 95 MB/s`. `seconds` is the time so far."""
    done_bytes = min(done_bytes, total_bytes)
    percent = 100 * done_bytes // max(1, total_bytes)
    text = f"{action}: {size(done_bytes)} of {size(total_bytes)} ({percent} %)"
    return f"{text}, {size(done_bytes / seconds)}/s" if seconds else text


def find_fraction(progress: str) -> float | None:
    """Return the fraction in a text of `describe_progress`, which may have come through the queue, or None."""
    match = re.search(r" \(([0-9]{1,3}) %\)", progress)
    return min(1.0, int(match[1]) / 100) if match else None


def is_within(name: str, tops: Container[str]) -> bool:
    """Whether a relative name, or one of its folders, is among `tops`."""
    while name and name not in tops:
        name = name.rpartition("/")[0]
    return bool(name)


def is_set_aside(name: str) -> bool:
    """Whether a directory entry is kept only for the user, so that no job gets it unasked."""
    return name == OWN_DIRECTORY or INCOMPLETE_SUFFIX in name


def link_stays_inside(name: str, target: str) -> bool:
    """Return whether the symbolic link `name`, relative to the root, stays inside the root.

    The target must be relative, and may climb only at its start and no higher than the root. Any chain of such links
    then stays inside too. A `..` after a name is rejected, because that name could itself be a link.
    """
    if not target or target.startswith("/"):
        return False

    components = [part for part in name.split("/") if part not in ("", ".")]
    depth = len(components) - 1  # how many directories the link may climb
    has_descended = False
    for part in target.split("/"):
        if part == "..":
            if has_descended or depth == 0:
                return False
            depth -= 1
        elif part not in ("", "."):
            has_descended = True
    return True
