"""Record which Slurm job belongs to which attempt, in `slurm.db` in the state directory.

Slurm forgets ended jobs and reuses their ids, and login nodes may change, so the record is on the controller. It also makes a key run only
once. An array is recorded under a random name and submitted on hold. It is then either confirmed and released, or abandoned, never both. An
abandoned array that appears late, for example after sbatch timed out, is cancelled without having run.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import astuple, dataclass
from typing import Any, Literal, TypeVar

from ...._base.store.database import Database
from ...model import AttemptKey

_MIGRATIONS = (
    """
    CREATE TABLE array (
        name TEXT PRIMARY KEY, cluster TEXT, login TEXT, user TEXT, root TEXT, id INTEGER, released INTEGER
    );
    CREATE TABLE task (
        key TEXT PRIMARY KEY, name TEXT REFERENCES array ON DELETE CASCADE, position INTEGER,
        node TEXT DEFAULT '', state TEXT DEFAULT 'open', kill_at REAL
    );
    CREATE INDEX task_name ON task (name);
    CREATE INDEX task_state ON task (state);
    CREATE TABLE upload (queue TEXT, number INTEGER, host TEXT, path TEXT, UNIQUE (host, path));
    """,
)
_SELECT = "SELECT key, position, node, state, kill_at, array.* FROM task JOIN array USING (name) WHERE "
_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class SlurmArray:
    """One call of sbatch."""

    name: str
    cluster: str
    login: str
    user: str
    root: str
    """The directory that contains the attempts' directories."""
    id: int = 0
    """0 until the array is confirmed."""
    released: bool = False


@dataclass(frozen=True, slots=True)
class SlurmTask:
    key: AttemptKey
    array: SlurmArray
    index: int | None
    """Slurm's array index."""
    node: str
    """Where it was last seen, by inventory name."""
    state: Literal["open", "kept", "forgotten"]
    """A forgotten task stays until its files are removed."""
    kill_at: float | None
    """The end of a cancelled task's grace period."""

    @property
    def id(self) -> str:
        return str(self.array.id) if self.index is None else f"{self.array.id}_{self.index}"

    @property
    def directory(self) -> str:
        return f"{self.array.root}/{self.key}"


class SlurmJournal:
    """Calls run in order on one thread. They raise StateError."""

    def __init__(self) -> None:
        self._thread: ThreadPoolExecutor | None = None
        self._database: Database | None = None

    async def _call(self, work: Callable[[Database], _T]) -> _T:
        def run() -> _T:
            self._database = self._database or Database.open("slurm", _MIGRATIONS)
            return work(self._database)

        self._thread = self._thread or ThreadPoolExecutor(1)
        return await asyncio.wrap_future(self._thread.submit(run))

    async def _write(self, *statements: tuple[str, Sequence[Sequence[object]]]) -> None:
        def write(database: Database) -> None:
            with database.write() as cursor:
                for sql, rows in statements:
                    cursor.executemany(sql, rows)

        if statements[0][1]:
            await self._call(write)

    async def _select(self, condition: str, values: Sequence[str]) -> list[SlurmTask]:
        return await self._call(
            lambda database: [
                _load_task(row) for value in values for row in database.rows(_SELECT + condition, (value,))
            ]
        )

    async def find(self, keys: Iterable[AttemptKey]) -> list[SlurmTask]:
        return await self._select("key = ?", list(map(str, keys)))

    async def list_tasks(self, queue: str) -> list[SlurmTask]:
        """Return the confirmed tasks that are not merely kept."""
        return await self._select("state IN ('open', 'forgotten') AND id AND substr(key, 1, 8) = ?", [queue])

    async def add(self, array: SlurmArray, indices: Mapping[AttemptKey, int | None]) -> None:
        rows = [(str(key), array.name, index) for key, index in indices.items()]
        await self._write(
            ("INSERT INTO array VALUES (?, ?, ?, ?, ?, ?, ?)", [astuple(array)]),
            ("INSERT INTO task (key, name, position) VALUES (?, ?, ?)", rows),
        )

    async def confirm(self, name: str, id: int) -> bool:
        """Return whether this job is the one that may run."""
        await self._write(("UPDATE array SET id = ? WHERE name = ? AND NOT id", [(id, name)]))
        sql = "SELECT 1 FROM array WHERE name = ? AND id = ?"
        return bool(await self._call(lambda database: database.value(sql, (name, id))))

    async def abandon(self, keys: Sequence[AttemptKey]) -> list[AttemptKey]:
        """Drop the unconfirmed arrays of these keys. Return the keys that are now certain not to run."""
        sql = "DELETE FROM array WHERE NOT id AND name = (SELECT name FROM task WHERE key = ?)"
        await self._write((sql, [(str(key),) for key in keys]))
        known = {task.key for task in await self.find(keys)}
        return [key for key in keys if key not in known]

    async def mark_released(self, names: Iterable[str]) -> None:
        await self._write(("UPDATE array SET released = 1 WHERE name = ?", [(name,) for name in names]))

    async def update(self, column: Literal["node", "state", "kill_at"], values: Mapping[AttemptKey, object]) -> None:
        sql = f"UPDATE task SET {column} = ? WHERE key = ?"  # noqa: S608 - a literal
        await self._write((sql, [(value, str(key)) for key, value in values.items()]))

    async def remove(self, tasks: Sequence[SlurmTask]) -> None:
        names = list({(task.array.name,) for task in tasks})
        await self._write(
            ("DELETE FROM task WHERE key = ?", [(str(task.key),) for task in tasks]),
            ("DELETE FROM array WHERE name = ? AND NOT EXISTS (SELECT 1 FROM task WHERE name = array.name)", names),
        )

    async def add_uploads(self, key: AttemptKey, hosts: Iterable[str], path: str) -> None:
        rows = [(key.queue, key.id.number, host, path) for host in hosts]
        await self._write(("INSERT OR IGNORE INTO upload VALUES (?, ?, ?, ?)", rows))

    async def list_unused_uploads(self, queue: str) -> list[tuple[int, str, str]]:
        """Return (submission, host, path) of inputs that no open task needs."""
        sql = (
            "SELECT number, host, path FROM upload WHERE queue = ? AND NOT EXISTS"
            " (SELECT 1 FROM task WHERE state = 'open' AND key LIKE queue || '.' || number || '.%')"
        )
        return await self._call(lambda database: database.rows(sql, (queue,)))

    async def remove_upload(self, host: str, path: str) -> None:
        await self._write(("DELETE FROM upload WHERE host = ? AND path = ?", [(host, path)]))

    async def close(self) -> None:
        thread = self._thread
        if thread:
            await asyncio.wrap_future(thread.submit(lambda: self._database.close() if self._database else None))
            thread.shutdown()
            self._thread = self._database = None


def _load_task(row: Sequence[Any]) -> SlurmTask:
    key = AttemptKey.parse(row[0])
    assert key is not None
    return SlurmTask(key, SlurmArray(*row[5:]), *row[1:5])
