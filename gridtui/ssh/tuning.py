"""Savings for which asyncssh has no option. Connections work without them, and tests notice if one stops applying."""

from __future__ import annotations

import asyncio
import logging
from typing import Any

import asyncssh
from asyncssh.constants import MSG_IGNORE

AEAD = frozenset({"aes128-gcm@openssh.com", "aes256-gcm@openssh.com", "chacha20-poly1305@openssh.com"})


def disable_ignore_packets(connection: asyncssh.SSHClientConnection) -> None:
    """Stop sending SSH_MSG_IGNORE before every packet if the cipher is AEAD.

    asyncssh sends them to protect the chained IVs of CBC ciphers (RFC 4251, 9.3.1). AEAD ciphers have none, and OpenSSH omits the packets.
    With 1,000 nodes sampled every 2 s they cost 500 system calls per second, a sixth of the controller's work.
    """
    if connection.get_extra_info("send_cipher") not in AEAD:
        return
    send = connection.send_packet

    def send_packet(kind: int, *parts: bytes, handler: Any = None) -> None:
        if kind != MSG_IGNORE:
            send(kind, *parts, handler=handler)

    connection.send_packet = send_packet  # type: ignore[method-assign, assignment]  # asyncssh has no option for this


_KEEPALIVE_INTERNALS = (
    "_keepalive_interval",
    "_keepalive_timer",
    "_keepalive_timer_callback",
    "_reset_keepalive_timer",
)


def defer_keepalive_timer(connection: Any) -> None:
    """Store the time of each received packet instead of replacing a timer. Keepalives are sent at the same times as before.

    Call this before the login completes, which starts the timer.
    """
    if not all(hasattr(connection, name) for name in _KEEPALIVE_INTERNALS):
        return
    loop, send_keepalive = asyncio.get_running_loop(), connection._keepalive_timer_callback
    received = 0.0

    def on_packet() -> None:
        nonlocal received
        received = loop.time()

    def on_timer() -> None:
        if (due := received + connection._keepalive_interval) > loop.time():
            connection._keepalive_timer = loop.call_at(due, on_timer)
        else:
            send_keepalive()

    connection._reset_keepalive_timer, connection._keepalive_timer_callback = on_packet, on_timer


def disable_packet_log(channel: Any) -> None:
    """Stop formatting a log message for every packet, unless asyncssh's debug log is on."""
    if not asyncssh.logger.isEnabledFor(logging.DEBUG):
        channel.log_sent_packet = channel.log_received_packet = _ignore


def _ignore(*_: object, **__: object) -> None:
    pass


def release_login_data(connection: Any) -> None:
    """Free the 3 kB of arguments that asyncssh keeps to derive further options from those of a connection."""
    getattr(getattr(connection, "_options", None), "kwargs", {}).clear()
