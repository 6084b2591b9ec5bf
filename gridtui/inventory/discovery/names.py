"""Validate what strangers announce before it enters an inventory, where Ansible would evaluate templates."""

from __future__ import annotations

import ipaddress
import re

from ..gridtui_vars import ATTESTED

_HOST = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,252}", re.ASCII)


def is_valid_name(name: object) -> bool:
    """A node named `attested` would take over that word in selections."""
    return isinstance(name, str) and _HOST.fullmatch(name) is not None and name not in (ATTESTED, "all", "localhost")


def is_valid_address(text: str, loopback: bool = False) -> bool:
    """Whether this is a host name or the address of another machine. Link-local addresses include cloud metadata services."""
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        # The resolver also reads `0x7f.1` and `2130706433` as addresses.
        return is_valid_name(text) and not re.fullmatch(r"(?i)(.*\.)?(0x[0-9a-f]*|[0-9]+|localhost)\.?", text)
    address = getattr(address, "ipv4_mapped", None) or address
    is_special = address.is_link_local or address.is_multicast or address.is_unspecified or "%" in text
    return not is_special and (loopback or not address.is_loopback)
