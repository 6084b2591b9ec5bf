"""The audit log, which records every change on a node. See docs/reference/trust.md.

Its entries are chained by hash, signed with an SSH key, and witnessed by nodes.
"""

from __future__ import annotations

from .entries import AuditRecord
from .log import read_records
from .trail import AuditTrail

__all__ = ["AuditRecord", "AuditTrail", "read_records"]
