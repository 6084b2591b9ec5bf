"""Recognise the files of an SQLite database.

A database may have journals beside it. Without them, rows are missing or half written, so they travel together.
"""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path

_JOURNAL_SUFFIXES = ("-wal", "-journal", "-shm")
_JOURNAL_SUFFIX = re.compile("(" + "|".join(_JOURNAL_SUFFIXES) + ")$")
_HEADER = b"SQLite format 3\0"


def strip_journal_suffix(name: str) -> str:
    """Return `a.db` for `a.db-wal`. The name of a file that is no journal stays as it is."""
    return _JOURNAL_SUFFIX.sub("", name)


def list_journals(path: Path) -> list[Path]:
    """Return the journals of a file, if it is an SQLite database.

    They have its newest rows, and would damage another database of the same name.
    """
    candidates = [Path(f"{path}{suffix}") for suffix in _JOURNAL_SUFFIXES]
    journals = [journal for journal in candidates if os.path.isfile(journal)]
    if journals and _is_database(path):
        return journals
    return []


def list_database(folder: Path, name: str) -> list[str]:
    """If `name` in `folder` is an SQLite database or one of its journals, return the names that may hold its data.

    These files need not exist. `-shm` is not among them, because it is only an index.
    """
    base = strip_journal_suffix(name)
    return [base, f"{base}-wal", f"{base}-journal"] if _is_database(folder / base) else []


def _is_database(path: Path) -> bool:
    if os.path.isfile(path):
        with contextlib.suppress(OSError), path.open("rb") as stream:
            return stream.read(len(_HEADER)) == _HEADER
    return False
