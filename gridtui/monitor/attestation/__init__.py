"""Verify with a node's TPM that it booted as it did at its enrolment. See docs/reference/trust.md."""

from __future__ import annotations

from .baselines import forget_baseline, is_enrolled
lazy from .attest import Attestation, AttestationStatus, attest_node

__all__ = ["Attestation", "AttestationStatus", "attest_node", "forget_baseline", "is_enrolled"]
