"""Job sandboxes: which levels a node supports, and the shell functions that run a job at each level."""

from __future__ import annotations

from ..._base.compat import install_aliases
from .capabilities import SandboxCapabilities, choose_level, parse_capabilities
from .script import PROBE, build_launcher

__all__ = ["PROBE", "SandboxCapabilities", "build_launcher", "choose_level", "parse_capabilities"]


install_aliases(__name__)
