"""Store the newest checkpoint of each job on the controller, and hand it to the next attempt.

The keeper decides when files are complete (`runner/checkpoints.sh`). A checkpoint is a directory `ATTEMPT.GENERATION`, which gets its name
only after all of its files have arrived.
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


class CheckpointStore:
    """The checkpoints of one job. Methods block, and raise OSError."""

    def __init__(self, directory: Path) -> None:
        self.incoming = directory / "incoming"
        self._directory = directory

    def find_newest(self) -> Path | None:
        names = [path.name for path in self._directory.glob("*.*") if re.fullmatch(r"[0-9]+\.[0-9]+", path.name)]
        return self._directory / max(names, key=_parse_name) if names else None

    def has(self, key: AttemptKey, generation: int) -> bool:
        newest = self.find_newest()
        return newest is not None and _parse_name(newest.name) >= (key.attempt, generation)

    def commit(self, key: AttemptKey, generation: int) -> None:
        """Replace the stored checkpoint with `incoming`."""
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
        """Return the files as inputs, and a script that restores their times: programs often resume from the newest."""
        newest = self.find_newest()
        if newest is None:
            return [], ""
        dated = sorted((path.lstat().st_mtime, str(path.relative_to(newest))) for path in newest.rglob("*"))
        script = "".join(
            f"touch -c -d @{time:.6f} {quote(f'work/{name}')} 2>/dev/null\n" for time, name in dated[-_MAX_DATED:]
        )
        return [Input(str(path), path.name) for path in sorted(newest.iterdir())], script

    def record_restored(self, entries: Sequence[InputEntry]) -> None:
        """Note the files that the current attempt starts with. Without this record, more files are set aside than needed."""
        rows = [(file.name, file.mode, file.digest, file.size) for file in entries if isinstance(file, InputFile)]
        links = [(link.name, link.target) for link in entries if isinstance(link, InputSymlink)]
        with contextlib.suppress(StateError):
            files.write_json(self._directory / "restored.json", {"schema": 1, "files": rows, "links": links})

    def read_restored(self) -> dict[str, InputEntry]:
        with contextlib.suppress(StateError, TypeError, LookupError):
            record = files.read_json(self._directory / "restored.json")
            return {row[0]: InputFile(*row) for row in record["files"]} | {
                row[0]: InputSymlink(*row) for row in record["links"]
            }
        return {}


def _parse_name(name: str) -> tuple[int, ...]:
    return tuple(map(int, name.split(".")))


def format_globs(patterns: Sequence[str]) -> str:
    """Return the patterns for the node's shell, one per line. Raises UsageError."""
    return "\n".join(glob for pattern in parse_patterns(patterns) for glob in _expand(pattern.parts))


def _expand(parts: Sequence[str], depth: int = MAX_DEPTH) -> Iterator[str]:
    if "**" not in parts:
        yield "/".join(parts)
        return
    at = parts.index("**")
    for count in range(depth + 1):
        yield from _expand([*parts[:at], *["*"] * count, *parts[at + 1 :]], depth - count)
