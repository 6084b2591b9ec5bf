"""Verify a TPM quote. Formats: TPM 2.0 Library, Part 2, TPMS_ATTEST and TPMS_QUOTE_INFO. All input is untrusted."""

from __future__ import annotations

import base64
import hashlib
import io
from dataclasses import dataclass

PCRS = (0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 11, 12)
"""The registers that are measured at boot. Linux keeps extending register 10 (IMA) while it runs."""
SELECTION = f"sha256:{','.join(map(str, PCRS))}"
SHA256 = 0x000B
_QUOTE_HEADER = b"\xffTCG\x80\x18"
"""TPM_GENERATED_VALUE and TPM_ST_ATTEST_QUOTE. A restricted key signs this prefix only for data from the TPM itself."""
_CLOCK_AND_FIRMWARE_BYTES = 25


class QuoteError(ValueError):
    """The quote proves nothing."""


@dataclass(frozen=True, slots=True)
class Quote:
    key: bytes
    """A public key in DER."""
    message: bytes
    signature: bytes
    values: bytes
    """The registers' values, concatenated."""
    events: bytes = b""
    """The event log. It is not signed."""

    @classmethod
    def parse(cls, output: bytes) -> Quote:
        """Parse the output of quote.sh. Raises QuoteError."""
        try:
            parts = (line.decode("ascii").split(" ") for line in output.splitlines())
            return cls(**{name: base64.b64decode(text, validate=True) for name, text in parts})
        except (ValueError, TypeError):
            raise QuoteError("unexpected reply from the node") from None

    def verify(self, nonce: bytes) -> dict[int, str]:
        """Return the registers' values in hexadecimal, if `key` has signed them together with the nonce. Raises QuoteError."""
        from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
        from cryptography.hazmat.primitives import hashes, serialization
        from cryptography.hazmat.primitives.asymmetric import ec

        try:
            key = serialization.load_der_public_key(self.key)
            if not isinstance(key, ec.EllipticCurvePublicKey):
                raise InvalidSignature
            key.verify(self.signature, self.message, ec.ECDSA(hashes.SHA256()))
        except (InvalidSignature, UnsupportedAlgorithm, ValueError):
            raise QuoteError("invalid signature") from None
        stream = io.BytesIO(self.message)

        def read_sized(width: int = 2) -> bytes:
            return stream.read(int.from_bytes(stream.read(width)))

        if stream.read(len(_QUOTE_HEADER)) != _QUOTE_HEADER:
            raise QuoteError("the signed data is not a quote")
        read_sized()  # the key's name
        if read_sized() != nonce:
            raise QuoteError("wrong nonce: the quote is an old one")
        stream.read(_CLOCK_AND_FIRMWARE_BYTES)
        banks = int.from_bytes(stream.read(4))
        algorithm = int.from_bytes(stream.read(2))
        if (banks, algorithm, int.from_bytes(read_sized(1), "little")) != (1, SHA256, sum(1 << pcr for pcr in PCRS)):
            raise QuoteError("the quote covers other registers")
        if len(self.values) != 32 * len(PCRS) or read_sized() != hashlib.sha256(self.values).digest():
            raise QuoteError("the registers' values are not those that the TPM signed")
        return {pcr: self.values[32 * at : 32 * at + 32].hex() for at, pcr in enumerate(PCRS)}
