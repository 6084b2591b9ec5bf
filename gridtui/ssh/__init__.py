"""Connect to nodes over SSH, or directly to this machine.

The names are loaded lazily, because asyncssh takes 0.4 s to import. The package is private, except for the names that
docs/reference/python.md documents.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from .._base import library_warnings as library_warnings  # before asyncssh
from .._base.lazy import export_lazily
from .quote import portable, quote  # not lazily: the submodule's name would hide the function

if TYPE_CHECKING:
    from .connection import Channel, Completed, Connection, Receiver
    from .pool import Pool
    from .route import Endpoint, resolve

__all__ = ["Channel", "Completed", "Connection", "Endpoint", "Pool", "Receiver", "portable", "quote", "resolve"]

export_lazily(__name__, connection="Channel Completed Connection Receiver", pool="Pool", route="Endpoint resolve")
