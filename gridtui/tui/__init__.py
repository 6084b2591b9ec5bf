"""The dashboard. It reaches nodes only through `fleet.Fleet`.

Private, except for the names that docs/reference/python.md documents.
"""

from __future__ import annotations

from .app import Dashboard, run, serve

__all__ = ["Dashboard", "run", "serve"]
