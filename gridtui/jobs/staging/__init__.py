"""Transfer job inputs to nodes, deduplicated by content, and fetch outputs.

`Stage` is imported lazily, because submitting a job needs only the patterns.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ..._base.compat import install_aliases
from ..._base.lazy import export_lazily
from .model import EXIT_MISSING, EXIT_UNWRITABLE, FetchedOutputs, Manifest
from .outputs import check_placeholders, expand_placeholders
from .patterns import parse_patterns

if TYPE_CHECKING:
    from .download import OutputLimits as OutputLimits
    from .stage import Stage as Stage

__all__ = [
    "EXIT_MISSING",
    "EXIT_UNWRITABLE",
    "FetchedOutputs",
    "Manifest",
    "OutputLimits",
    "Stage",
    "check_placeholders",
    "expand_placeholders",
    "parse_patterns",
]

export_lazily(__name__, download="OutputLimits", stage="Stage")
install_aliases(__name__)
