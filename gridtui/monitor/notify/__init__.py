"""Notifications. `alerts` decides what to send, `outbox` stores and delivers it, `services` sends it, and `live` follows a monitor.

Checks, dashboards, the background monitor and dispatchers share one state file, so each message is sent once.
"""

from __future__ import annotations

from .outbox import Outbox, diagnose

__all__ = ["Outbox", "diagnose"]
