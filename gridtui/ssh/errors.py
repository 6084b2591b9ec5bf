"""Private kinds of SSH errors, for the code that treats them specially. This module does not import asyncssh."""

from __future__ import annotations

from collections.abc import Sequence

from ..errors import ConnectError, HostKeyUnknown, LoginError

TYPED_METHODS = ("keyboard-interactive", "password")
"""The authentication methods in which a person types an answer."""


class LoginDenied(LoginError):
    """The server has accepted none of our credentials. Another key may help."""

    methods: Sequence[str] = ()
    """The authentication methods that the server offered last."""


class HostKeyMissing(HostKeyUnknown):
    """The host has presented a key that the user could add to known_hosts."""

    can_accept = False
    """Whether `--host-keys accept-new` would add it."""
    jump_host = ""
    """The jump host, as ProxyJump names it, if the login has failed there and not at the node."""


class ForwardingRefused(ConnectError):
    """The jump host does not allow this login to connect to the node."""
