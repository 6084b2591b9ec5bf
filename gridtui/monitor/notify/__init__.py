"""Send notifications about problems, reboots and ended jobs.

`alerts` decides what to announce, `messages` words it, `outbox` stores and delivers it, and `services` sends it.
`live` feeds the outbox from checks and monitors. Checks, dashboards, the background monitor and dispatchers share one
state file (see `state`), so each message is sent once.
"""

from __future__ import annotations

from .outbox import Outbox, diagnose

__all__ = ["Outbox", "diagnose"]
