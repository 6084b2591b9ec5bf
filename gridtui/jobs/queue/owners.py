"""Which list of `-i HOST,HOST,` the queue works for. '' stands for any other inventory.

A dispatcher sends every job to its own nodes, so a list gets the queue only for itself.
"""

from __future__ import annotations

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
        if holder or any(count for state, count in self._count_jobs().items() if state not in ENDED):
            cause = f"process {holder.pid} dispatches" if holder else "the queue has unfinished jobs"
            fix = "use that too" if owner else "leave out -i and choose nodes with -w"
            raise UsageError(
                f"cannot {action}: {cause} for {f'`-i {owner}`' if owner else 'your inventory'}",
                hint=f"{fix}, or {'quit that dashboard or dispatcher' if holder else 'wait for them'}",
            )
        files.write_json(self._path, document | {"list": hosts})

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
        return {"list": "", "firsts": []} | (files.read_json(self._path) or {})
