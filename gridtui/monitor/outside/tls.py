"""Encrypt the connection of a URL check, and find out when the server's certificates expire.

asyncio encrypts only sockets. A tunnel through SSH is none, so the bytes pass through memory buffers here.
"""

from __future__ import annotations

import asyncio
import os
import ssl
import threading
import time
from collections.abc import Callable
from functools import lru_cache
from typing import Any, NamedTuple

from ...model import State, clean
from .dialer import CheckFailure, Stream

_RELOAD_INTERVAL = 3600.0
"""Seconds after which a monitor reads the system's certificates again."""
_NAME_CA = "fix: name its CA's certificate with `ca`"
_REJECTIONS = {
    9: "the certificate is not valid yet, by this machine's clock",
    10: "the certificate, or that of its CA, has expired",
    18: "the certificate is self-signed; fix: name a copy of it with `ca`",
    19: f"the certificate is from an unknown CA; {_NAME_CA}",
    20: f"the certificate is from an unknown CA, or the server omits an intermediate one; {_NAME_CA}",
    62: "the certificate is for another name",
    64: "the certificate is not for this IP address; fix: use its name in the URL",
}
"""By the number of an X509_V_ERR constant of OpenSSL."""
_loading = threading.Lock()
"""Lets all checks that start together wait for one load."""


class Expiry(NamedTuple):
    """When a certificate expires."""

    time: float
    ca_name: str | None
    """The name in the certificate, if that is a CA's. None for the server's own."""


async def load_trust(ca: str) -> ssl.SSLContext:
    """Return a context that trusts the system's CAs, and those in the file `ca`, if any. Raises CheckFailure."""
    try:
        return await asyncio.to_thread(_load_trust, ca)
    except ssl.SSLError:
        raise CheckFailure("the file `ca` has no certificate in the PEM format", State.UNKNOWN) from None
    except OSError as error:
        reason = os.strerror(error.errno or 0).lower()
        raise CheckFailure(f"cannot read the file `ca`: {reason}", State.UNKNOWN) from None


def _load_trust(ca: str) -> ssl.SSLContext:
    changed_at = os.stat(ca).st_mtime_ns if ca else 0
    period = time.monotonic() // _RELOAD_INTERVAL
    with _loading:
        return _build_context(ca, version=(changed_at, period))


@lru_cache(maxsize=32)
def _build_context(ca: str, version: object) -> ssl.SSLContext:
    """Load the certificates, which takes about 0.1 s. Another `version` makes the cache do that again."""
    # The defaults of `ssl.create_default_context` differ between versions of Python.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # `ca` may be an intermediate, or the server's certificate
    if ca:
        context.load_verify_locations(ca)
    context.load_default_certs()
    return context


class TlsStream:
    """An encrypted `Stream`. Call `shake_hands` first. Its methods raise OSError or CheckFailure."""

    def __init__(self, stream: Stream, context: ssl.SSLContext, host: str) -> None:
        self._stream = stream
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host.rstrip("."))

    async def shake_hands(self) -> Expiry:
        """Verify the server, and return the first expiry among its certificate and those of its CAs."""
        try:
            await self._complete(self._tls.do_handshake)
        except ssl.SSLCertVerificationError as error:
            text = _REJECTIONS.get(error.verify_code, f"invalid certificate: {error.verify_message}")
            raise CheckFailure(text) from None
        except ssl.SSLError as error:
            raise _explain_error(error) from None

        # The public method of this name returns certificates that are not parsed.
        own, *authorities = self._tls._sslobj.get_verified_chain()  # type: ignore[attr-defined]
        expiries = [Expiry(_read_end(own.get_info()), ca_name=None)]
        for certificate in authorities:
            fields = certificate.get_info()
            expiries.append(Expiry(_read_end(fields), _read_name(fields)))
        return min(expiries, key=lambda expiry: expiry.time)

    async def read(self) -> bytes:
        """Return the next bytes, or b'' at the end."""
        try:
            return await self._complete(lambda: self._tls.read(1 << 14))
        except ssl.SSLEOFError, ssl.SSLZeroReturnError:
            return b""
        except ssl.SSLError as error:
            raise _explain_error(error) from None

    def write(self, data: bytes) -> None:
        self._tls.write(data)
        self._flush()

    async def _complete[Value](self, step: Callable[[], Value]) -> Value:
        """Repeat a step of TLS until it has all the bytes that it needs from the server."""
        while True:
            try:
                result = step()
            except ssl.SSLWantReadError:
                self._flush()
                if data := await self._stream.read():
                    self._incoming.write(data)
                else:
                    self._incoming.write_eof()
            else:
                self._flush()
                return result

    def _flush(self) -> None:
        if self._outgoing.pending:
            self._stream.write(self._outgoing.read())


def _read_end(fields: dict[str, Any]) -> float:
    return ssl.cert_time_to_seconds(fields["notAfter"])


def _read_name(fields: dict[str, Any]) -> str:
    subject = dict(pairs[0] for pairs in fields["subject"])
    return clean(subject.get("commonName", "without a name"), 64)


def _explain_error(error: ssl.SSLError) -> CheckFailure:
    if isinstance(error, ssl.SSLEOFError):
        return CheckFailure("the connection was closed before TLS began")
    reason = getattr(error, "reason", None) or "unknown error"
    if reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"):
        return CheckFailure("the server does not speak TLS; fix: try http://")
    return CheckFailure(f"TLS has failed: {reason.lower().replace('_', ' ')}")
