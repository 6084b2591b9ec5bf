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
    name: str
    address: str
    port: int


async def browse_hosts(seconds: float, interfaces: Sequence[str] = ()) -> list[AnnouncedHost]:
    """Listen for `seconds` on the interfaces with these IPv4 addresses, or on all. Raises GridtuiError."""
    services: dict[str, str] = {}

    def on_change(service_type: str, name: str, state_change: ServiceStateChange, **_: object) -> None:
        if state_change is ServiceStateChange.Removed:
            services.pop(name, None)
        elif len(services) < MAX_SERVICES:
            services[name] = service_type

    async def resolve(name: str, service_type: str) -> AnnouncedHost | None:
        try:
            info = AsyncServiceInfo(service_type, name)
        except Exception:
            return None
        await info.async_request(network.zeroconf, RESOLVE_TIMEOUT)
        host = (info.server or "").removesuffix(".local.")
        loopback = any(interface.startswith("127.") for interface in interfaces)
        addresses = [address for address in info.parsed_addresses() if is_valid_address(address, loopback)]
        return AnnouncedHost(host, addresses[0], info.port) if is_valid_name(host) and addresses and info.port else None

    try:
        network = AsyncZeroconf(list(interfaces) or InterfaceChoice.All, ip_version=IPVersion.V4Only)
    except (OSError, RuntimeError) as error:
        raise GridtuiError(
            f"cannot listen for mDNS: {error}", hint="use --interface with an address of this machine"
        ) from None
    async with network, AsyncServiceBrowser(network.zeroconf, SERVICES, handlers=[on_change]):
        await asyncio.sleep(seconds)
        hosts = await asyncio.gather(*(resolve(*service) for service in services.items()))
    return sorted(set(filter(None, hosts)))
