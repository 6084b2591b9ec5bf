"""Get a fresh quote from one node, and compare it with the node's baseline."""

from __future__ import annotations

import asyncio
import secrets
import time
from dataclasses import dataclass
from enum import StrEnum
from functools import cache
from pathlib import Path

from ...errors import SshError, StateError
from ...model import clean
from ...ssh import Connection, portable
from . import baselines
from .baselines import Baseline
from .events import explain_difference, read_events
from .quotes import SELECTION, Quote, QuoteError

TIMEOUT = 20.0
"""Seconds. Discrete TPMs need a few to derive the key."""
MAX_REPLY_BYTES = 4 << 20


class AttestationStatus(StrEnum):
    ATTESTED = "attested"
    ENROLLED = "enrolled"
    """The key and the measurements are the baseline from now on."""
    CHANGED = "changed"
    """A valid quote, with other measurements than the baseline."""
    INVALID = "invalid"
    """A forged or old quote, or another key."""
    NOT_ENROLLED = "not-enrolled"
    FAILED = "failed"
    """No quote: the TPM, its tools or the permission to use it are missing."""
    UNREACHABLE = "unreachable"


@dataclass(frozen=True, slots=True)
class Attestation:
    node: str
    status: AttestationStatus
    why: str = ""
    key: str = ""
    """The SHA-256 of the public key that signed the quote."""
    differences: tuple[str, ...] = ()

    @property
    def ok(self) -> bool:
        return self.status in (AttestationStatus.ATTESTED, AttestationStatus.ENROLLED)


@cache
def _load_script() -> str:
    return Path(__file__).with_name("quote.sh").read_text(encoding="utf-8")


async def attest_node(name: str, connection: Connection, *, enrol: bool = False, explain: bool = True) -> Attestation:
    """Attest a node. `enrol` accepts its measurements, and pins its key the first time. `explain` also reads the event log."""
    nonce = secrets.token_bytes(32)
    command = portable(_load_script(), nonce.hex(), SELECTION, "log" if explain or enrol else "")
    try:
        done = await connection.run(f"exec {command}", timeout=TIMEOUT, limit=MAX_REPLY_BYTES)
        if done.exit_status:
            return Attestation(name, AttestationStatus.FAILED, _explain_failure(done.stderr))
        return await asyncio.to_thread(evaluate_quote, name, done.stdout, nonce, enrol)
    except (SshError, StateError) as error:
        return Attestation(name, AttestationStatus.FAILED, str(error))


def _explain_failure(stderr: bytes) -> str:
    if b"Permission denied" in stderr:
        return "no permission to use the TPM; fix: add the login to the group tss"
    if b"Could not load tcti" in stderr:
        return "no TPM 2.0 found"
    return clean(stderr.strip().partition(b"\n")[0], 200) or "no quote"


def evaluate_quote(name: str, output: bytes, nonce: bytes, enrol: bool) -> Attestation:
    """Judge the output of quote.sh. Blocks. Raises StateError."""
    try:
        quote = Quote.parse(output)
        values = quote.verify(nonce)
    except QuoteError as error:
        return Attestation(name, AttestationStatus.INVALID, str(error))
    now = Baseline(baselines.fingerprint(quote.key), values, read_events(quote.events, values), time.time())
    before = baselines.load_baseline(name)
    differences = list[str]()

    def conclude(status: AttestationStatus, why: str = "") -> Attestation:
        return Attestation(name, status, why, now.key, tuple(differences))

    if before and before.key != now.key:
        why = f"another TPM answered; if it was replaced: gridtui attest --forget -w {name}"
        return conclude(AttestationStatus.INVALID, why)
    changed = [pcr for pcr in values if before and before.values.get(pcr) != values[pcr]]
    for pcr in changed:
        differences += explain_difference(pcr, before.events.get(pcr) if before else None, now.events.get(pcr))
    if enrol:
        twin = baselines.store_baseline(name, now)
        if twin:
            return conclude(AttestationStatus.INVALID, f"this TPM is already enrolled as {twin}")
        is_blank = not int(values[0], 16) and not int(values[4], 16)
        why = "the firmware measures nothing, so only the key is checked" if is_blank else ""
        return conclude(AttestationStatus.ENROLLED, why)
    if before is None:
        why = f"if you trust its current state: gridtui attest --enrol -w {name}"
        return conclude(AttestationStatus.NOT_ENROLLED, why)
    if changed:
        return conclude(AttestationStatus.CHANGED, f"other boot measurements in PCR {', '.join(map(str, changed))}")
    return conclude(AttestationStatus.ATTESTED)
