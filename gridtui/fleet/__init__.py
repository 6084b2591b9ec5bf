"""The Python API (docs/reference/python.md), and the interface of the front ends.

core                          `FleetCore` creates the objects below and those of `nodes`, `ops` and `jobs`; the front ends use them
queries, changes              the operations; `check` and `gpus` are the two large queries
upgrades, reboots             the two changes that go from node to node; `failed_reboots` is their memory of broken nodes
grid, job, results            `connect_async`; `blocking` makes `connect` of it, with the thread of `loop`
interface, sync               `Fleet` and `SyncFleet`, the adapters for programs of the first releases
executor, joblib              Python functions as jobs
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
