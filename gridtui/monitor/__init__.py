"""Combines ping, SSH, probes and health rules: continuously (`Monitor`) or once (`oneshot`, `check`, `posture`).

Private, except for the names that docs/reference/python.md documents.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from .._base.compat import install_aliases
from .._base.lazy import export_lazily

if TYPE_CHECKING:
    from .history import PLOTTED_METRICS
    from .monitor import Monitor
    from .oneshot import Examination, examine

__all__ = ["PLOTTED_METRICS", "Examination", "Monitor", "examine"]


export_lazily(__name__, history="PLOTTED_METRICS", monitor="Monitor", oneshot="Examination examine")
install_aliases(__name__)
