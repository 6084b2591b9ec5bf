"""Get a fresh quote from one node, and compare it with the node's baseline.

A node's TPM keeps measurements (hashes) of everything that was booted in its registers, the PCRs. A quote is the TPM's
signed statement of their values. Enrolling a node stores its TPM's key and its current measurements as its baseline.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from ..._base.scripts import read_stripped_script
from ...errors import SshError, StateError
from ...model import clean
from ...ssh import Connection, portable
from . import baselines
from .baselines import Baseline
from .events import explain_difference, read_events
from .quotes import SELECTION, Quote, QuoteError

TIMEOUT = 20.0
"""Seconds. Discrete TPMs need a few to derive the key."""
MAX_REPLY_BYTES = 4 * 1024 * 1024
SCRIPT = Path(__file__).with_name("quote.sh")
_FIRMWARE_PCR = 0
_BOOT_LOADER_PCR = 4


class AttestationStatus(StrEnum):
    """The outcome of attesting a node."""

    ATTESTED = "attested"
    """A valid quote, with the same key and measurements as the baseline."""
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
    """The result of attesting one node: whether it has booted as it did at its enrolment."""

    node: str
    status: AttestationStatus
    why: str = ""
    key: str = ""
    """The SHA-256 of the public key that signed the quote."""
    differences: tuple[str, ...] = ()
    """One line for each way in which the boot differs from the baseline."""

    @property
    def ok(self) -> bool:
        return self.status in (AttestationStatus.ATTESTED, AttestationStatus.ENROLLED)


async def attest_node(name: str, connection: Connection, *, enrol: bool = False, explain: bool = True) -> Attestation:
    """Get a quote from a node, and compare it with the node's baseline.

    `enrol` makes the measurements the new baseline, and stores the key the first time.
    `explain` also reads the firmware's event log, which tells what has changed.
    """
    # The arguments of quote.sh: a random number that the TPM signs too, the registers to quote, and perhaps `log`.
    nonce = secrets.token_bytes(32)
    extra_part = "log" if explain or enrol else ""
    # `portable` builds a command that runs the script with /bin/sh, whatever the login shell is.
    command = portable(read_stripped_script(SCRIPT), nonce.hex(), SELECTION, extra_part)
    try:
        done = await connection.run(f"exec {command}", timeout=TIMEOUT, limit=MAX_REPLY_BYTES)
        if done.exit_status:
            return Attestation(name, AttestationStatus.FAILED, _explain_failure(done.stderr))
        return await asyncio.to_thread(evaluate_quote, name, done.stdout, nonce, enrol)
    except (SshError, StateError) as error:
        return Attestation(name, AttestationStatus.FAILED, str(error))


def _explain_failure(stderr: bytes) -> str:
    """Turn the error output of quote.sh into one line for the user."""
    if b"Permission denied" in stderr:
        return "no permission to use the TPM; fix: add the login to the group tss"
    if b"Could not load tcti" in stderr:  # TCTI is the interface through which tpm2-tools reach a TPM
        return "no TPM 2.0 found"
    first_line = stderr.strip().partition(b"\n")[0]
    return clean(first_line, 200) or "no quote"


def evaluate_quote(name: str, output: bytes, nonce: bytes, enrol: bool) -> Attestation:
    """Verify the output of quote.sh, and compare it with the node's baseline. With `enrol`, store it as the baseline.

    `name` is the node's. `nonce` is the random number that the quote must contain, to prove that it is new.
    Blocks. Raises StateError.
    """
    try:
        quote = Quote.parse(output)
        values = quote.verify(nonce)
    except QuoteError as error:
        return Attestation(name, AttestationStatus.INVALID, str(error))
    current = Baseline(
        key=baselines.fingerprint(quote.key),
        values=values,
        events=read_events(quote.events, values),  # the steps of the boot that have led to each value
        time=time.time(),
    )
    stored = baselines.load_baseline(name)

    if stored and stored.key != current.key:
        why = f"another TPM answered; if it was replaced: gridtui attest --forget -w {name}"
        return Attestation(name, AttestationStatus.INVALID, why, current.key)

    changed_pcrs = []
    differences = []
    for pcr, value in values.items():
        if stored and stored.values.get(pcr) != value:
            changed_pcrs.append(str(pcr))
            differences += explain_difference(pcr, stored.events.get(pcr), current.events.get(pcr))

    if enrol:
        status, why = _enrol(name, current)
    elif stored is None:
        status = AttestationStatus.NOT_ENROLLED
        why = f"if you trust its current state: gridtui attest --enrol -w {name}"
    elif changed_pcrs:
        status = AttestationStatus.CHANGED
        why = "other boot measurements in PCR " + ", ".join(changed_pcrs)
    else:
        status = AttestationStatus.ATTESTED
        why = ""
    return Attestation(name, status, why, current.key, tuple(differences))


def _enrol(name: str, baseline: Baseline) -> tuple[AttestationStatus, str]:
    """Store a node's baseline, unless another node has the same TPM. Return the status, and a remark or ''."""
    other_node = baselines.store_baseline(name, baseline)
    if other_node:
        return AttestationStatus.INVALID, f"this TPM is already enrolled as {other_node}"

    # A register into which nothing was measured is all zeros.
    firmware = int(baseline.values[_FIRMWARE_PCR], 16)
    boot_loader = int(baseline.values[_BOOT_LOADER_PCR], 16)
    if firmware == 0 and boot_loader == 0:
        return AttestationStatus.ENROLLED, "the firmware measures nothing, so only the key is checked"
    return AttestationStatus.ENROLLED, ""
