"""Remember the jobs of `run`, so that their end is reported even if another process fetches their results.

That process may be the dashboard, or a `run` of another project. Any job may become detached, because its terminal may
be closed. So each project's record lists the submissions that nobody has reported yet.

`root` is a project's directory. The list only serves messages, so its errors are ignored.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

from ...errors import GridtuiError
from ...jobs.model import SubmissionStage, get_checkout
from ...jobs.workspaces.record import ProjectRecord, list_all_detached

if TYPE_CHECKING:
    from ...fleet.core import FleetCore


def remember(fleet: FleetCore, number: int) -> None:
    """Note that the end of this submission has yet to be reported."""
    with contextlib.suppress(GridtuiError):
        root = _find_root(fleet, number)
        if root:
            with ProjectRecord(root).edit() as state:
                state.setdefault("detached", []).append(number)


def find_ended(fleet: FleetCore, root: str) -> list[int]:
    """Return a project's submissions that have ended, and that nobody has reported. With "", those of all projects."""
    return _select_ended(fleet, _list_unreported(root))


def forget_ended(fleet: FleetCore, numbers: Iterable[int]) -> None:
    """Note that those of these submissions that have ended were reported."""
    with contextlib.suppress(GridtuiError):
        for number in _select_ended(fleet, set(numbers)):
            root = _find_root(fleet, number)
            if root and number in _list_unreported(root):
                with ProjectRecord(root).edit() as state:
                    state["detached"] = [other for other in state["detached"] if other != number]


def _list_unreported(root: str) -> set[int]:
    with contextlib.suppress(GridtuiError):
        if not root:
            return list_all_detached()
        return set(ProjectRecord(os.path.realpath(root)).read().get("detached", ()))
    return set()


def _select_ended(fleet: FleetCore, numbers: Collection[int]) -> list[int]:
    if not numbers:
        return []
    submissions = fleet.jobs.progress(group=SubmissionStage.ENDED, numbers=sorted(numbers))
    return [submission.number for submission in submissions]


def _find_root(fleet: FleetCore, number: int) -> str:
    """Return the directory that a submission's workspaces mirror, or "" if it has none."""
    return get_checkout(fleet.job_system.queues.own.spec(number)).root
