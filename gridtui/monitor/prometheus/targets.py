"""Recognise node_exporter among the scraped targets, match targets to nodes, and turn targets into nodes. No I/O."""

from __future__ import annotations

import ipaddress
import os
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from ...inventory.gridtui_vars import is_reserved
from ...inventory.names import PatternError, check_name
from ...model import Node, clean, login_key
from .client import Labels

LOOPBACK = ("localhost", "127.0.0.1", "::1")
_DEFAULT_PORT = "9100"
_NODE_JOB = re.compile(r"(.*/)?nodes?|.*node[-_]?exporter.*", re.IGNORECASE)
_LABEL = re.compile(r"[A-Za-z][A-Za-z0-9_.-]{0,63}")
_STATES = ("up", "down", "gone")
"""Best first. `gone` was scraped within the last hour."""

ScrapeKey = tuple[str, str, str]
"""The identifying label, job and instance."""


@dataclass(frozen=True, slots=True)
class Scrape:
    """One series of `up`."""

    key: ScrapeKey
    state: str
    time: float
    labels: Labels


@dataclass(frozen=True, slots=True)
class ExporterTarget:
    """All scrapes of node_exporter with one value of the identifying label."""

    key: str
    host: str
    """As seen from this machine; '' if unknown."""
    nodenames: frozenset[str] = frozenset()
    """More than one if different machines share the key."""
    labels: Mapping[str, str] = field(default_factory=dict)
    state: str = "up"
    time: float = field(default=0.0, compare=False)
    """Of the last scrape, on the server's clock."""


def split_instance(instance: str) -> tuple[str, str]:
    """Return the host in one spelling, and the port or ''."""
    match = re.fullmatch(r"(?:https?://)?(?:\[(.+)\]|([^:/]+))(?::(\d+)(?:/.*)?)?", instance)
    host, port = (match[1] or match[2], match[3] or "") if match else (instance, "")
    if ":" in host:
        with suppress(ValueError):
            host = str(ipaddress.IPv6Address(host))
    return host.lower().removesuffix("."), port


def find_targets(
    scrapes: Sequence[Scrape], names: Mapping[ScrapeKey, Collection[str]], server: str
) -> dict[str, ExporterTarget]:
    """`names` has the nodenames of the scrapes that are known to be node_exporter. `server` is the host of Prometheus."""
    ports = {(job, split_instance(instance)[1]) for _, job, instance in names}
    jobs = {job for job, _ in ports}
    mixed = {scrape.key[1] for scrape in scrapes if scrape.state == "up" and scrape.key not in names}

    def is_presumed(scrape: Scrape) -> bool:
        """A target without metrics is judged by its port and its job."""
        job = scrape.key[1]
        port = split_instance(scrape.key[2])[1]
        by_job = job not in mixed and (job in jobs or _NODE_JOB.fullmatch(job[:200]) is not None)
        return scrape.state == "down" and (by_job or port == _DEFAULT_PORT or (job, port) in ports)

    grouped: dict[str, list[Scrape]] = {}
    for scrape in scrapes:
        if scrape.key[0] and (scrape.key in names or is_presumed(scrape)):
            grouped.setdefault(scrape.key[0], []).append(scrape)
    targets = []
    for key, group in sorted(grouped.items()):
        group = [scrape for scrape in group if scrape.state != "gone"] or group
        # The same replica each time, so that a pair does not deliver two samples per interval, unless it lags.
        newest = max(scrape.time for scrape in group)
        best = min(
            group,
            key=lambda scrape: (_STATES.index(scrape.state), scrape.time < newest - 45, sorted(scrape.labels.items())),
        )
        nodenames = frozenset(name.lower() for scrape in group for name in names.get(scrape.key, ()) if name)
        host = split_instance(key)[0]
        if host in LOOPBACK and not (server in LOOPBACK and nodenames <= {_get_hostname()}):
            host = min(nodenames.difference(LOOPBACK), default="")  # the loopback address of another machine
        labels = min(sorted(scrape.labels.items()) for scrape in group)
        targets.append(ExporterTarget(key, host, nodenames, dict(labels), best.state, best.time))
    # A relabelled target leaves its old series behind.
    current = {name for target in targets if target.state != "gone" for name in (target.host, *target.nodenames)}
    return {
        target.key: target
        for target in targets
        if target.state != "gone" or current.isdisjoint((target.host, *target.nodenames))
    }


def _get_hostname() -> str:
    return os.uname().nodename.lower()


def _is_qualified(name: str) -> bool:
    return "." in name and not re.fullmatch(r"[\d.]+|.*:.*", name)


def _shorten(names: Iterable[str]) -> list[str]:
    return [name.partition(".")[0] for name in names if _is_qualified(name)]


def match_targets(nodes: Collection[Node], targets: Collection[ExporterTarget], label: str) -> dict[str, list[str]]:
    """Return one key per matched node. An ambiguous node has its candidates, followed by ''. Others are absent.

    A node's own `label` decides. Otherwise stronger evidence comes first, and must be unique in both directions.
    """
    keys = {target.key for target in targets}
    pinned = {node.name: key for node in nodes if (key := node.labels.get(label, "")) in keys or ":" in key}
    matched = {name: [key] for name, key in pinned.items() if key in keys}
    nodes = [node for node in nodes if node.name not in pinned]
    spellings = {
        node.name: [split_instance(node.name)[0], split_instance(node.address)[0]]
        + ([*LOOPBACK, _get_hostname()] if node.local else [])
        for node in nodes
    }

    def list_names(node: Node) -> list[str]:
        # A port on this machine is usually a tunnel or a virtual machine.
        forwarded = not node.local and node.port not in (None, 22)
        return [name for name in spellings[node.name] if not (forwarded and name in LOOPBACK)]

    # Only one side is shortened at a time: web1.a is not web1.b.
    steps: tuple[tuple[Callable[[Node], Iterable[str]], Callable[[ExporterTarget], Iterable[str]]], ...] = (
        (lambda node: [node.name], lambda target: [target.key]),
        (lambda node: list_names(node)[:1], lambda target: [target.host]),
        (list_names, lambda target: [target.host]),
        (list_names, lambda target: target.nodenames.difference(LOOPBACK)),
        (list_names, lambda target: _shorten([target.host])),
        (
            lambda node: _shorten(list_names(node)),
            lambda target: [target.host, *(() if _is_qualified(target.host) else target.nodenames)],
        ),
        (list_names, lambda target: set(_shorten(target.nodenames)).difference(LOOPBACK)),
    )
    ambiguous: dict[str, set[str]] = {}
    for of_node, of_target in steps:
        nodes = [node for node in nodes if node.name not in matched]
        if not nodes:
            break
        taken = {key for (key,) in matched.values()}
        index: dict[str, list[str]] = {}
        for target in targets:
            for word in of_target(target) if target.key not in taken else ():
                index.setdefault(word, []).append(target.key)
        wanted = {node.name: {key for word in of_node(node) for key in index.get(word, ())[:16]} for node in nodes}
        for name, candidates in wanted.items():
            candidates &= ambiguous.get(name, candidates)
        # Aliases with the same login are one machine.
        claims = Counter(key for key, _ in {(key, login_key(node)[1:]) for node in nodes for key in wanted[node.name]})
        for name, candidates in wanted.items():
            if len(candidates) == 1 and claims[min(candidates)] == 1:
                matched[name] = list(candidates)
            elif candidates:
                ambiguous[name] = candidates
    return {name: [*sorted(candidates), ""] for name, candidates in ambiguous.items()} | matched


def build_nodes(targets: Collection[ExporterTarget], label: str) -> tuple[list[Node], list[str]]:
    """Return one node per target, and the keys that are not safe as names. Labels never become variables."""
    hosts = Counter(target.host for target in targets)
    nodes: dict[str, Node] = {}
    skipped = []
    for target in targets:
        unique = bool(target.host) and hosts[target.host] == 1 and len(target.nodenames) < 2
        name = target.host if unique else re.sub(r"[\[\]]", "", target.key)
        if name in nodes or clean(target.key, 253) != target.key or not _is_safe(name):
            skipped.append(target.key)
            continue
        labels = {
            f"label.{key}" if is_reserved(key) else key: clean(value, 200)
            for key, value in list(target.labels.items())[:64]
            if _LABEL.fullmatch(key)
        }
        group = re.sub(r"\W", "_", labels.get("job", ""), flags=re.ASCII)
        nodes[name] = Node(
            name,
            name,
            local=unique and target.host in LOOPBACK and bool(target.nodenames),
            groups=("ungrouped" if group in ("", "all") else group,),
            labels=labels | {label: target.key},
            problem="" if unique else f"the SSH address of {name} is unknown; fix: add the node to an inventory",
        )
    return list(nodes.values()), skipped


def _is_safe(name: str) -> bool:
    try:
        return len(check_name(name)) <= 253
    except PatternError:
        return False
