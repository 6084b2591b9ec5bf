"""What the queue stores about engines: their outages, their answers to requests, and the drains forwarded to them.

An *engine* runs jobs: gridtui's own over SSH, or a *self-placing* scheduler such as Slurm, which chooses the nodes
itself. A *drained* node gets no new jobs. Names of nodes and engines are stored *qualified*, which means together with
their inventory.

An *attempt* is one start of a job. It is *lost* if its node went away with it; the node may still return with its
result. Its column `kept` lists its files that are still on its node, and `peers` its further nodes. A job's column
`wish` has what the user has requested, such as "cancel", and `why` has the reason that users see.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from ..._base.store.database import Database
from ...model import clean
from ..model import AttemptKey
from .queries import select_engines
from .schema import collect_nodes, decode_spec
from .scope import Scope
from .transaction import ACTIVE, element_of, job_id

_KEY = "number = ? AND element = ? AND attempt = ?"


class EngineRecords:
    """`Queue.engines`: the stored state of the engines. Nothing here changes the state of a job.

    Methods raise StateError.
    """

    def __init__(self, database: Database, scope: Scope) -> None:
        self._database = database
        self._scope = scope

    def _read_own(self, sql: str, parameters: Sequence[object] = ()) -> list[tuple[Any, ...]]:
        """Run a query whose first column is a qualified name. Return this inventory's rows, with the plain name."""
        rows = []
        for stored_name, *other_columns in self._database.rows(sql, parameters):
            name = self._scope.find_name(stored_name)
            if name is not None:
                rows.append((name, *other_columns))
        return rows

    def _write(self, sql: str, rows: Iterable[tuple[object, ...]]) -> None:
        """Run a statement once for each row of parameters, in one transaction."""
        values = list(rows)
        if values:
            with self._database.write() as cursor:
                cursor.executemany(sql, values)

    def active(self) -> list[str]:
        """Return the engines that have attempts."""
        with self._database.read() as cursor:
            return select_engines(cursor, self._scope)

    def used_nodes(self, engine: str) -> set[str]:
        """Return the nodes that have had attempts of the engine, or of an unrecorded one."""
        rows = self._database.rows(
            f"""
            SELECT DISTINCT node, peers
            FROM attempt
            JOIN submission USING (number)
            WHERE engine IN (?, '') AND {self._scope.condition}
            """,
            (engine,),
        )
        return collect_nodes(rows)

    def list_unfetched(self) -> dict[AttemptKey, str]:
        """Return the attempts that may still have something on a node, each with that node.

        There are three kinds: attempts with `kept` files, lost attempts whose job could still use their result, and
        those of `list_stranded`. The node is "" if a scheduler has chosen it.
        """
        rows = self._database.rows(
            f"""
            SELECT inventory, number, element, a.attempt, CASE WHEN self_placed THEN '' ELSE a.node END
            FROM attempt a
            JOIN job USING (number, element)
            JOIN submission USING (number)
            WHERE (kept <> '' OR (a.lost AND state NOT IN ('succeeded', 'cancelled')))
              AND {self._scope.condition}
            """
        )
        unfetched = {}
        for inventory, number, element, attempt, node in rows:
            key = AttemptKey(inventory, job_id(number, element), attempt)
            unfetched[key] = node
        return unfetched | self.list_stranded()

    def list_stranded(self) -> dict[AttemptKey, str]:
        """Return the lost attempts that may have left files on their nodes, each with its node.

        Their nodes never reported an end, so the queue has no list of these files. Only jobs that run in a project
        folder or save checkpoints have files that are worth keeping; see dispatch/salvage.py.
        """
        # An attempt that has ended with neither a cause nor an exit status was lost too.
        rows = self._database.rows(
            f"""
            SELECT inventory, number, element, attempt, node, body
            FROM attempt a
            JOIN spec USING (number)
            JOIN submission USING (number)
            WHERE engine = 'ssh'
              AND kept = ''
              AND (a.lost OR a.ended AND cause IS NULL AND exit IS NULL)
              AND {self._scope.condition}
            """
        )
        stranded = {}
        for inventory, number, element, attempt, node, body in rows:
            spec = decode_spec(body)
            if spec.project or spec.checkpoints:
                key = AttemptKey(inventory, job_id(number, element), attempt)
                stranded[key] = node
        return stranded

    def used(self, since: float = 0.0) -> list[str]:
        """Return the self-placing engines that got attempts after `since`, and may still have some."""
        return [name for (name,) in self._read_own("SELECT engine FROM engine_use WHERE last > ?", (since,))]

    def add_use(self, engine: str, now: float) -> None:
        """Store that a self-placing engine has just got attempts, so that `used` lists it."""
        self._write("REPLACE INTO engine_use VALUES (?, ?)", [(self._scope.qualify(engine), now)])

    def drop_use(self, engine: str) -> None:
        self._write("DELETE FROM engine_use WHERE engine = ?", [(self._scope.qualify(engine),)])

    def adopt(self, keys: Iterable[AttemptKey], engine: str, self_placed: bool) -> None:
        """Set the engine of those attempts that were stored without one."""
        self._write(
            f"UPDATE attempt SET engine = ?, self_placed = ? WHERE {_KEY} AND engine = ''",
            ((engine, self_placed, *_columns(key)) for key in keys),
        )

    def set_outage(self, engine: str, reason: str) -> None:
        """Store why an engine is unavailable, which its jobs then show. An empty reason ends the outage."""
        if reason:
            self._write("REPLACE INTO outage VALUES (?, ?)", [(self._scope.qualify(engine), clean(reason, limit=400))])
        else:
            self._write("DELETE FROM outage WHERE engine = ?", [(self._scope.qualify(engine),)])

    def clear_outages(self) -> None:
        for (engine,) in self._read_own("SELECT engine FROM outage"):
            self.set_outage(engine, "")

    def set_notes(self, notes: Mapping[AttemptKey, str]) -> None:
        """Show notes as the reasons of active jobs, until the next change or request."""
        placeholders = ", ".join("?" * len(ACTIVE))
        rows = ((clean(note, limit=300), *_columns(key), *ACTIVE) for key, note in notes.items())
        self._write(f"UPDATE job SET why = ? WHERE {_KEY} AND state IN ({placeholders})", rows)

    def drop_requests(self, keys: Iterable[AttemptKey], request: str) -> None:
        """Stop sending a request that the engine has answered."""
        self._write(f"UPDATE job SET wish = '' WHERE {_KEY} AND wish = ?", ((*_columns(key), request) for key in keys))

    def drain_requests(self) -> dict[tuple[bool, str], list[str]]:
        """Return the nodes whose drain or undrain the engines have not been told yet.

        They are grouped by (drained, reason), where `drained` is False for an undrain.
        """
        requests: dict[tuple[bool, str], list[str]] = {}
        for node, drained, why in self._read_own("SELECT node, drained, why FROM drain_request"):
            requests.setdefault((bool(drained), why), []).append(node)
        return requests

    def drop_drain_requests(self, nodes: Iterable[str], drained: bool) -> None:
        """Forget requests that were forwarded: the drains of these nodes, or their undrains if not `drained`."""
        rows = ((self._scope.qualify(node), drained) for node in nodes)
        self._write("DELETE FROM drain_request WHERE node = ? AND drained = ?", rows)

    def own_drains(self) -> dict[str, dict[str, bool]]:
        """Return the nodes that this queue has drained, by engine.

        An example is `{"slurm": {"node1": True}}`. True means that the engine showed gridtui's reason for the drain. If
        it later shows another reason, someone else has drained the node again.
        """
        drains: dict[str, dict[str, bool]] = {}
        for engine, node, marked in self._read_own("SELECT engine, node, marked FROM engine_drain"):
            drains.setdefault(engine, {})[node] = bool(marked)
        return drains

    def add_own_drains(self, engine: str, marked: Mapping[str, bool]) -> None:
        """Store that this queue has drained nodes in an engine. `marked` is as in the result of `own_drains`."""
        rows = ((self._scope.qualify(engine), node, is_marked) for node, is_marked in marked.items())
        self._write("REPLACE INTO engine_drain VALUES (?, ?, ?)", rows)

    def drop_own_drains(self, engine: str, nodes: Iterable[str]) -> None:
        rows = ((self._scope.qualify(engine), node) for node in nodes)
        self._write("DELETE FROM engine_drain WHERE engine = ? AND node = ?", rows)


def _columns(key: AttemptKey) -> tuple[int, int, int]:
    """Return the parameters for the condition `_KEY`."""
    return key.id.number, element_of(key.id), key.attempt
