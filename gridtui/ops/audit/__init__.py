"""The audit log: every change on a node, chained by hash, signed with an SSH key and witnessed by nodes. See docs/reference/trust.md."""

from __future__ import annotations

from .entries import AuditRecord
from .log import read_records
from .trail import AuditTrail

__all__ = ["AuditRecord", "AuditTrail", "read_records"]
