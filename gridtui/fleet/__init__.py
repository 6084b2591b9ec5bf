"""The Python API. See docs/PYTHON.md."""

from __future__ import annotations

from typing import TYPE_CHECKING

from .._base.compat import install_aliases
from .._base.lazy import export_lazily

if TYPE_CHECKING:
    from .core import Fleet, NodePing, SecretPrompt

__all__ = ["Fleet", "NodePing", "SecretPrompt"]

export_lazily(__name__, core="Fleet NodePing SecretPrompt")


install_aliases(__name__)
