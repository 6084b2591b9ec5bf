"""The dashboard. It reaches nodes only through the objects of a `FleetCore`.

Private, except for the names that docs/reference/python.md documents.
"""

from __future__ import annotations

from .app import Dashboard, run, serve

__all__ = ["Dashboard", "run", "serve"]
