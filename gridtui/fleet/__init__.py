"""The Python API (docs/reference/python.md), and the interface of the front ends.

core                          what all operations share: inventory, connections, monitor
selection, queries, changes   the operations, as functions; `check` and `gpus` are the two large queries
grid, job, results            `connect_async`; `blocking` makes `connect` of it, with the thread of `loop`
interface, sync               `Fleet` and `SyncFleet`: all operations, with all options
job_view                      the nodes as the job login sees them, for placement
executor, joblib              Python functions as jobs
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from .._base.compat import install_aliases
from .._base.lazy import export_lazily

if TYPE_CHECKING:
    from .core import SecretPrompt
    from .interface import Fleet
    from .queries import NodePing

__all__ = ["Fleet", "NodePing", "SecretPrompt"]

export_lazily(__name__, core="SecretPrompt", interface="Fleet", queries="NodePing")


install_aliases(__name__)
