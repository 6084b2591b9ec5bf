"""Paging, the usage history, growing output and job formatting."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridtui.jobs.jobs import JobDetails
from gridtui.jobs.model import (
    Attempt,
    AttemptKey,
    Cause,
    Job,
    JobId,
    JobState,
    Needs,
    Sandbox,
    SandboxLevel,
    Spec,
    SubmissionStage,
)
from gridtui.jobs.placement import NodeExplanation
from gridtui.jobs.queue import DispatcherInfo, SubmissionProgress
from gridtui.tui.jobs import details, placement, state, text
from gridtui.tui.jobs.job_list import PAGE_SIZE, PagedRows
from gridtui.tui.kit.output import MAX_TAIL_LINES, OutputTail
from gridtui.tui.kit.text import width

NOW = 1_790_000_000.0
HOSTILE = "データ[b]\x1b[2J"
COUNTS = st.dictionaries(st.sampled_from(list(JobState)), st.integers(1, 100_000), max_size=9)


# ---- pages ----


@dataclass
class FakeSegments:
    """Serves numbered segments and records the requests."""

    sizes: list[int]
    asked: list[tuple[int, int, int]]

    def load(self, segment: int, first: int, count: int) -> Sequence[tuple[int, int]]:
        self.asked.append((segment, first, count))
        return [(segment, row) for row in range(first, min(first + count, self.sizes[segment]))]


@given(st.lists(st.integers(0, 300), max_size=6), st.integers(0, 900), st.integers(0, 200))
def test_only_requested_pages_are_loaded(sizes: list[int], first: int, count: int) -> None:
    source = FakeSegments(sizes, [])
    pages = PagedRows(source.load)
    pages.reset(list(enumerate(sizes)))
    rows = [(segment, row) for segment, size in enumerate(sizes) for row in range(size)]
    assert pages.count == len(rows)
    pages.load_range(first, first + count)
    for index in range(first, min(first + count, len(rows))):
        assert pages.row(index) == rows[index]
    assert not pages.missing(first, first + count)
    assert sum(one for _, _, one in source.asked) <= count + 2 * PAGE_SIZE
    before = len(source.asked)
    pages.load_range(first, first + count)
    assert len(source.asked) == before  # nothing is read twice


def test_a_list_that_shrank_since_it_was_counted_has_gaps_and_no_error() -> None:
    source = FakeSegments([10], [])
    pages = PagedRows(source.load)
    pages.reset([(0, 30)])
    pages.load_range(0, 30)
    assert pages.row(9) == (0, 9)
    assert pages.row(10) is None
    assert pages.find(lambda row: row == (0, 4)) == 4
    assert pages.find(lambda row: row == (0, 40)) is None
    pages.reset([(0, 10)])
    assert pages.row(9) is None and pages.missing(0, 1)


# ---- usage ----


def test_usage_is_backfilled_in_slices() -> None:
    history = state.CpuUsageHistory()
    spans = []
    while (span := history.missing(NOW)) is not None:
        first, end = span
        spans.append(span)
        assert end - first <= state.MAX_QUERY_STEPS
        history.record_used(NOW, first, [float(step % 7) for step in range(first, end)])
        history.adapt_query_size(first, 0.0001)
    assert spans[0][1] == NOW // state.USAGE_STEP
    assert sum(end - first for first, end in spans) == state.USAGE_STEPS
    assert len(spans) < state.USAGE_STEPS / state.MAX_QUERY_STEPS + 8
    held, free = history.curves(NOW)
    assert held == [
        float(step % 7)
        for step in range(int(NOW // state.USAGE_STEP) - state.USAGE_STEPS, int(NOW // state.USAGE_STEP))
    ]
    assert all(map(math.isnan, free))
    later = NOW + 3 * state.USAGE_STEP
    assert history.missing(later) == (NOW // state.USAGE_STEP, later // state.USAGE_STEP)


@pytest.mark.parametrize("points", [20, 460])
@pytest.mark.parametrize(("age", "span"), [(10, 120), (120, 120), (130, 180), (1700, 1800), (3600, 3600)])
def test_the_chart_starts_with_the_first_job(age: int, span: int, points: int) -> None:
    history = state.CpuUsageHistory()
    values = [0.0] * state.USAGE_STEPS
    values[-age // state.USAGE_STEP] = 4.0
    history.record_used(NOW, int(NOW // state.USAGE_STEP) - state.USAGE_STEPS, values)
    used, free, step = history.chart(NOW, points)
    assert (len(used), len(free), round(step * points), max(used)) == (points, points, span, 4.0)


def test_slow_queries_stop_the_backfill() -> None:
    history = state.CpuUsageHistory()
    asked = []
    for second in range(400):
        if (span := history.missing(NOW + second)) is not None:
            asked.append(span)
            history.record_used(NOW + second, span[0], [1.0] * (span[1] - span[0]))
            history.adapt_query_size(span[0], 0.02)
    assert all(end - first == 1 for first, end in asked)
    assert len(asked) == state.MAX_SLOW_QUERIES + 399 // state.USAGE_STEP
    assert history.curves(NOW + 399)[0][-35:] == [1.0] * 35


def test_a_clock_jump_discards_stale_values() -> None:
    history = state.CpuUsageHistory()
    history.record_free(NOW, 7.0)
    history.record_free(NOW + state.USAGE_STEP, 8.0)
    assert not history.due(NOW) and history.due(NOW + 2 * state.USAGE_STEP)
    assert history.curves(NOW + state.USAGE_STEP)[1][-2:] == [7.0, 8.0]
    history.record_free(NOW - 86400, 3.0)  # set back by a day
    assert history.due(NOW)
    history.record_free(NOW + 86400, 3.0)
    assert len(history._free) == 1


# ---- output that grows ----


@given(st.lists(st.binary(max_size=40), max_size=20))
def test_a_tail_is_independent_of_chunking(pieces: list[bytes]) -> None:
    one = OutputTail()
    many = OutputTail()
    whole = b"".join(piece.replace(b"\r", b"") for piece in pieces)
    one.feed(whole)
    for byte in whole:
        many.feed(bytes([byte]))
    assert _tail_lines(one) == _tail_lines(many)


def test_a_tail_counts_discarded_lines() -> None:
    tail = OutputTail()
    for number in range(3 * MAX_TAIL_LINES):
        tail.feed(b"line %d\n" % number)
    lines = _tail_lines(tail)
    assert lines[-1] == f"line {3 * MAX_TAIL_LINES - 1}"
    assert len(lines) <= MAX_TAIL_LINES + MAX_TAIL_LINES // 10 + 1
    assert lines[0] == f"{tail.dropped:,} earlier lines not shown"
    assert lines[1] == f"line {tail.dropped}"


def test_a_line_without_an_end_is_bounded_and_a_bar_that_is_redrawn_is_one_line() -> None:
    tail = OutputTail()
    for _ in range(100):
        tail.feed(b"x" * 100_000)
    assert len(tail._partial) <= 64 << 10
    tail = OutputTail()
    for share in range(101):
        tail.feed(b"\r%3d%%" % share)
    assert _tail_lines(tail) == ["100%"]
    tail.feed(b"\r\n\x1b[2J\x07gone\n")
    assert _tail_lines(tail) == ["100%", "·[2J·gone"]
    tail.set_note("its node does not answer")
    assert _tail_lines(tail)[-1] == "its node does not answer"
    tail.feed(b"on\n")
    assert _tail_lines(tail)[-1] == "on"
    tail.restart()
    assert _tail_lines(tail) == ["no output yet"]


def _tail_lines(tail: OutputTail) -> list[str]:
    page = tail.page()
    return [page.parts(index, 0, 200)[0][0] for index in range(page.count)]


# ---- rows ----


@given(COUNTS, st.integers(0, 60))
def test_a_bar_has_its_width_and_shows_each_state(counts: dict[JobState, int], cells: int) -> None:
    built = "".join(words for words, _ in text.progress_bar(counts, cells))
    assert len(built) == cells
    if cells >= 4 and counts:
        assert ("━" in built) == (JobState.SUCCEEDED in counts)
        assert ("×" in built) == bool(text.count_states(counts, text.FAILED_STATES))
    if cells >= 4 and set(counts) == {JobState.SUCCEEDED}:
        assert built == "━" * cells


@pytest.mark.parametrize(
    ("counts", "state"),
    [
        ({}, JobState.QUEUED),
        ({JobState.QUEUED: 5, JobState.FAILED: 1}, JobState.QUEUED),
        ({JobState.QUEUED: 5, JobState.RUNNING: 1, JobState.FAILED: 9}, JobState.RUNNING),
        ({JobState.HELD: 2, JobState.SUCCEEDED: 4}, JobState.HELD),
        ({JobState.SUCCEEDED: 99, JobState.FAILED: 1}, JobState.FAILED),
        ({JobState.SUCCEEDED: 99}, JobState.SUCCEEDED),
    ],
)
def test_overall_state(counts: dict[JobState, int], state: JobState) -> None:
    assert text.overall_state(counts) is state


def progress(counts: dict[JobState, int], **more: object) -> SubmissionProgress:
    """A submission."""
    fields: dict[str, object] = {
        "number": 12,
        "name": HOSTILE,
        "user": "ada",
        "priority": 0,
        "submitted": NOW - 90,
        "counts": counts,
        "group": SubmissionStage.RUNNING,
        "array": True,
        "cpus": 1.0,
    }
    return SubmissionProgress(**{**fields, **more})  # type: ignore[arg-type]


@pytest.mark.slow
@pytest.mark.parametrize("cells", [16, 30, 56, 76, 100, 116, 156])
@given(counts=COUNTS, exit=st.sampled_from([None, 0, 3]), state=st.sampled_from(list(JobState)))
def test_rows_fit_their_columns(cells: int, counts: dict[JobState, int], exit: int | None, state: JobState) -> None:
    job = Job(JobId(12, 7), HOSTILE, "ada", state, NOW - 90, 0, HOSTILE, 2, exit, HOSTILE, HOSTILE, NOW - 60, NOW)
    rows = [
        (
            text.format_submission(progress(counts), None, NOW, text.submission_layout(cells)),
            text.submission_titles(text.submission_layout(cells)),
        ),
        (
            text.format_submission(progress(counts, array=False), job, NOW, text.submission_layout(cells)),
            text.submission_titles(text.submission_layout(cells)),
        ),
        (text.format_element(job, NOW, built := text.element_layout(cells)), text.element_titles(built)),
    ]
    for row, titles in rows:
        content = "".join(words for words, _ in row)
        assert "\x1b" not in content
        assert width(content) == width("".join(words for words, _ in titles))
        if cells >= 50:
            assert width(content) <= cells


def test_remaining_time_is_estimated() -> None:
    counts = {JobState.SUCCEEDED: 50, JobState.RUNNING: 4, JobState.QUEUED: 46}
    assert text.estimate_remaining(progress(counts, started=NOW - 100), NOW) == pytest.approx(100)
    assert text.estimate_remaining(progress(counts), NOW) is None
    assert (
        text.estimate_remaining(progress({JobState.QUEUED: 50, JobState.SUCCEEDED: 50}, started=NOW - 100), NOW) is None
    )


def _words(chunks: Sequence[tuple[tuple[str, str], ...]]) -> str:
    return "  ".join("".join(words for words, _ in chunk) for chunk in chunks)


def test_dispatcher_status() -> None:
    mine = DispatcherInfo(7, "here", NOW - 400, NOW - 1)
    assert _words(text.format_dispatcher(mine, 7, NOW, "", "")) == "dispatched by this dashboard"
    other = text.format_dispatcher(mine, 8, NOW + 60, "", "")
    assert _words(other) == "dispatched by process 7 on here  no heartbeat for 1m"
    assert other[-1][0][1] == "warning"
    assert _words(text.format_dispatcher(None, 7, NOW, "", "read-only mode")) == "no dispatcher: read-only mode"
    assert _words(text.format_dispatcher(None, 7, NOW, "disk full", "")) == "no dispatcher: disk full"


# ---- a job's page ----


def test_placement_groups_nodes_by_reason() -> None:
    found = [
        NodeExplanation("web01", "chosen", 0.9, "3 cores free"),
        *(NodeExplanation(f"web{n:02}", "could", 0.5, "2 cores free") for n in range(2, 20)),
        NodeExplanation("a", "no", 0.0, "down: tcp; not in @web", is_selected=False),
        NodeExplanation("b", "no", 0.0, "not in @web; no GPU", is_selected=False),
        *(NodeExplanation(name, "no", 0.0, "drained" if name == "c" else "no GPU") for name in "cde"),
    ]
    assert [(len(row.nodes), row.reason) for row in placement.group_nodes(found, "@web", ",".join)] == [
        (1, "3 cores free"),
        (18, "2 cores free"),
        (2, "no GPU"),
        (1, "drained"),
        (2, "does not match `@web`"),
    ]


@pytest.mark.parametrize(
    ("state", "why", "dispatched", "sentence"),
    [
        (JobState.HELD, "", False, "Held until it is released: press r."),
        (JobState.QUEUED, "old", False, "Waiting for a dispatcher: start one with `gridtui job dispatch`."),
        (JobState.QUEUED, "", True, "Waiting for the dispatcher to choose a node."),
        (JobState.QUEUED, "a is down; b is drained; a hint", True, "Waiting: a is down; b is drained."),
    ],
)
def test_one_sentence_explains_the_wait(state: JobState, why: str, dispatched: bool, sentence: str) -> None:
    shown = JobDetails(Job(JobId(1), "", "ada", state, NOW, why=why), Spec("true"), (), ())
    assert placement.describe_wait(shown, dispatched, "r") == sentence
    assert ("a hint" in _words(details.format_reasons(shown.job, 40))) == ("a hint" in why)


def attempt(number: int, **more: object) -> Attempt:
    """An attempt of job 12."""
    return Attempt(AttemptKey("0badcafe", JobId(12), number), "web01", NOW - 30, **more)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("one", "words"),
    [
        (attempt(1), "starting"),
        (attempt(1, started=NOW), "running"),
        (attempt(1, started=NOW, ended=NOW, exit=0, cause=Cause.EXIT), "exit 0"),
        (attempt(1, started=NOW, ended=NOW, exit=137, cause=Cause.MEMORY), "memory"),
        (attempt(1, ended=NOW, cause=Cause.REFUSED), "refused"),
        (attempt(1, ended=NOW), "lost"),
    ],
)
def test_attempt_results(one: Attempt, words: str) -> None:
    assert details.format_result(one)[0] == words


@pytest.mark.parametrize("cells", [20, 40, 80])
def test_panels_fit_their_width_and_show_no_secret(cells: int) -> None:
    spec = Spec(
        f"#!/bin/sh\n{HOSTILE * 20}\n" + "true\n" * 40,
        where="gpu.mem>=8G & @render",
        needs=Needs(2, 8 << 30, 1, 4 << 30, 1 << 30, 3600.0),
        sandbox=Sandbox(SandboxLevel.BWRAP, SandboxLevel.BWRAP, True),
        env={"TOKEN": "hunter2"},
        labels={"a": HOSTILE},
        outputs=("*.png",),
        into="/srv/out/{id}",
        retries=3,
    )
    tries = [
        attempt(n, started=NOW - 9, ended=NOW, exit=n % 2, level=SandboxLevel.BWRAP, why=HOSTILE) for n in range(1, 40)
    ]
    job = Job(JobId(12), HOSTILE, "ada", JobState.FAILED, NOW - 90, 0, "web01", 39, 1, HOSTILE, HOSTILE)
    shown = SimpleNamespace(job=job, spec=spec, attempts=tries, after=())
    lines = [
        *details.format_requirements(spec, cells),
        *details.format_command(spec, HOSTILE, cells),
        *details.format_outputs(shown, tries[0], cells),  # type: ignore[arg-type]
        *details.format_dependencies(shown, cells),  # type: ignore[arg-type]
    ]
    content = ["".join(words for words, _ in line) for line in lines]
    assert all(width(line) <= cells + 1 for line in content)
    assert not any("hunter2" in line or "\x1b" in line for line in content)
    assert any("TOKEN" in line for line in content)
    assert len(details.format_command(spec, "", cells)) <= details.MAX_LINES
    assert len(details.format_attempts(tries, 39, NOW, cells)) <= 2 * details.MAX_LINES
