"""Verify a TPM quote. All input is untrusted.

A quote is a TPM's signed statement of the values of its registers (PCRs), which record what the machine has booted.
It also contains a nonce, a random number of ours, which proves that it is new.
The formats are TPMS_ATTEST and TPMS_QUOTE_INFO, in the TPM 2.0 Library, Part 2.
"""

from __future__ import annotations

import base64
import hashlib
import io
from dataclasses import dataclass

PCRS = (0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 11, 12)
"""The registers that are measured at boot. Linux keeps extending register 10 (IMA) while it runs."""
SELECTION = "sha256:" + ",".join(str(pcr) for pcr in PCRS)
"""`PCRS` as an argument for tpm2-tools."""
SHA256 = 0x000B
"""The TPM's number for this algorithm."""
DIGEST_BYTES = 32
_QUOTE_HEADER = b"\xffTCG\x80\x18"
"""TPM_GENERATED_VALUE and TPM_ST_ATTEST_QUOTE. A restricted key signs this prefix only for the TPM's own data."""
_CLOCK_AND_FIRMWARE_BYTES = 25


class QuoteError(ValueError):
    """A quote is malformed, forged or old, so it proves nothing."""


@dataclass(frozen=True, slots=True)
class Quote:
    """A node's reply to quote.sh. Nothing in it may be trusted before `verify` has succeeded."""

    key: bytes
    """A public key in DER."""
    message: bytes
    """What the TPM has signed. It has the nonce, and a hash of `values`."""
    signature: bytes
    values: bytes
    """The registers' values, concatenated."""
    events: bytes = b""
    """The event log. It is not signed."""

    @classmethod
    def parse(cls, output: bytes) -> Quote:
        """Parse the output of quote.sh, which has one line `FIELD BASE64` for each field. Raises QuoteError."""
        try:
            parts = {}
            for line in output.splitlines():
                name, encoded = line.decode("ascii").split(" ")
                parts[name] = base64.b64decode(encoded, validate=True)
            return cls(**parts)
        except ValueError, TypeError:
            raise QuoteError("unexpected reply from the node") from None

    def verify(self, nonce: bytes) -> dict[int, str]:
        """Return the value of each register in hexadecimal.

        Raises QuoteError unless `key` has signed these values together with the nonce.
        """
        self._verify_signature()
        self._verify_message(nonce)

        values = {}
        for position, pcr in enumerate(PCRS):
            start = position * DIGEST_BYTES
            values[pcr] = self.values[start : start + DIGEST_BYTES].hex()
        return values

    def _verify_signature(self) -> None:
        """Raise QuoteError unless `key` has signed `message`."""
        from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
        from cryptography.hazmat.primitives import hashes, serialization
        from cryptography.hazmat.primitives.asymmetric import ec

        try:
            key = serialization.load_der_public_key(self.key)
            if not isinstance(key, ec.EllipticCurvePublicKey):
                raise InvalidSignature
            key.verify(self.signature, self.message, ec.ECDSA(hashes.SHA256()))
        except InvalidSignature, UnsupportedAlgorithm, ValueError:
            raise QuoteError("invalid signature") from None

    def _verify_message(self, nonce: bytes) -> None:
        """Raise QuoteError unless `message` is a quote with this nonce, of the registers `PCRS`, and of `values`."""
        stream = io.BytesIO(self.message)

        def read_sized(length_bytes: int = 2) -> bytes:
            """Read a field that begins with its own length."""
            length = int.from_bytes(stream.read(length_bytes))
            return stream.read(length)

        if stream.read(len(_QUOTE_HEADER)) != _QUOTE_HEADER:
            raise QuoteError("the signed data is not a quote")
        read_sized()  # skip the key's name
        if read_sized() != nonce:
            raise QuoteError("wrong nonce: the quote is an old one")
        stream.read(_CLOCK_AND_FIRMWARE_BYTES)  # skip them

        # A bank is the set of registers for one hash algorithm. The mask has one bit for each quoted register.
        bank_count = int.from_bytes(stream.read(4))
        algorithm = int.from_bytes(stream.read(2))
        register_mask = int.from_bytes(read_sized(length_bytes=1), "little")
        expected_mask = sum(1 << pcr for pcr in PCRS)
        if bank_count != 1 or algorithm != SHA256 or register_mask != expected_mask:
            raise QuoteError("the quote covers other registers")

        signed_hash = read_sized()
        has_all_values = len(self.values) == DIGEST_BYTES * len(PCRS)
        if not has_all_values or signed_hash != hashlib.sha256(self.values).digest():
            raise QuoteError("the registers' values are not those that the TPM signed")
