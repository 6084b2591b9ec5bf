"""Change or read the parts of asyncssh for which it has no public interface.

On a version of asyncssh that was not tested, nothing is patched, and logins work with these differences:

- They need more CPU.
- A host certificate must be valid and name the host, also if known_hosts has its plain key.
- Agent keys that are restricted to certain hosts (`ssh-add -h`) cannot be used, and the audit log is not signed through
  the agent.
- RSA keys sign with SHA-2 only.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Any

import asyncssh
from asyncssh.constants import MSG_IGNORE
from asyncssh.public_key import get_signature_alg

from .._base.libraries import is_tested

APPLY = is_tested("asyncssh")
"""Whether the installed version of asyncssh may be patched."""
AEAD = frozenset({"aes128-gcm@openssh.com", "aes256-gcm@openssh.com", "chacha20-poly1305@openssh.com"})
"""The ciphers that both encrypt and authenticate."""

_KEXINIT_HEADER_BYTES = 17
"""The message number and the random cookie at the start of SSH_MSG_KEXINIT."""


def disable_ignore_packets(connection: Any) -> None:
    """Stop sending SSH_MSG_IGNORE before every packet if the cipher is AEAD.

    asyncssh sends them to protect the chained IVs of CBC ciphers (RFC 4251, 9.3.1). AEAD ciphers have none, and OpenSSH
    omits the packets. With 1,000 nodes sampled every 2 s they cost 500 system calls per second, a sixth of the
    controller's work.
    """
    if not APPLY or connection.get_extra_info("send_cipher") not in AEAD:
        return
    send = connection._send_packet

    def send_packet(kind: int, parts: Sequence[bytes], handler: Any = None) -> None:
        if kind != MSG_IGNORE:
            send(kind, parts, handler)

    connection._send_packet = send_packet


def defer_keepalive_timer(connection: Any) -> None:
    """Stop asyncssh from replacing its keepalive timer for each received packet.

    A packet no longer touches the timer. When the timer fires, it is set again if a packet has arrived meanwhile.
    Keepalives are thus sent at the same times as before. Call this before the login completes, which starts the timer.
    """
    if not APPLY:
        return
    loop = asyncio.get_running_loop()
    send_keepalive = connection._keepalive_timer_callback
    last_packet_at = 0.0

    def on_packet() -> None:
        nonlocal last_packet_at
        last_packet_at = loop.time()
        connection._keepalive_count = 0  # the keepalives without an answer

    def on_timer() -> None:
        due = last_packet_at + connection._keepalive_interval
        if due > loop.time():
            connection._keepalive_timer = loop.call_at(due, on_timer)
        else:
            send_keepalive()

    connection._reset_keepalive_timer = on_packet
    connection._keepalive_timer_callback = on_timer


def disable_packet_log(channel: Any) -> None:
    """Stop formatting a log message for every packet, unless asyncssh's debug log is on."""
    if APPLY and not asyncssh.logger.isEnabledFor(logging.DEBUG):
        channel.log_sent_packet = _ignore
        channel.log_received_packet = _ignore


def _ignore(*_: object, **__: object) -> None:
    pass


def release_login_data(connection: Any) -> None:
    """Free the 3 kB of arguments that asyncssh keeps to derive further options from those of a connection."""
    if APPLY:
        connection._options.kwargs.clear()


def intercept_host_key(
    connection: Any, unwrap: Callable[[bytes], bytes], on_signature: Callable[[bytes, bytes, bytes], None]
) -> None:
    """Add two callbacks to asyncssh's check of the server's host key.

    `unwrap` gets the host key as the server sent it, and returns a plain key unchanged. For a certificate, `unwrap`
    checks it and returns the plain key inside. asyncssh alone would reject an invalid certificate, even if known_hosts
    has its plain key.

    `on_signature` gets the host key, the session identifier and its signature. With these, the caller can prove to an
    SSH agent which host this login goes to.
    """
    if not APPLY:
        return
    original_validate = connection.validate_server_host_key

    def validate(sent_key: bytes, signature: bytes) -> Any:
        plain_key = unwrap(sent_key)
        was_certificate = plain_key != sent_key
        if was_certificate:
            # asyncssh now gets a plain key, so replace the certificate's algorithm with that of the plain key.
            connection.set_server_host_key_alg(get_signature_alg(connection._server_host_key_alg))
        key = original_validate(plain_key, signature)

        # Next, asyncssh calls `key.verify` with the session identifier. So we wrap that method to get the identifier.
        original_verify = key.verify

        def report_and_verify(session_id: bytes, session_signature: bytes) -> Any:
            on_signature(sent_key, session_id, session_signature)
            return original_verify(session_id, session_signature)

        key.verify = report_and_verify
        return key

    connection.validate_server_host_key = validate


def list_signature_algorithms(connection: Any) -> set[str]:
    """Return the signature algorithms that the server accepts for user keys: its `server-sig-algs` (RFC 8308)."""
    if not APPLY:
        return {"rsa-sha2-256", "rsa-sha2-512"}  # OpenSSH has had these since 7.2
    return {name.decode() for name in connection._server_sig_algs if name}


def list_host_key_algorithms(connection: Any) -> list[str]:
    """Return the host key algorithms that the server offers, or an empty list if they are unknown.

    They are the second list in its SSH_MSG_KEXINIT, after the key exchanges (RFC 4253, 7.1).
    """
    if not APPLY or not connection:
        return []

    lists = connection._server_kexinit[_KEXINIT_HEADER_BYTES:]
    _key_exchanges, rest = _split_first_list(lists)
    names, _ = _split_first_list(rest)
    if not names:
        return []
    return names.decode("ascii", "replace").split(",")


def _split_first_list(data: bytes) -> tuple[bytes, bytes]:
    """Return the first list of names in `data`, and the bytes after it. A list begins with four bytes for its size."""
    end = 4 + int.from_bytes(data[:4], "big")
    return data[4:end], data[end:]
