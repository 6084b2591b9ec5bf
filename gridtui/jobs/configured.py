"""Find the engines that a user has set up. The dashboard's first paint needs this, so it imports no other module of the jobs."""

from __future__ import annotations

import os
from collections.abc import Mapping

from ..model import Node
from ..settings import JobSettings


def configured_engines(settings: JobSettings, nodes: Mapping[str, Node]) -> list[str]:
    """Return the default engine, then those of the inventory, of `$GRIDTUI_ENGINE`, and those that have settings."""
    default = JobSettings()
    found = {
        *(str(node.vars.get("gridtui_engine") or "") for node in nodes.values()),
        os.environ.get("GRIDTUI_ENGINE", "").strip(),
        *(name for name in ("slurm", "htcondor", "kubernetes") if getattr(settings, name) != getattr(default, name)),
        *settings.engines,
    }
    return [settings.engine, *sorted(found - {"", settings.engine})]
