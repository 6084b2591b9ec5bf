"""Recognise node_exporter among the targets of Prometheus, match targets to nodes, and make nodes of them. No I/O.

Prometheus scrapes (reads) many kinds of exporters. Each has the labels `job` and `instance`, which is like `HOST:PORT`.
The identifying label tells machines apart. It is the setting prometheus.label, usually `instance`, and its value is a
target's key. A nodename is the host name that a machine reports for itself.
"""

from __future__ import annotations

import ipaddress
import os
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from ...inventory.gridtui_vars import is_reserved
from ...inventory.names import PatternError, check_name
from ...model import Node, clean, login_key
from .client import Labels

LOOPBACK = ("localhost", "127.0.0.1", "::1")
_NODE_EXPORTER_PORT = "9100"
_NODE_JOB = re.compile(r"(.*/)?nodes?|.*node[-_]?exporter.*", re.IGNORECASE)
"""The usual names of node_exporter's job, such as `node`, `monitoring/nodes` and `node-exporter`."""
_LABEL_NAME = re.compile(r"[A-Za-z][A-Za-z0-9_.-]{0,63}")
# For example `web1:9100`, `[::1]:9100` or `http://web1:9100/metrics`.
_INSTANCE = re.compile(r"(?:https?://)?(?:\[(?P<ipv6>.+)\]|(?P<host>[^:/]+))(?::(?P<port>\d+)(?:/.*)?)?")
_STATES = ("up", "down", "gone")
"""Best first. A target that is `gone` is no longer scraped, but was within the last hour."""
_MAX_LAG = 45
"""Seconds by which a replica of Prometheus may be behind another one and still be preferred."""
_MAX_NAME_LENGTH = 253
_MAX_LABELS = 64
_MAX_CANDIDATES = 16
"""How many targets with the same name are considered for a node."""

ScrapeKey = tuple[str, str, str]
"""The values of the identifying label, of `job` and of `instance`."""


@dataclass(frozen=True, slots=True)
class Scrape:
    """The latest scrape of one exporter, of any kind. It is one series of the metric `up`."""

    key: ScrapeKey
    state: str
    """`up`, `down` or `gone`."""
    time: float
    labels: Labels


@dataclass(frozen=True, slots=True)
class ExporterTarget:
    """One machine as Prometheus knows it: all scrapes of node_exporter with one value of the identifying label."""

    key: str
    host: str
    """Its name or address as seen from this machine; '' if unknown."""
    nodenames: frozenset[str] = frozenset()
    """More than one if different machines share the key."""
    labels: Mapping[str, str] = field(default_factory=dict)
    state: str = "up"
    time: float = field(default=0.0, compare=False)
    """The time of the last scrape, on the server's clock."""


def split_instance(instance: str) -> tuple[str, str]:
    """Split an instance like `Web1:9100` into its host, in a normalised spelling, and its port or ''."""
    host = instance
    port = ""
    if match := _INSTANCE.fullmatch(instance):
        host = match["ipv6"] or match["host"]
        port = match["port"] or ""
    if ":" in host:  # an IPv6 address has many spellings
        with suppress(ValueError):
            host = str(ipaddress.IPv6Address(host))
    return host.lower().removesuffix("."), port


def _get_host(instance: str) -> str:
    host, _ = split_instance(instance)
    return host


def _get_port(instance: str) -> str:
    _, port = split_instance(instance)
    return port


def _get_own_hostname() -> str:
    return os.uname().nodename.lower()


# ---- finding the targets ----


def find_targets(
    scrapes: Sequence[Scrape], names: Mapping[ScrapeKey, Collection[str]], server: str
) -> dict[str, ExporterTarget]:
    """Combine the scrapes of node_exporter into targets, and return these by their key.

    `names` has the nodenames of the scrapes that are known to be node_exporter. `server` is the host of Prometheus.
    """
    scrapes_by_key: dict[str, list[Scrape]] = {}
    for scrape in _select_node_exporters(scrapes, names):
        key, _, _ = scrape.key
        if key:
            scrapes_by_key.setdefault(key, []).append(scrape)
    targets = [_build_target(key, scrapes_by_key[key], names, server) for key in sorted(scrapes_by_key)]

    # A relabelled target leaves its old series behind. So drop a gone target if a current one has one of its names.
    current_names: set[str] = set()
    for target in targets:
        if target.state != "gone":
            current_names.update((target.host, *target.nodenames))
    return {
        target.key: target
        for target in targets
        if target.state != "gone" or current_names.isdisjoint((target.host, *target.nodenames))
    }


def _select_node_exporters(scrapes: Sequence[Scrape], known: Collection[ScrapeKey]) -> list[Scrape]:
    """Return the scrapes that are `known` to be node_exporter, and those that are down and probably are."""
    known_jobs = {job for _, job, _ in known}
    known_jobs_and_ports = {(job, _get_port(instance)) for _, job, instance in known}
    other_exporters = [scrape.key for scrape in scrapes if scrape.state == "up" and scrape.key not in known]
    jobs_with_other_exporters = {job for _, job, _ in other_exporters}

    def is_probably_node_exporter(scrape: Scrape) -> bool:
        """Judge an exporter that is down, and so has no metrics, by its port and its job."""
        _, job, instance = scrape.key
        port = _get_port(instance)
        if port == _NODE_EXPORTER_PORT or (job, port) in known_jobs_and_ports:
            return True
        if job in jobs_with_other_exporters:  # so the job says nothing about the kind of this one
            return False
        # The job's name is untrusted. It is cut, so that a very long one cannot make the pattern slow.
        return job in known_jobs or _NODE_JOB.fullmatch(job[:200]) is not None

    selected = []
    for scrape in scrapes:
        is_known = scrape.key in known
        if is_known or (scrape.state == "down" and is_probably_node_exporter(scrape)):
            selected.append(scrape)
    return selected


def _build_target(
    key: str, scrapes: list[Scrape], names: Mapping[ScrapeKey, Collection[str]], server: str
) -> ExporterTarget:
    """Combine all scrapes with one key. There are several if two jobs or replicas of Prometheus scrape a machine.

    `names` and `server` are as in `find_targets`.
    """
    current_scrapes = [scrape for scrape in scrapes if scrape.state != "gone"]
    if current_scrapes:
        scrapes = current_scrapes

    nodenames: set[str] = set()
    for scrape in scrapes:
        nodenames.update(name.lower() for name in names.get(scrape.key, ()) if name)

    # In a key, `localhost` means the machine of Prometheus. We can use that host only if it is our machine too:
    # Prometheus is local, and the target reports no other nodename than ours. Otherwise a nodename replaces the host.
    host = _get_host(key)
    if host in LOOPBACK:
        is_this_machine = server in LOOPBACK and nodenames <= {_get_own_hostname()}
        if not is_this_machine:
            host = min(nodenames.difference(LOOPBACK), default="")

    best = _choose_scrape(scrapes)
    # The scrapes may differ in their labels. Taking the first in sorted order gives the same labels at every poll.
    labels = min(sorted(scrape.labels.items()) for scrape in scrapes)
    return ExporterTarget(key, host, frozenset(nodenames), dict(labels), best.state, best.time)


def _choose_scrape(scrapes: list[Scrape]) -> Scrape:
    """Choose the scrape of a target that has the best state.

    If several replicas of Prometheus scrape the target, choose the same replica each time, unless it lags behind.
    Alternating between two would deliver two samples in each interval.
    """
    newest = max(scrape.time for scrape in scrapes)

    def rank(scrape: Scrape) -> tuple[int, bool, list[tuple[str, str]]]:
        """Return a key by which the best scrape sorts first. The labels only break ties, always in the same way."""
        is_lagging = scrape.time < newest - _MAX_LAG
        return _STATES.index(scrape.state), is_lagging, sorted(scrape.labels.items())

    return min(scrapes, key=rank)


# ---- matching targets to nodes ----


def match_targets(nodes: Collection[Node], targets: Collection[ExporterTarget], label: str) -> dict[str, list[str]]:
    """Find the target of each node, and return lists of target keys by node name.

    A matched node has one key. A node without candidates is absent. An ambiguous node has its candidates and then ''.
    So it has several entries even if it competes with another node for a single target.

    If a node has the identifying `label` itself, that decides. Otherwise names are compared, the strongest evidence
    first, and a match must be unique in both directions.
    """
    matched, unmatched = _match_by_label(nodes, targets, label)
    ambiguous: dict[str, set[str]] = {}  # the candidates that are left, by node name
    for comparison in _list_comparisons(unmatched):
        unmatched = [node for node in unmatched if node.name not in matched]
        if not unmatched:
            break
        taken_keys = set(matched.values())
        free_targets = [target for target in targets if target.key not in taken_keys]
        candidates = _find_candidates(unmatched, free_targets, comparison)
        # Weaker evidence may only choose among the candidates that stronger evidence has left.
        for name in candidates.keys() & ambiguous.keys():
            candidates[name] &= ambiguous[name]

        claims = _count_claims(unmatched, candidates)
        for name, keys in candidates.items():
            if not keys:
                continue
            first_key = min(keys)
            is_unique_both_ways = len(keys) == 1 and claims[first_key] == 1
            if is_unique_both_ways:
                matched[name] = first_key
            else:
                ambiguous[name] = keys

    # A node stays in `ambiguous` even if a later comparison has matched it. Its match then replaces its candidates.
    results = {name: [*sorted(keys), ""] for name, keys in ambiguous.items()}
    return results | {name: [key] for name, key in matched.items()}


def _match_by_label(
    nodes: Collection[Node], targets: Collection[ExporterTarget], label: str
) -> tuple[dict[str, str], list[Node]]:
    """Match the nodes whose own `label` has the key of a target.

    Return these keys by node name, and the nodes that are left to be matched by their names. A node whose label is
    like `HOST:PORT` is in neither result if that target does not exist: it must not get another one.
    """
    keys = {target.key for target in targets}
    matched = {}
    others = []
    for node in nodes:
        key = node.labels.get(label, "")
        if key in keys:
            matched[node.name] = key
        elif ":" not in key:
            others.append(node)
    return matched, others


class _Comparison(NamedTuple):
    """One way to match: a node and a target belong together if these functions return a common name for them."""

    of_node: Callable[[Node], Iterable[str]]
    of_target: Callable[[ExporterTarget], Iterable[str]]


def _list_comparisons(nodes: list[Node]) -> list[_Comparison]:
    """Return the ways to match these nodes to targets, the strongest evidence first."""
    hosts_by_node = {node.name: _list_hosts(node) for node in nodes}

    def hosts(node: Node) -> list[str]:
        return hosts_by_node[node.name]

    def list_names_for_short_node(target: ExporterTarget) -> list[str]:
        """Return the names of a target to compare with `web1`, for the node `web1.a`.

        If the target's host has a domain, its nodenames are left out: the target `web1.b` may call itself `web1` too.
        """
        return [target.host] if _is_qualified(target.host) else [target.host, *target.nodenames]

    return [
        # The node's name is the target's key.
        _Comparison(lambda node: [node.name], lambda target: [target.key]),
        # The node's first host name, which usually is its name, is the target's host.
        _Comparison(lambda node: hosts(node)[:1], lambda target: [target.host]),
        # The node's name or address is the target's host, or a name that the target reports for itself.
        _Comparison(hosts, lambda target: [target.host]),
        _Comparison(hosts, lambda target: target.nodenames.difference(LOOPBACK)),
        # The rest ignores the domain, but only of one side at a time: web1.a is not web1.b.
        # The node `web1` matches the host `web1.a`.
        _Comparison(hosts, lambda target: _strip_domains([target.host])),
        # The node `web1.a` matches the host or the nodename `web1`.
        _Comparison(lambda node: _strip_domains(hosts(node)), list_names_for_short_node),
        # The node `web1` matches the nodename `web1.a`.
        _Comparison(hosts, lambda target: set(_strip_domains(target.nodenames)).difference(LOOPBACK)),
    ]


def _list_hosts(node: Node) -> list[str]:
    """Return the host names under which Prometheus may know a node: first its name, then its address."""
    hosts = [_get_host(node.name), _get_host(node.address)]
    if node.local:  # the node is the machine that gridtui runs on
        return [*hosts, *LOOPBACK, _get_own_hostname()]
    if node.port not in (None, 22):
        # Another port on this machine is usually a tunnel or a virtual machine, and not this machine itself.
        return [host for host in hosts if host not in LOOPBACK]
    return hosts


def _is_qualified(name: str) -> bool:
    """Whether this is a host name with a domain, like `web1.example.org`. An IP address is not."""
    is_address = re.fullmatch(r"[\d.]+|.*:.*", name)  # IPv4 or IPv6
    return "." in name and not is_address


def _strip_domains(names: Iterable[str]) -> list[str]:
    """Return `web1` for `web1.example.org`. Names without a domain are left out."""
    return [name.partition(".")[0] for name in names if _is_qualified(name)]


def _find_candidates(nodes: list[Node], targets: list[ExporterTarget], comparison: _Comparison) -> dict[str, set[str]]:
    """Return for each node the keys of the targets with which it has a name in common."""
    keys_by_name: dict[str, list[str]] = {}
    for target in targets:
        for name in comparison.of_target(target):
            keys_by_name.setdefault(name, []).append(target.key)

    candidates = {}
    for node in nodes:
        keys: set[str] = set()
        for name in comparison.of_node(node):
            keys.update(keys_by_name.get(name, ())[:_MAX_CANDIDATES])
        candidates[node.name] = keys
    return candidates


def _count_claims(nodes: list[Node], candidates: Mapping[str, set[str]]) -> Counter[str]:
    """Count for each target's key how many machines have it as a candidate.

    `candidates` has the keys by node name. Nodes with the same address, port, user and SSH options are one machine.
    """
    claims = set()
    for node in nodes:
        for key in candidates[node.name]:
            login = login_key(node)[1:]  # that tuple begins with the node's name, which must not count
            claims.add((key, login))
    return Counter(key for key, _ in claims)


# ---- targets as an inventory ----


def build_nodes(targets: Collection[ExporterTarget], label: str) -> tuple[list[Node], list[str]]:
    """Return one node per target, and the keys of the targets that were skipped because they have no safe name.

    A node is named after its target's host if that identifies it. Otherwise it is named after the key, and SSH cannot
    be used for it. `label` is the identifying label. Labels never become variables.
    """
    targets_per_host = Counter(target.host for target in targets)
    nodes: dict[str, Node] = {}
    skipped = []
    for target in targets:
        # A host identifies no machine if several targets share it, or if several machines report under this target.
        has_own_host = bool(target.host) and targets_per_host[target.host] == 1 and len(target.nodenames) <= 1
        # A key may have brackets around an IPv6 address, which a name must not have.
        name = target.host if has_own_host else target.key.replace("[", "").replace("]", "")
        is_key_clean = clean(target.key, _MAX_NAME_LENGTH) == target.key
        if name in nodes or not is_key_clean or not _is_safe_name(name):
            skipped.append(target.key)
            continue

        labels = _convert_labels(target.labels)
        # The node's group is named after its job. The group `all` already stands for all nodes.
        group = re.sub(r"\W", "_", labels.get("job", ""), flags=re.ASCII)
        if group in ("", "all"):
            group = "ungrouped"
        nodes[name] = Node(
            name,
            address=name,
            # A loopback host means this machine. But only a nodename proves that: `_build_target` has compared it.
            local=has_own_host and target.host in LOOPBACK and bool(target.nodenames),
            groups=(group,),
            labels=labels | {label: target.key},
            problem="" if has_own_host else f"the SSH address of {name} is unknown; fix: add the node to an inventory",
        )
    return list(nodes.values()), skipped


def _convert_labels(target_labels: Mapping[str, str]) -> dict[str, str]:
    """Return a target's valid labels as labels of a node. A name that gridtui reserves gets the prefix `label.`."""
    labels = {}
    for name, value in list(target_labels.items())[:_MAX_LABELS]:
        if _LABEL_NAME.fullmatch(name):
            new_name = f"label.{name}" if is_reserved(name) else name
            labels[new_name] = clean(value, limit=200)
    return labels


def _is_safe_name(name: str) -> bool:
    """Whether an inventory would accept this as the name of a node."""
    try:
        return len(check_name(name)) <= _MAX_NAME_LENGTH
    except PatternError:
        return False
