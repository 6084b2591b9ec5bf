"""Run a command on many nodes over pooled SSH connections.

    run = ExecRun(Task("uname -r"), nodes, pool, ExecPlan())
    results = await run.finish()

Importing this package does not load asyncssh.

Private, except for the names that docs/reference/python.md documents.
"""

from __future__ import annotations

from .._base.compat import install_aliases
from .._base.fanout import Stop
from . import log, summary
from .execution import OnLines, Stream
from .lines import sanitise_line, sanitise_lines, sanitise_output
from .model import (
    FANOUT,
    LIMIT,
    ExecPlan,
    ExecResult,
    ExecStatus,
    NodeCount,
    Task,
    join_command,
    parse_batches,
    parse_node_count,
)
from .run import ExecRun
from .summary import OutputGroup, compare, gather

__all__ = [
    "FANOUT",
    "LIMIT",
    "ExecPlan",
    "ExecResult",
    "ExecRun",
    "ExecStatus",
    "NodeCount",
    "OnLines",
    "OutputGroup",
    "Stop",
    "Stream",
    "Task",
    "compare",
    "gather",
    "join_command",
    "log",
    "parse_batches",
    "parse_node_count",
    "sanitise_line",
    "sanitise_lines",
    "sanitise_output",
    "summary",
]


install_aliases(__name__)
