"""Search words, and how they are distinguished from selections."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridtui.model import Layer, Node, PingMethod, Reach, Reason, RoundTrips, State, Status, Verdict
from gridtui.tui.fleet.search import NodeSearch
from gridtui.tui.kit.completion import has_words, search_words
from gridtui.tui.kit.slices import BATCH_SIZE, Work, run_now

NODES = {
    node.name: node
    for node in (
        Node("web1", "10.0.3.1", groups=("frontend",), labels={"rack": "1", "site": "oslo"}),
        Node("web10", "10.0.3.10", groups=("frontend",), labels={"rack": "10", "site": "oslo"}),
        Node("db-a.example", "fe80::1:2", groups=("backend",), labels={"place": "Rack A", "site": "new york"}),
        Node("db-b.example", "10.0.4.1", groups=("backend",), labels={"place": "Rack B"}),
        Node("Zürich", "root@gate", labels={"note": 'the "old" one'}),
        Node("データ", "10.0.5.1", labels={"rack": "A"}),
    )
}
REASONS = {"web10": "tcp: connection timed out", "db-b.example": "/var is 97 % full (+2 more)"}


def status(name: str) -> Status:
    """One node is down, and one has a full disk."""
    verdict = Verdict(name, State.OK, 0.0)
    if name in REASONS:
        reason = Reason("x", State.CRITICAL, REASONS[name], 0.0)
        verdict = replace(
            verdict, state=State.CRITICAL, reasons=(reason,), layer=Layer.TCP if name == "web10" else None
        )
    return Status(NODES[name], Reach(0.0, verdict.layer), RoundTrips(PingMethod.ICMP), verdict)


SEARCH = NodeSearch(NODES, status)


def found(words: str) -> list[str]:
    assert not SEARCH.is_selection(words)
    return run_now(SEARCH.find(words))


@pytest.mark.parametrize(
    ("words", "names"),
    [
        ("web1", ["web1", "web10"]),
        ("WEB", ["web1", "web10"]),
        ("10.0.3", ["web1", "web10"]),
        ("10.0.3.", ["web1", "web10"]),  # a dot is a dot
        ("10x0", []),
        ("fe80::1", ["db-a.example"]),
        ("-a.ex", ["db-a.example"]),
        ("backend", ["db-a.example", "db-b.example"]),
        ("timed out", ["web10"]),
        ("out TIMED", ["web10"]),
        ("down", ["web10"]),
        ("97 % full", ["db-b.example"]),
        ("+2", ["db-b.example"]),
        ("web full", []),
        ("oslo timed", ["web10"]),  # a part of a label and one of the reason
        ("oslo", ["web1", "web10"]),
        ("site=os", ["web1", "web10"]),
        ("Site=", ["web1", "web10", "db-a.example"]),
        ("site=new york", ["db-a.example"]),
        ("rack=1", ["web1"]),  # as in the selection language
        ("web rack=1", ["web1"]),
        ("rack 1", ["web1", "web10"]),
        ("Rack A", ["db-a.example", "データ"]),  # and not Rack B, which has an `a` too
        ("rack a new", ["db-a.example"]),
        ("zürich", ["Zürich"]),
        ("zu\u0308rich", ["Zürich"]),  # two characters for one
        ("ﾃﾞｰﾀ", ["データ"]),
        ("root@g", ["Zürich"]),
        ('"old"', ["Zürich"]),
        ("the 'old'", []),
        ("web1\nfrontend", ["web1", "web10"]),
        ("1frontend", []),  # nothing is found across two things
        ("\x1b", []),
        ("$|\\{}", []),
        ("nothing", []),
        ("", list(NODES)),
    ],
)
def test_words(words: str, names: list[str]) -> None:
    assert found(words) == names


@pytest.mark.parametrize(
    "text",
    [
        "@web & state=down",
        "load>4",
        "load>",
        "@we",
        "web[01-08]",
        "web[",
        "web*",
        "web?",
        "!db1",
        "a,b",
        "(a",
        "a ^ b",
        "state=down",
        "os~deb",
        "other=1",
        'site="new york"',
        "site='new",
        "site = oslo",
        "site= oslo",
        "site!=oslo",
        "site=oslo & web*",
    ],
)
def test_selections(text: str) -> None:
    assert SEARCH.is_selection(text)


def test_the_exact_name_or_address_is_the_first_match() -> None:
    assert SEARCH.first(" WEB1 ", ["web10", "web1"]) == "web1"
    assert SEARCH.first("10.0.3.1", ["web10", "web1"]) == "web1"
    assert SEARCH.first("web", ["web10", "web1"]) == "web10"
    assert SEARCH.first("web", []) is None


@given(st.text(max_size=40))
def test_any_text_is_text_or_a_selection(text: str) -> None:
    if not SEARCH.is_selection(text):
        assert set(run_now(SEARCH.find(text))) <= set(NODES)


def drained(work: Work[list[str]]) -> tuple[list[str], int]:
    """The result of some work and its number of yields."""
    rests = 0
    while True:
        try:
            next(work)
        except StopIteration as end:
            return end.value, rests
        rests += 1


@pytest.mark.slow
def test_a_search_reads_each_node_once() -> None:
    """With 50,000 nodes, the index is built once, each status is read once, and the search yields."""
    made: Counter[str] = Counter()

    class Counted(dict[str, Node]):
        def items(self):  # type: ignore[no-untyped-def]
            made["texts"] += 1
            return super().items()

    nodes = Counted({f"n{at}": Node(f"n{at}", f"10.{at >> 8}.{at & 255}.1") for at in range(50_000)})
    well = status("web1")

    def asked(name: str) -> Status:
        made["statuses"] += 1
        return well

    search = NodeSearch(nodes, asked)
    for words, count in (("n4999", 11), ("n4999 refused", 0), ("refused", 0)):
        made["statuses"] = 0
        names, rests = drained(search.find(words))
        assert len(names) == count
        assert made["statuses"] <= len(nodes)
        assert rests >= len(nodes) / BATCH_SIZE
    assert made["texts"] == 1


def test_one_way_to_compare_words() -> None:
    assert has_words("Straße 5 km²", search_words("KM2 STRASSE"))
    assert not has_words("a b", search_words("a c"))
    assert has_words("anything", search_words(" "))
