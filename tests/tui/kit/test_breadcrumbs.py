"""Forward history, breadcrumbs and input history."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridtui.errors import UsageError
from gridtui.tui.kit import breadcrumbs, storage
from gridtui.tui.kit.breadcrumbs import SEPARATOR, ForwardHistory, ForwardStep, fit_path
from gridtui.tui.kit.storage import InputHistory
from gridtui.tui.kit.text import width


def test_forward_reopens_the_latest_step_first() -> None:
    way = ForwardHistory()
    opened = list[str]()
    for name in ("jobs", "node"):
        way.push(ForwardStep(name, lambda name=name: opened.append(name)))  # type: ignore[misc]
    assert way.forward() and way.forward() and not way.forward()
    assert opened == ["node", "jobs"]


def test_going_elsewhere_forgets_the_way_forward_but_going_forward_does_not() -> None:
    way = ForwardHistory()
    dropped = list[str]()

    def step(name: str) -> ForwardStep:
        return ForwardStep(name, way.clear, lambda: dropped.append(name))

    way.push(step("a"))
    way.push(step("b"))
    way.forward()  # reopening a page also calls `clear`
    assert [one.label for one in way.ahead] == ["a"] and not dropped
    way.clear()
    assert not way.ahead and dropped == ["a"]


def test_a_step_that_cannot_be_taken_is_gone() -> None:
    way = ForwardHistory()

    def redo() -> None:
        raise UsageError("there is no such node any more")

    way.push(ForwardStep("a", redo))
    with pytest.raises(UsageError):
        way.forward()
    assert not way.forward()
    way.push(ForwardStep("b", lambda: None))
    way.clear()
    assert not way.ahead  # the failure did not disable clearing


def test_the_forward_history_is_bounded() -> None:
    way = ForwardHistory()
    dropped = list[int]()
    for number in range(breadcrumbs.MAX_FORWARD_STEPS + 3):
        way.push(ForwardStep(str(number), lambda: None, lambda number=number: dropped.append(number)))  # type: ignore[misc]
    assert len(way.ahead) == breadcrumbs.MAX_FORWARD_STEPS and dropped == [0, 1, 2]


# ---- crumbs ----


@pytest.mark.parametrize(
    ("parts", "cells", "shown"),
    [
        (["fleet"], 40, "fleet"),
        (["fleet", "@web", "web01"], 22, "fleet › @web › web01"),
        (["fleet", "@web", "web01"], 19, "fleet › … › web01"),
        (["fleet", "a", "b", "c", "web01"], 24, "fleet › … › c › web01"),
        (["fleet", "@web", "web01"], 8, "web01"),
        (["fleet", "@web", "web01"], 4, "web…"),
        (["fleet", "\x1b[31m"], 40, "fleet › ·[31m"),
    ],
)
def test_crumbs(parts: list[str], cells: int, shown: str) -> None:
    assert SEPARATOR.join(part for _, part in fit_path(parts, cells)) == shown


@given(
    st.lists(st.text(max_size=50), min_size=1, max_size=8),
    st.integers(1, 120),
)
def test_crumbs_fit_and_the_last_one_is_there(parts: list[str], cells: int) -> None:
    found = fit_path(parts, cells)
    assert sum(width(part) for _, part in found) + width(SEPARATOR) * (len(found) - 1) <= cells
    assert any(at == len(parts) - 1 for at, _ in found)
    places = [at for at, _ in found if at >= 0]
    assert places == sorted(set(places))


# ---- input history ----


def test_older_and_newer_go_through_it_and_back_to_what_was_typed() -> None:
    lines = InputHistory(["a", "b"])
    lines.remember("c")
    assert [lines.older("dra") for _ in range(1)] == [None]  # no line has this prefix
    lines.reset()
    assert [lines.older("") for _ in range(4)] == ["c", "b", "a", None]
    assert [lines.newer() for _ in range(4)] == ["b", "c", "", None]


def test_history_is_searched_by_prefix() -> None:
    lines = InputHistory(["node a", "filter x", "node b"])
    assert [lines.older("no") for _ in range(3)] == ["node b", "node a", None]
    assert lines.newer() == "node b" and lines.newer() == "no"


def test_a_repeated_line_moves_to_the_end() -> None:
    lines = InputHistory(["a", "b", "c"])
    lines.remember(" a ")
    assert lines.lines == ["b", "c", "a"]


def test_private_lines_are_not_stored() -> None:
    kept: list[list[str]] = []
    lines = InputHistory(["old"], kept.append)
    lines.remember("exec mysql -p secret", kept=False)
    assert kept == []
    lines.remember("node a")
    assert kept == [["old", "node a"]]
    assert lines.lines == ["old", "exec mysql -p secret", "node a"]
    lines.remember("node a", kept=False)
    assert kept[-1] == ["old"]


def test_stored_lines_are_validated() -> None:
    assert InputHistory([1, None, "", "a\x1b", "x" * (storage.MAX_LINE_LENGTH + 1), "fine"]).lines == ["fine"]


def test_it_is_bounded() -> None:
    lines = InputHistory(str(number) for number in range(storage.MAX_HISTORY * 2))
    lines.remember("new")
    assert len(lines.lines) == storage.MAX_HISTORY and lines.lines[-1] == "new"


@given(
    st.lists(st.one_of(st.sampled_from(["up", "down", "rest"]), st.text(max_size=4)), max_size=30), st.text(max_size=3)
)
def test_browsing_always_returns_to_the_draft(steps: list[str], draft: str) -> None:
    lines = InputHistory()
    for step in steps:
        if step == "up":
            lines.older(draft)
        elif step == "down":
            lines.newer()
        elif step == "rest":
            lines.reset()
        else:
            lines.remember(step)
    lines.reset()
    if lines.older(draft) is not None:
        while (line := lines.newer()) is not None:
            last = line
        assert last == draft
