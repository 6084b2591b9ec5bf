"""Which list of `-i HOST,HOST,` the queue works for. '' stands for any other inventory.

A dispatcher sends every job to its own nodes, so a list gets the queue only for itself.
Inventory files share it with a warning: one may be a copy or a part of the other, and scripts rely on that.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from ..._base.store import files
from ...errors import UsageError
from ..model import ENDED, JobState
from .lease import DispatcherInfo


class QueueOwners:
    """All methods raise StateError."""

    def __init__(self, folder: Path, count_jobs: Callable[[], Mapping[JobState, int]]) -> None:
        self._path, self._count_jobs = folder / "queue-hosts.json", count_jobs

    def claim(self, action: str, hosts: str, holder: DispatcherInfo | None = None) -> None:
        """Raises UsageError if another owner has unfinished jobs, or the lease."""
        document = self._read()
        if (owner := document["list"]) == hosts:
            return
        if cause := self._describe_use(holder):
            command = "gridtui" + f" -i {shlex.quote(owner)}" * bool(owner) + " job dispatch --until-done"
            fix = "quit that dashboard or dispatcher" if holder else f"finish them with `{command}`"
            if action == "submit":
                fix += ", or use that -i too" if owner else ", or leave out -i and choose nodes with -w"
            raise UsageError(f"cannot {action}: {cause} for {_name_owner(owner)}", hint=fix)
        files.write_json(self._path, document | {"list": hosts})

    def note_inventory(self, sources: Sequence[Path], holder: DispatcherInfo | None) -> str:
        """Remember the inventory, unless another process dispatches. Returns a warning if the queue works for another one, else ''."""
        document, paths = self._read(), sorted(str(source.resolve()) for source in sources)
        if document["list"] or not paths:
            return ""
        current = document | {
            "files": paths,
            "sources": [str(source.absolute()) for source in sources],
        }  # later ones override
        if not holder and current != document:
            files.write_json(self._path, current)
        if (before := document["files"]) and before != paths and (cause := self._describe_use(holder)):
            return f"{cause} for another inventory, {', '.join(before)}; all jobs use the nodes and logins of the dispatcher's inventory"
        return ""

    def find_sources(self) -> tuple[Path, ...]:
        """Return the inventory that the queue works for; nothing if it is unknown or gone."""
        from ...inventory.host_list import store_host_list

        document = self._read()
        paths = (
            (store_host_list(document["list"]),) if document["list"] else tuple(map(Path, document.get("sources", ())))
        )
        return paths if all(path.exists() for path in paths) else ()

    def _describe_use(self, holder: DispatcherInfo | None) -> str:
        if holder:
            return f"process {holder.pid} dispatches"
        has_jobs = any(count for state, count in self._count_jobs().items() if state not in ENDED)
        return "the queue has unfinished jobs" if has_jobs else ""

    def require_owner(self, numbers: Iterable[int], hosts: str) -> None:
        """Raises UsageError unless the jobs were submitted with this list."""
        for owner in sorted(self._find_owners(numbers) - {hosts}):
            fix = f"use -i {shlex.quote(owner)}" if owner else "leave out -i"
            raise UsageError(f"cannot retry: the job was submitted for {_name_owner(owner)}", hint=fix)

    def claim_for_retry(self, numbers: Iterable[int], holder: DispatcherInfo | None) -> None:
        """Jobs return to the owner that has submitted them. Raises UsageError."""
        if len(owners := self._find_owners(numbers)) > 1:
            raise UsageError("cannot retry these jobs together: they were submitted with different -i HOST,HOST,")
        for hosts in owners:
            self.claim("retry", hosts, holder)

    def note_submissions(self, numbers: Sequence[int], hosts: str) -> None:
        """Only the first number after a change of the owner is stored."""
        if numbers and self._find_owners(numbers) != {hosts}:
            document = self._read()
            files.write_json(self._path, document | {"firsts": [*document["firsts"], (min(numbers), hosts)]})

    def _find_owners(self, numbers: Iterable[int]) -> set[str]:
        firsts = self._read()["firsts"][::-1]
        return {next((hosts for first, hosts in firsts if first <= number), "") for number in numbers}

    def _read(self) -> dict[str, Any]:
        return {"list": "", "firsts": [], "files": []} | (files.read_json(self._path) or {})


def _name_owner(hosts: str) -> str:
    return f"`-i {hosts}`" if hosts else "your inventory"
