"""Validate what strangers announce before it enters an inventory, where Ansible would evaluate templates."""

from __future__ import annotations

import ipaddress
import re

from ..gridtui_vars import ATTESTED

_HOST = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,252}", re.ASCII)


def is_valid_name(name: object) -> bool:
    """Whether this is a plain host name that has no special meaning.

    For example, a node named `attested` would take over that word in selections.
    """
    if not isinstance(name, str) or name in (ATTESTED, "all", "localhost"):
        return False
    return _HOST.fullmatch(name) is not None


def is_valid_address(text: str, loopback: bool = False) -> bool:
    """Whether this is a host name or the address of another machine. `loopback` also allows this machine's address.

    Link-local addresses are invalid, because they include the metadata services of clouds.
    """
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        # The text is a name. But resolvers read `0x7f.1` and `2130706433` as addresses, and `a.localhost` as loopback.
        ends_in_number_or_localhost = re.fullmatch(r"(?i)(.*\.)?(0x[0-9a-f]*|[0-9]+|localhost)\.?", text)
        return is_valid_name(text) and not ends_in_number_or_localhost

    address = getattr(address, "ipv4_mapped", None) or address  # `::ffff:127.0.0.1` is `127.0.0.1`
    has_zone = "%" in text  # an IPv6 address can name an interface, as in `fe80::1%eth0`
    if address.is_link_local or address.is_multicast or address.is_unspecified or has_zone:
        return False
    return loopback or not address.is_loopback
