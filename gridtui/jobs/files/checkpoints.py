"""Store the newest checkpoint of each job on the controller, and hand it to the next attempt.

A checkpoint is a set of files from which a job can resume. The job's supervisor on the node (the keeper) decides when
they are complete, and numbers these sets: that is the generation (`runner/checkpoints.sh`). Here, a checkpoint is a
directory `ATTEMPT.GENERATION`, which gets its name only after all of its files have arrived.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

from ..._base.store import files
from ...errors import StateError
from ...ssh import quote
from ..model import AttemptKey, Input
from ..staging import parse_patterns
from ..staging.model import InputEntry, InputFile, InputSymlink

MAX_DEPTH = 8
"""Directories that `**` stands for; the node's shell has no such wildcard."""
_MAX_DATED = 1000
"""The number of files, the newest ones, whose times are restored."""


class CheckpointStore:
    """The checkpoints of one job. Methods block, and raise OSError."""

    def __init__(self, directory: Path) -> None:
        self.incoming = directory / "incoming"
        """Where a new checkpoint is fetched to, before `commit`."""
        self._directory = directory

    def find_newest(self) -> Path | None:
        """Return the directory of the newest checkpoint, or None if there is none."""
        names = [path.name for path in self._directory.glob("*.*") if re.fullmatch(r"[0-9]+\.[0-9]+", path.name)]
        return self._directory / max(names, key=_parse_name) if names else None

    def has(self, key: AttemptKey, generation: int) -> bool:
        """Whether this generation of the attempt's checkpoint, or a later checkpoint, is stored."""
        newest = self.find_newest()
        return newest is not None and _parse_name(newest.name) >= (key.attempt, generation)

    def commit(self, key: AttemptKey, generation: int) -> None:
        """Make the directory `incoming` the stored checkpoint, named after this attempt and generation.

        Its files are flushed to disk first, so that a crash cannot lose both the old checkpoint and the new one.
        """
        for path in self.incoming.rglob("*"):
            if not path.is_symlink():
                handle = os.open(path, os.O_RDONLY)
                try:
                    os.fsync(handle)
                finally:
                    os.close(handle)
        previous = self.find_newest()
        self.incoming.rename(self._directory / f"{key.attempt}.{generation}")
        if previous:
            shutil.rmtree(previous, ignore_errors=True)

    def remove(self) -> None:
        shutil.rmtree(self._directory, ignore_errors=True)

    def prepare_restore(self) -> tuple[list[Input], str]:
        """Return the files of the newest checkpoint as inputs, and a script that restores their times on the node.

        The times matter because programs often resume from the newest file.
        """
        newest = self.find_newest()
        if newest is None:
            return [], ""
        oldest_first = sorted((path.lstat().st_mtime, str(path.relative_to(newest))) for path in newest.rglob("*"))
        commands = []
        for mtime, name in oldest_first[-_MAX_DATED:]:
            quoted_path = quote(f"work/{name}")  # the job runs in work/
            commands.append(f"touch -c -d @{mtime:.6f} {quoted_path} 2>/dev/null\n")
        inputs = [Input(path=str(path), name=path.name) for path in sorted(newest.iterdir())]
        return inputs, "".join(commands)

    def record_restored(self, entries: Sequence[InputEntry]) -> None:
        """Record the checkpoint files that the current attempt starts with.

        When the job's results arrive, they may overwrite a local file that equals one of these files. Without the
        record, that file is moved to a backup folder first (see replacement.py). Nothing is lost then, so a failure to
        write the record is ignored.
        """
        rows = [(file.name, file.mode, file.digest, file.size) for file in entries if isinstance(file, InputFile)]
        links = [(link.name, link.target) for link in entries if isinstance(link, InputSymlink)]
        with contextlib.suppress(StateError):
            files.write_json(self._directory / "restored.json", {"schema": 1, "files": rows, "links": links})

    def read_restored(self) -> dict[str, InputEntry]:
        """Return what `record_restored` has noted, by name. The result is empty if the record is missing or damaged."""
        with contextlib.suppress(StateError, TypeError, LookupError):
            record = files.read_json(self._directory / "restored.json")
            # Each row begins with the name.
            restored_files = {row[0]: InputFile(*row) for row in record["files"]}
            restored_links = {row[0]: InputSymlink(*row) for row in record["links"]}
            return {**restored_files, **restored_links}
        return {}


def _parse_name(name: str) -> tuple[int, ...]:
    """Return the attempt and the generation in the name of a checkpoint: (2, 7) for `2.7`."""
    return tuple(map(int, name.split(".")))


def format_globs(patterns: Sequence[str]) -> str:
    """Return the patterns for the node's shell, one per line. Raises UsageError."""
    globs: list[str] = []
    for pattern in parse_patterns(patterns):
        globs += _expand(pattern.parts)
    return "\n".join(globs)


def _expand(parts: Sequence[str], depth: int = MAX_DEPTH) -> Iterator[str]:
    """Yield globs without `**` for the parts of a pattern: `a/b`, `a/*/b`, `a/*/*/b` and so on for `a/**/b`.

    All `**` of the pattern together stand for at most `depth` directories.
    """
    if "**" not in parts:
        yield "/".join(parts)
        return
    position = parts.index("**")
    before = parts[:position]
    after = parts[position + 1 :]
    for count in range(depth + 1):
        stars = ["*"] * count
        yield from _expand([*before, *stars, *after], depth - count)
