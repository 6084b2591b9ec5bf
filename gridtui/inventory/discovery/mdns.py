"""Find the SSH servers that announce themselves on the local network (RFC 6762, RFC 6763)."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from zeroconf import InterfaceChoice, IPVersion, ServiceStateChange
from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

from ...errors import GridtuiError
from .names import is_valid_address, is_valid_name

SERVICES = ["_ssh._tcp.local.", "_sftp-ssh._tcp.local."]
MAX_SERVICES = 2000
RESOLVE_TIMEOUT = 1500
"""Milliseconds."""


@dataclass(frozen=True, slots=True, order=True)
class AnnouncedHost:
    """An SSH server that has announced itself."""

    name: str
    address: str
    port: int


async def browse_hosts(seconds: float, interfaces: Sequence[str] = ()) -> list[AnnouncedHost]:
    """Listen for `seconds`, and return the servers that have announced themselves, sorted. Raises GridtuiError.

    `interfaces` are the IPv4 addresses of the interfaces to listen on. By default, all are used.
    """
    types_by_name: dict[str, str] = {}

    def on_change(service_type: str, name: str, state_change: ServiceStateChange, **_: object) -> None:
        if state_change is ServiceStateChange.Removed:
            types_by_name.pop(name, None)
        elif len(types_by_name) < MAX_SERVICES:
            types_by_name[name] = service_type

    try:
        network = AsyncZeroconf(list(interfaces) or InterfaceChoice.All, ip_version=IPVersion.V4Only)
    except (OSError, RuntimeError) as error:
        raise GridtuiError(
            f"cannot listen for mDNS: {error}", hint="use --interface with an address of this machine"
        ) from None

    allows_loopback = any(interface.startswith("127.") for interface in interfaces)
    async with network, AsyncServiceBrowser(network.zeroconf, SERVICES, handlers=[on_change]):
        await asyncio.sleep(seconds)
        lookups = [
            _resolve_service(network, name, service_type, allows_loopback)
            for name, service_type in types_by_name.items()
        ]
        hosts = await asyncio.gather(*lookups)
    return sorted({host for host in hosts if host is not None})


async def _resolve_service(
    network: AsyncZeroconf, name: str, service_type: str, allows_loopback: bool
) -> AnnouncedHost | None:
    """Ask for the host behind an announced service. Return None unless it has a valid name, address and port.

    With `allows_loopback`, an address such as 127.0.0.1 is valid too.
    """
    try:
        info = AsyncServiceInfo(service_type, name)
    except Exception:  # anyone on the network can announce an invalid name
        return None
    await info.async_request(network.zeroconf, RESOLVE_TIMEOUT)

    host = (info.server or "").removesuffix(".local.")
    addresses = [address for address in info.parsed_addresses() if is_valid_address(address, allows_loopback)]
    if is_valid_name(host) and addresses and info.port:
        return AnnouncedHost(host, addresses[0], info.port)
    return None
