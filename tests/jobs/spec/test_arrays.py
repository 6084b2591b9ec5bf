"""Array indices, job ids and dependencies."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gridtui.errors import UsageError
from gridtui.jobs.model import After, AfterCondition, JobId
from gridtui.jobs.spec import arrays


@pytest.mark.parametrize(
    ("text", "indices"),
    [
        ("1-5", (1, 2, 3, 4, 5)),
        ("0", (0,)),
        ("1-9:4", (1, 5, 9)),
        ("1-10:4", (1, 5, 9)),
        ("8,1-3", (8, 1, 2, 3)),
        ("7-7", (7,)),
    ],
)
def test_indices(text: str, indices: tuple[int, ...]) -> None:
    assert arrays.parse_indices(text) == indices


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "invalid indices"),
        ("5-1", "ends before it begins"),
        ("1-5:0", "the step is 0"),
        ("1-5,3", "duplicate index 3"),
        ("1--5", "invalid indices"),
        ("-1", "invalid indices"),
        ("1-1000%8", "invalid indices"),
        ("0-999999999", "more than 1,000,000"),
        ("1-500000,600000-1200000", "more than 1,000,000"),
        ("1-9999999999", "invalid indices"),
        ("a", "invalid indices"),
        ("1,", "invalid indices"),
    ],
)
def test_invalid_indices(text: str, why: str) -> None:
    with pytest.raises(UsageError, match=why):
        arrays.parse_indices(text)


@settings(deadline=None)
@given(st.lists(st.integers(0, 50), unique=True, max_size=40))
def test_indices_round_trip(found: list[int]) -> None:
    text = arrays.format_indices(found)
    assert (arrays.parse_indices(text) if text else ()) == tuple(found)


@settings(deadline=None)
@given(st.integers(0, 1000), st.integers(1, 500), st.integers(1, 9))
def test_a_range_is_written_short(first: int, count: int, step: int) -> None:
    found = range(first, first + count * step, step)
    assert len(arrays.format_indices(found)) < 24
    assert arrays.parse_indices(arrays.format_indices(found)) == tuple(found)


@given(st.sets(st.builds(JobId, st.integers(1, 3), st.integers(0, 30)) | st.builds(JobId, st.integers(4, 9))))
def test_printed_ids_can_be_pasted(ids):
    assert set(arrays.parse_ids(arrays.format_ids(ids, 1000).split())) == ids
    assert set(arrays.parse_ids(arrays.format_ids(ids, 20).removesuffix("…").split())) <= ids


def test_ids() -> None:
    assert arrays.parse_ids(["12", "13.4", "12"]) == (JobId(12), JobId(13, 4))
    assert arrays.parse_ids(["12.1-5:2,14"]) == (JobId(12, 1), JobId(12, 3), JobId(12, 5), JobId(14))
    assert arrays.parse_ids(["3-5"]) == (JobId(3), JobId(4), JobId(5))


@pytest.mark.parametrize(
    "text", ["", "0", "012", "a", "12.", ".3", "12.a", "5-3", "12.5-1", "1-9999999", "12..3", "1.2.3"]
)
def test_invalid_ids(text: str) -> None:
    with pytest.raises(UsageError):
        arrays.parse_ids([text])


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("12", [After(JobId(12))]),
        ("12:ok", [After(JobId(12))]),
        ("12,13.4:any", [After(JobId(12)), After(JobId(13, 4), AfterCondition.ANY)]),
        ("12.1-5:2", [After(JobId(12, index)) for index in (1, 3, 5)]),
        ("12.1-5:2:failed", [After(JobId(12, index), AfterCondition.FAILED) for index in (1, 3, 5)]),
    ],
)
def test_after(text: str, found: list[After]) -> None:
    assert arrays.parse_after(text) == tuple(found)


def test_invalid_dependencies() -> None:
    with pytest.raises(UsageError, match="did you mean failed"):
        arrays.parse_after("12:fail")
    with pytest.raises(UsageError, match="invalid job id"):
        arrays.parse_after("afterok:ok")


@settings(deadline=None)
@given(st.integers(1, 10**9 - 1), st.none() | st.integers(0, 10**9 - 1), st.sampled_from(AfterCondition))
def test_dependencies_round_trip(number: int, index: int | None, how: AfterCondition) -> None:
    one = After(JobId(number, index), how)
    assert arrays.parse_after(arrays.format_after(one)) == (one,)


def test_an_array_may_have_a_limit() -> None:
    found = arrays.parse_array("1-5:2%2")
    assert (found, found.at_once) == ((1, 3, 5), 2)
    assert arrays.parse_array("1-3").at_once == 0
    for text in ("1-3%", "1-3%0", "1-3%x", "%3"):
        with pytest.raises(UsageError):
            arrays.parse_array(text)


@pytest.mark.parametrize(
    ("text", "values"),
    [("08-10", "08 09 10"), ("8-10", "8 9 10"), ("0-10:5", "0 5 10"), ("000-100:50", "000 050 100"), ("07", "07")],
)
def test_a_grid_range_keeps_leading_zeros_as_in_bash(text, values):
    assert arrays.parse_grid_values(text) == tuple(values.split())
