"""Fixtures that make the dashboard's tests fast and repeatable."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from textual import _wait
from textual.css.model import RuleSet
from textual.css.parse import parse
from textual.css.tokenize import Token, tokenize_values
from textual.notifications import Notification

from gridtui.tui.kit.lines import Lines

from .fakes.jobs import OPEN_QUEUES

# Textual's pilot polls for idleness twice per key in steps of 20 ms, which was half the run time. Tests wait for slow
# work explicitly.
_wait.SLEEP_GRANULARITY = 0.01


@cache
def _tokens(variables: tuple[tuple[str, str], ...]) -> dict[str, list[Token]]:
    return tokenize_values(dict(variables))


_rules: dict[object, list[RuleSet]] = {}


def _parse_once(*source: Any, variable_tokens: dict[str, list[Token]], **more: Any) -> Iterable[RuleSet]:
    key = (source, id(variable_tokens), *more.items())  # `_tokens` caches them, so the id stays unique
    if key not in _rules:
        _rules[key] = list(parse(*source, variable_tokens=variable_tokens, **more))
    return _rules[key]


@pytest.fixture(autouse=True)
def _shared_styles(monkeypatch: pytest.MonkeyPatch) -> None:
    """The style sheets are parsed once for each theme, and not by each app."""
    monkeypatch.setattr("textual.css.stylesheet.tokenize_values", lambda variables: _tokens(tuple(variables.items())))
    monkeypatch.setattr("textual.css.stylesheet.parse", _parse_once)


@pytest.fixture(autouse=True)
def _state(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@pytest.fixture(autouse=True)
def _closed_queues() -> Iterator[None]:
    with OPEN_QUEUES:
        yield


@pytest.fixture(autouse=True)
def _whole_frames(monkeypatch: pytest.MonkeyPatch) -> None:
    """Paint updates in one frame, so that tests never see half of one."""
    monkeypatch.setattr(Lines, "LINES_PER_FRAME", 1000)


@pytest.fixture(autouse=True)
def _without_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Never ignore keys that follow each other quickly. That feature is tested in a real terminal."""
    monkeypatch.setattr("gridtui.tui.kit.base_app.TYPING_PAUSE", 0.0)


@pytest.fixture(autouse=True)
def _lasting(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep notifications, which on a busy machine would expire before the test reads them."""
    monkeypatch.setattr(Notification, "has_expired", False)


@pytest.fixture(autouse=True)
def _utc(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Clocks on the screen show local time."""
    monkeypatch.setenv("TZ", "UTC")
    monkeypatch.delenv("NO_COLOR", raising=False)
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()
