"""Which targets are node_exporter, and which nodes they belong to."""

from __future__ import annotations

import os

import pytest

from gridtui.model import Node
from gridtui.monitor.prometheus.targets import ExporterTarget, Scrape, build_nodes, find_targets, match_targets

HERE = os.uname().nodename


def parse_targets(text: str, server: str = "prom") -> list[ExporterTarget]:
    """Parse words of the form INSTANCE=NODENAME."""
    names = {(key, "node", key): {name} for key, _, name in (word.partition("=") for word in text.split(" "))}
    return list(find_targets([Scrape(key, "up", 0, {}) for key in names], names, server).values())


@pytest.mark.parametrize(
    ("nodes", "targets", "expected"),
    [
        ("web1", "WEB1.:9100 web10:9100", "WEB1.:9100"),
        ("web1=10.0.0.1", "10.0.0.1:9100 10.0.0.2:9100=web1", "10.0.0.1:9100"),
        ("web1=10.0.0.1", "10.0.0.1:9100 web1:9100", "web1:9100"),
        ("web1=2001:db8::1", "[2001:DB8:0::1]:9100", "[2001:DB8:0::1]:9100"),
        ("web1", "web1.a:9100", "web1.a:9100"),
        ("web1.a", "web1", "web1"),
        ("web1", "10.0.0.1:9100=web1.a", "10.0.0.1:9100"),
        ("web1.a", "web1.b:9100=web1", "-"),
        ("web1=10.0.0.1", "10.0.0.2:9100=web1", "10.0.0.2:9100"),
        ("10", "10.0.0.1:9100", "-"),
        ("web1", "web1.a:9100 web1.b:9100", "?"),
        ("web1.a web1.b", "web1:9100", "? ?"),
        ("web1 web1.a", "web1.a:9100", "- web1.a:9100"),
        ("a=gw=2201 b=gw=2202", "gw:9100", "? ?"),
        ("a=gw=2201 b=gw=2202", "gw:9101=b gw:9102=a", "gw:9102 gw:9101"),
        ("a=gw b=gw", "gw:9100", "gw:9100 gw:9100"),
        ("pi", "10.0.0.1:9100=pi 10.0.0.2:9100=pi", "?"),
        ("localhost mon", "localhost:9100=mon", "- localhost:9100"),
    ],
)
def test_matching(nodes: str, targets: str, expected: str) -> None:
    fields = [[*word.split("="), "", ""] for word in nodes.split()]
    built = [Node(name, address or name, int(port) if port else None) for name, address, port, *_ in fields]
    matches = match_targets(built, parse_targets(targets), "instance")
    found = [matches.get(node.name, ["-"]) for node in built]
    assert " ".join(keys[0] if len(keys) == 1 else "?" for keys in found) == expected


def test_a_label_names_the_target() -> None:
    nodes = [Node(name, name, labels={"instance": key}) for name, key in (("a", "x:1"), ("b", "y:1"), ("c", "large"))]
    assert match_targets(nodes, parse_targets("a b c x:1"), "instance") == {"a": ["x:1"], "c": ["c"]}


def test_targets_without_metrics_are_judged_by_job_and_port() -> None:
    exporters = ["hosts a:81 up", "mixed c:82 up", "hosts a gone", "hosts z:81 gone"]
    others = ["hosts b:83 down", "mixed c:9104 up", "mixed d:82 down", "mixed d:9104 down", "mysql e:9104 down"]
    others += ["lab f:9100 down", "node-exporter g down", "nodejs h down", "mysql a:81 down"]
    scrapes = [Scrape((key, job, key), state, 0, {}) for job, key, state in map(str.split, exporters + others)]
    found = find_targets(scrapes, {scrape.key: () for scrape in scrapes[: len(exporters)]}, "prom")
    assert list(found) == ["a:81", "b:83", "c:82", "d:82", "f:9100", "g", "z:81"]


def test_unsafe_names_are_skipped_and_shared_addresses_get_no_login() -> None:
    unsafe = ["-oProxyCommand:9100", "a;b", "$(id)", "a\nb", "../x", "\x1b[2J", "x" * 300]
    nodes, skipped = build_nodes(parse_targets(" ".join([*unsafe, "gw:1", "gw:2", "web:9100"])), "instance")
    assert sorted(skipped) == sorted(unsafe)
    assert {node.name: bool(node.problem) for node in nodes} == {"gw:1": True, "gw:2": True, "web": False}


@pytest.mark.parametrize(
    ("server", "nodename", "local"), [("127.0.0.1", HERE, True), ("127.0.0.1", "tunnel", False), ("prom", HERE, False)]
)
def test_localhost_is_the_machine_of_the_server(server: str, nodename: str, local: bool) -> None:
    (node,), _ = build_nodes(parse_targets(f"localhost:9100={nodename}", server), "instance")
    assert (node.local, node.address == "localhost") == (local, local)
