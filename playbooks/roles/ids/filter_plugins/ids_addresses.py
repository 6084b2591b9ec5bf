"""Address filters of the role ids. They run on the controller; what nodes report is untrusted."""

import contextlib
import ipaddress
import socket
from concurrent.futures import ThreadPoolExecutor

MOST_BANS_PER_NODE = 200
MOST_BANS = 2000


def parse_networks(words):
    """Yield those of the words that are addresses or networks."""
    for word in words:
        with contextlib.suppress(ValueError):
            yield ipaddress.ip_network(str(word).partition("%")[0], strict=False)


def networks(words):
    """Return the addresses and networks among the words, normalised and sorted."""
    return sorted({str(one[0] if one.num_addresses == 1 else one) for one in parse_networks(words)})


def names(words):
    """Return the words that are neither addresses nor networks."""
    return sorted({word for word in words if not networks([word])})


def resolve(words):
    """Like `networks`, with the addresses of host names too. Unknown names are dropped."""

    def look_up(name):
        try:
            return [answer[4][0] for answer in socket.getaddrinfo(name, None)]
        except (OSError, UnicodeError):
            return []

    with ThreadPoolExecutor(16) as pool:
        return networks([*words, *(address for found in pool.map(look_up, names(words)) for address in found)])


def bannable(reports, exempt):
    """Return the single, ordinary addresses in the nodes' reports (a list of words each) that are not exempt."""
    protected = set(parse_networks(exempt))
    addresses = {
        getattr(reported[0], "ipv4_mapped", None) or reported[0]
        for report in reports
        for reported in parse_networks(report[-MOST_BANS_PER_NODE:])
        if reported.num_addresses == 1
    }
    return sorted(
        str(address)
        for address in addresses
        if not (address.is_loopback or address.is_unspecified or address.is_multicast or address.is_link_local)
        and not address.is_reserved
        and not any(address in network for network in protected)
    )[:MOST_BANS]


class FilterModule:
    def filters(self):
        return {"ids_networks": networks, "ids_names": names, "ids_resolve": resolve, "ids_bannable": bannable}
