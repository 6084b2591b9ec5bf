"""Filters for addresses, for the role ids (intrusion detection). They run on the machine that runs the playbook.

Nodes can share the addresses that they have banned after failed logins. What a node reports is not trusted.
"""

import contextlib
import ipaddress
import socket
from concurrent.futures import ThreadPoolExecutor

MOST_BANS_PER_NODE = 200
MOST_BANS = 2000
PARALLEL_LOOKUPS = 16


def parse_networks(words):
    """Yield a network for each word that is an address or a network. A zone such as `%eth0` is ignored."""
    for word in words:
        with contextlib.suppress(ValueError):
            yield ipaddress.ip_network(str(word).partition("%")[0], strict=False)


def networks(words):
    """Return the addresses and networks among the words as text, normalised and sorted."""
    texts = set()
    for network in parse_networks(words):
        is_single_address = network.num_addresses == 1
        texts.add(str(network[0] if is_single_address else network))
    return sorted(texts)


def names(words):
    """Return the words that are neither addresses nor networks."""
    return sorted({word for word in words if not networks([word])})


def look_up(name):
    """Return the addresses of a host name, or none if it is unknown."""
    try:
        return [socket_address[0] for *_, socket_address in socket.getaddrinfo(name, None)]
    except (OSError, UnicodeError):
        return []


def resolve(words):
    """Like `networks`, with the addresses of host names too. Unknown names are dropped."""
    all_words = list(words)
    with ThreadPoolExecutor(PARALLEL_LOOKUPS) as pool:
        for addresses in pool.map(look_up, names(words)):
            all_words += addresses
    return networks(all_words)


def is_ordinary(address):
    """Return whether the address can be that of another machine, and has no special meaning."""
    return not (
        address.is_loopback
        or address.is_unspecified
        or address.is_multicast
        or address.is_link_local
        or address.is_reserved
    )


def bannable(reports, exempt):
    """Return the addresses that all nodes should ban, as sorted text.

    Each report is the list of addresses that one node has banned. Only single, ordinary addresses count, and only
    those outside the `exempt` addresses and networks. Only the end of a long report is read, and the result is limited
    too, so that a compromised node cannot flood the others with bans.
    """
    protected = set(parse_networks(exempt))
    reported = set()
    for report in reports:
        for network in parse_networks(report[-MOST_BANS_PER_NODE:]):
            if network.num_addresses == 1:
                address = network[0]
                # ::ffff:192.0.2.1 is 192.0.2.1. Only IPv6 addresses have the attribute.
                reported.add(getattr(address, "ipv4_mapped", None) or address)

    ordinary = [address for address in reported if is_ordinary(address)]
    bans = [str(address) for address in ordinary if not any(address in network for network in protected)]
    return sorted(bans)[:MOST_BANS]


class FilterModule:
    """The filters that Ansible loads from this file."""

    def filters(self):
        return {"ids_networks": networks, "ids_names": names, "ids_resolve": resolve, "ids_bannable": bannable}
