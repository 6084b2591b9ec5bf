"""The open `queue.db` that the parts of one `Queue` share, with its caches."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path

from ..._base.store.database import Database
from ..model import ReadyJobs
from . import submissions
from .ready import ReadyCache, SpecCache
from .scope import Scope
from .transaction import QueueTransaction

NAME = "queue"
"""The file's name, without `.db`."""
SHORT_LOCK_TIMEOUT = 0.05
"""Seconds. Submitters lock the file for milliseconds, and this delay is not noticeable in the dashboard."""


class QueueConnection:
    """A connection to the queue's file for one inventory. Its transactions keep the caches up to date."""

    def __init__(self, database: Database, folder: Path, scope: Scope) -> None:
        self.database = database
        self.folder = folder
        self.scope = scope
        self.specs = SpecCache()
        self._ready: ReadyCache | None = None

    @contextlib.contextmanager
    def transaction(self, now: float | None = None) -> Iterator[QueueTransaction]:
        """Change jobs atomically. At the end, the jobs that depend on the changed ones are updated too."""
        with self.database.write() as cursor:
            tx = QueueTransaction(cursor, self.scope, time.time() if now is None else now)
            yield tx
            submissions.update_dependants(tx)
            tx.close()  # writes the collected counts of jobs by state
        if self._ready:  # the transaction is committed now, so the cache of ready jobs may follow it
            self._ready.apply(tx)

    def list_ready(self, now: float) -> list[ReadyJobs]:
        """Return the jobs that could start now. The first call fills a cache, which only a dispatcher needs."""
        if self._ready is None:
            self._ready = ReadyCache(self.database, self.specs, self.scope)
        return self._ready.list_submissions(now)
