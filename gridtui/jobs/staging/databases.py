"""Recognise the files of an SQLite database. Without its journal, rows are missing or half written, so they travel together."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path

_JOURNAL_SUFFIXES = ("-wal", "-journal", "-shm")


def strip_journal_suffix(name: str) -> str:
    return re.sub(f"({'|'.join(_JOURNAL_SUFFIXES)})$", "", name)


def list_journals(path: Path) -> list[Path]:
    """Return the files that belong to an SQLite database. They have its newest rows, and would damage another of its name."""
    journals = [journal for suffix in _JOURNAL_SUFFIXES if os.path.isfile(journal := Path(f"{path}{suffix}"))]
    return journals if journals and _is_database(path) else []


def list_database(folder: Path, name: str) -> list[str]:
    """If `name` is a part of an SQLite database, return the parts that hold data."""
    base = strip_journal_suffix(name)
    return [base, f"{base}-wal", f"{base}-journal"] if _is_database(folder / base) else []


def _is_database(path: Path) -> bool:
    if os.path.isfile(path):
        with contextlib.suppress(OSError), path.open("rb") as stream:
            return stream.read(16) == b"SQLite format 3\0"
    return False
