"""Run Python functions as jobs (docs/REFERENCE.md). Imported on first use."""

from __future__ import annotations

from ..._base.compat import install_aliases
from .calls import FunctionCalls, JobFuture
from .environments import Environment
from .results import JobError, RemoteTraceback

__all__ = ["Environment", "FunctionCalls", "JobError", "JobFuture", "RemoteTraceback"]


install_aliases(__name__)
