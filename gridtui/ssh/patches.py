"""What asyncssh has no public hook for. On a version that was not tested, nothing is patched, and logins work with these differences:

- They need more CPU.
- A host certificate must be valid and name the host, also if known_hosts has its plain key.
- Agent keys that are restricted to certain hosts (`ssh-add -h`) cannot be used, and the audit log is not signed through the agent.
- RSA keys sign with SHA-2 only.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any

import asyncssh
from asyncssh.constants import MSG_IGNORE
from asyncssh.public_key import get_signature_alg

from .._base.libraries import is_tested

APPLY = is_tested("asyncssh")
AEAD = frozenset({"aes128-gcm@openssh.com", "aes256-gcm@openssh.com", "chacha20-poly1305@openssh.com"})


def disable_ignore_packets(connection: Any) -> None:
    """Stop sending SSH_MSG_IGNORE before every packet if the cipher is AEAD.

    asyncssh sends them to protect the chained IVs of CBC ciphers (RFC 4251, 9.3.1). AEAD ciphers have none, and OpenSSH omits the packets.
    With 1,000 nodes sampled every 2 s they cost 500 system calls per second, a sixth of the controller's work.
    """
    if not APPLY or connection.get_extra_info("send_cipher") not in AEAD:
        return
    send = connection.send_packet

    def send_packet(kind: int, *parts: bytes, handler: Any = None) -> None:
        if kind != MSG_IGNORE:
            send(kind, *parts, handler=handler)

    connection.send_packet = send_packet


def defer_keepalive_timer(connection: Any) -> None:
    """Store the time of each received packet instead of replacing a timer. Keepalives are sent at the same times as before.

    Call this before the login completes, which starts the timer.
    """
    if not APPLY:
        return
    loop = asyncio.get_running_loop()
    send_keepalive = connection._keepalive_timer_callback
    received = 0.0

    def on_packet() -> None:
        nonlocal received
        received = loop.time()

    def on_timer() -> None:
        due = received + connection._keepalive_interval
        if due > loop.time():
            connection._keepalive_timer = loop.call_at(due, on_timer)
        else:
            send_keepalive()

    connection._reset_keepalive_timer = on_packet
    connection._keepalive_timer_callback = on_timer


def disable_packet_log(channel: Any) -> None:
    """Stop formatting a log message for every packet, unless asyncssh's debug log is on."""
    if APPLY and not asyncssh.logger.isEnabledFor(logging.DEBUG):
        channel.log_sent_packet = channel.log_received_packet = _ignore


def _ignore(*_: object, **__: object) -> None:
    pass


def release_login_data(connection: Any) -> None:
    """Free the 3 kB of arguments that asyncssh keeps to derive further options from those of a connection."""
    if APPLY:
        connection._options.kwargs.clear()


def intercept_host_key(
    connection: Any, unwrap: Callable[[bytes], bytes], on_signature: Callable[[bytes, bytes, bytes], None]
) -> None:
    """Let `unwrap` check a host certificate and replace it by its key: asyncssh would reject an invalid one without checking that key.

    `on_signature` gets the host key, the session identifier and its signature, which bind an agent to this login.
    """
    if not APPLY:
        return
    check = connection.validate_server_host_key

    def validate(key_data: bytes, signature: bytes) -> Any:
        plain = unwrap(key_data)
        if plain != key_data:
            connection.set_server_host_key_alg(get_signature_alg(connection._server_host_key_alg))
        key = check(plain, signature)
        verify = key.verify

        def remember(data: bytes, signature: bytes) -> Any:
            on_signature(key_data, data, signature)
            return verify(data, signature)

        key.verify = remember
        return key

    connection.validate_server_host_key = validate


def list_signature_algorithms(connection: Any) -> set[str]:
    """Return the server's `server-sig-algs` (RFC 8308), or else those that OpenSSH has had since 7.2."""
    return (
        {name.decode() for name in connection._server_sig_algs if name} if APPLY else {"rsa-sha2-256", "rsa-sha2-512"}
    )


def list_host_key_algorithms(connection: Any) -> list[str]:
    """Return the server's, from the second list of SSH_MSG_KEXINIT (RFC 4253, 7.1). Empty if they are unknown."""
    message = connection._server_kexinit[17:] if APPLY and connection else b""  # skip the message number and cookie
    names = b""
    for _ in range(2):
        end = 4 + int.from_bytes(message[:4], "big")
        names = message[4:end]
        message = message[end:]
    return names.decode("ascii", "replace").split(",") if names else []
