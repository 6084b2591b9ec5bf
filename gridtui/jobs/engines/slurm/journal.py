"""Record which Slurm job belongs to which attempt (one run of a gridtui job), in `slurm.db` in the state directory.

The record is on this machine, because Slurm forgets ended jobs and reuses their ids, and login nodes may change.

The journal also makes sure that an attempt runs only once. An array is recorded under a random name, and submitted on
hold. It is then either *confirmed* (its id is recorded) and released, or *abandoned* (its record is deleted), never
both. An abandoned array that appears late, for example after sbatch timed out, is cancelled without having run.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import astuple, dataclass
from typing import Any, Literal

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


@dataclass(frozen=True, slots=True)
class SlurmArray:
    """What one call of sbatch has submitted: an array of jobs, or a single job."""

    name: str
    cluster: str
    login: str
    user: str
    root: str
    """The directory that contains the attempts' directories."""
    id: int = 0
    """Slurm's job id. It is 0 until the array is confirmed."""
    released: bool = False


@dataclass(frozen=True, slots=True)
class SlurmTask:
    """Our record of one attempt in an array."""

    key: AttemptKey
    array: SlurmArray
    index: int | None
    """Slurm's array index, or None for a single job."""
    node: str
    """The inventory's name of the node where it was last seen, or ""."""
    state: Literal["open", "kept", "forgotten"]
    """An open task is reported. A kept one only has files to fetch. A forgotten one stays until they are removed."""
    kill_at: float | None
    """When the grace period of a cancelled task ends. It is None if the task is not cancelled."""

    @property
    def id(self) -> str:
        """The id that Slurm shows: `41`, or `41_2` for an element of an array."""
        return str(self.array.id) if self.index is None else f"{self.array.id}_{self.index}"

    @property
    def directory(self) -> str:
        return f"{self.array.root}/{self.key}"


class SlurmJournal:
    """The database of arrays, tasks and uploaded inputs. Calls run in order on one thread, and raise StateError."""

    def __init__(self) -> None:
        self._thread: ThreadPoolExecutor | None = None
        self._database: Database | None = None

    async def _call[T](self, work: Callable[[Database], T]) -> T:
        """Run `work` on the database's thread, and return its result. The first call opens the database."""

        def run() -> T:
            if not self._database:
                self._database = Database.open("slurm", _MIGRATIONS)
            return work(self._database)

        if not self._thread:
            self._thread = ThreadPoolExecutor(1)
        return await asyncio.wrap_future(self._thread.submit(run))

    async def _write(self, *statements: tuple[str, Sequence[Sequence[object]]]) -> None:
        """Run statements in one transaction. Each is its SQL and the rows of parameters to run it with.

        If the first statement has no rows, there is nothing to change, so none of the statements runs.
        """

        def write(database: Database) -> None:
            with database.write() as cursor:
                for sql, rows in statements:
                    cursor.executemany(sql, rows)

        _, first_rows = statements[0]
        if first_rows:
            await self._call(write)

    async def _select(self, condition: str, values: Sequence[str]) -> list[SlurmTask]:
        """Return the tasks that meet an SQL condition with one `?`. The query runs once for each of `values`."""

        def select(database: Database) -> list[SlurmTask]:
            tasks: list[SlurmTask] = []
            for value in values:
                rows = database.rows(_SELECT + condition, (value,))
                tasks += [_load_task(row) for row in rows]
            return tasks

        return await self._call(select)

    async def find(self, keys: Iterable[AttemptKey]) -> list[SlurmTask]:
        """Return the tasks of those keys that have one, whatever their state."""
        return await self._select("key = ?", [str(key) for key in keys])

    async def list_tasks(self, queue: str) -> list[SlurmTask]:
        """Return a queue's tasks in confirmed arrays, except for the kept ones."""
        # `id` is the array's, and is 0 until it is confirmed. A key begins with the 8 characters of its queue.
        return await self._select("state IN ('open', 'forgotten') AND id AND substr(key, 1, 8) = ?", [queue])

    async def add(self, array: SlurmArray, indices: Mapping[AttemptKey, int | None]) -> None:
        """Record a new array, and a task for each key, with its index in the array."""
        rows = [(str(key), array.name, index) for key, index in indices.items()]
        await self._write(
            ("INSERT INTO array VALUES (?, ?, ?, ?, ?, ?, ?)", [astuple(array)]),
            ("INSERT INTO task (key, name, position) VALUES (?, ?, ?)", rows),
        )

    async def confirm(self, name: str, id: int) -> bool:
        """Record the id that Slurm has given to the array `name`, and return whether that Slurm job may run.

        It may not if the array was abandoned, or already has another id.
        """
        await self._write(("UPDATE array SET id = ? WHERE name = ? AND NOT id", [(id, name)]))
        sql = "SELECT 1 FROM array WHERE name = ? AND id = ?"
        return bool(await self._call(lambda database: database.value(sql, (name, id))))

    async def abandon(self, keys: Sequence[AttemptKey]) -> list[AttemptKey]:
        """Drop the unconfirmed arrays of these keys. Return the keys that now have no task, and so cannot run."""
        # `id` is 0 until the array is confirmed. Deleting an array deletes its tasks too.
        sql = "DELETE FROM array WHERE NOT id AND name = (SELECT name FROM task WHERE key = ?)"
        await self._write((sql, [(str(key),) for key in keys]))
        known = {task.key for task in await self.find(keys)}
        return [key for key in keys if key not in known]

    async def mark_released(self, names: Iterable[str]) -> None:
        await self._write(("UPDATE array SET released = 1 WHERE name = ?", [(name,) for name in names]))

    async def update(self, column: Literal["node", "state", "kill_at"], values: Mapping[AttemptKey, object]) -> None:
        """Set one column of several tasks, each to its own value."""
        sql = f"UPDATE task SET {column} = ? WHERE key = ?"  # noqa: S608 - a literal
        await self._write((sql, [(value, str(key)) for key, value in values.items()]))

    async def remove(self, tasks: Sequence[SlurmTask]) -> None:
        """Delete tasks, and their arrays if those have no others."""
        names = list({(task.array.name,) for task in tasks})
        await self._write(
            ("DELETE FROM task WHERE key = ?", [(str(task.key),) for task in tasks]),
            ("DELETE FROM array WHERE name = ? AND NOT EXISTS (SELECT 1 FROM task WHERE name = array.name)", names),
        )

    async def add_uploads(self, key: AttemptKey, hosts: Iterable[str], path: str) -> None:
        """Record that these hosts may have the inputs of this attempt's submission, in the folder `path`."""
        rows = [(key.queue, key.id.number, host, path) for host in hosts]
        await self._write(("INSERT OR IGNORE INTO upload VALUES (?, ?, ?, ?)", rows))

    async def list_unused_uploads(self, queue: str) -> list[tuple[int, str, str]]:
        """Return (submission, host, path) of inputs that no open task needs."""
        # An attempt's key begins with `QUEUE.NUMBER.`, where NUMBER is its submission.
        sql = (
            "SELECT number, host, path FROM upload WHERE queue = ? AND NOT EXISTS"
            " (SELECT 1 FROM task WHERE state = 'open' AND key LIKE queue || '.' || number || '.%')"
        )
        return await self._call(lambda database: database.rows(sql, (queue,)))

    async def remove_upload(self, host: str, path: str) -> None:
        await self._write(("DELETE FROM upload WHERE host = ? AND path = ?", [(host, path)]))

    async def close(self) -> None:
        def close_database() -> None:
            if self._database:
                self._database.close()

        thread = self._thread
        if thread:
            await asyncio.wrap_future(thread.submit(close_database))
            thread.shutdown()
            self._thread = None
            self._database = None


def _load_task(row: Sequence[Any]) -> SlurmTask:
    """Return the task in a row of `_SELECT`."""
    key_text, index, node, state, kill_at, *array_columns = row
    key = AttemptKey.parse(key_text)
    assert key is not None
    return SlurmTask(key, SlurmArray(*array_columns), index, node, state, kill_at)
