"""Persistent state: the state directory, atomic files, locks and SQLite databases.

Failures raise StateError, or LockedError for a held lock, with a one-line message and a hint. `spare` has files and
locks that keep working when the directory fails.
"""

from __future__ import annotations

from ..compat import install_aliases
from .files import ensure_state_dir, lock, read_json, write, write_json

__all__ = ["ensure_state_dir", "lock", "read_json", "write", "write_json"]


install_aliases(__name__)
