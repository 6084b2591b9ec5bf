"""The Python API (docs/reference/python.md), and the interface of the front ends.

core                     `FleetCore` creates the objects below, and those of `nodes`, `ops` and `jobs`.
                         The front ends use them.
queries, changes         The questions and changes that have their own code to run on many nodes.
check, gpus              The two large queries. The modules `check_*` are parts of `check`.
upkeep                   Health checks, drains and playbooks, for the operations of `ops`.
uninstall                The one operation that needs both the job queue and the playbooks.
grid, job, results       `connect_async`. `conversions` builds its results.
blocking, loop           `connect`, which runs the former in a thread.
interface, sync, chores  `Fleet` and `SyncFleet`, the adapters for programs of the first releases.
executor, joblib         Python functions as jobs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from .._base.compat import install_aliases
from .._base.lazy import export_lazily

if TYPE_CHECKING:
    from ..nodes.access import SecretPrompt
    from .interface import Fleet
    from .queries import NodePing

__all__ = ["Fleet", "NodePing", "SecretPrompt"]

export_lazily(__name__, interface="Fleet SecretPrompt", queries="NodePing")


install_aliases(__name__)
