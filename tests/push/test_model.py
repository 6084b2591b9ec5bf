from __future__ import annotations

import pytest

from gridtui.errors import UsageError
from gridtui.push import Direction, TransferOptions, TransferPlan
from gridtui.push.model import TransferProgress, TransferStage, normalise_destination, remote_path


@pytest.mark.parametrize(
    ("path", "there"),
    [
        ("/srv", "/srv"),
        ("srv/", "./srv/"),
        ("~", "./"),
        ("~/", "./"),
        ("~/a", "./a"),
        ("~//a", "./a"),
        ("./~", "./~"),
        ("-n", "./-n"),
        ("host:a", "./host:a"),
        ("../a", "../a"),
        (".", "."),
        (" a", "./ a"),
    ],
)
def test_a_path_on_a_node(path: str, there: str) -> None:
    assert remote_path(path) == there


@pytest.mark.parametrize(("one", "same"), [("/srv/a/", "/srv//a"), ("~/x", "x"), ("./x/.", "x"), ("~", ".")])
def test_destinations_are_normalised(one: str, same: str) -> None:
    assert normalise_destination(one) == normalise_destination(same)


@pytest.mark.parametrize(
    ("sources", "destination", "direction"),
    [
        ((), "/x", Direction.PUSH),
        (("",), "/x", Direction.PUSH),
        (("a",), "", Direction.PUSH),
        (("a\0b",), "/x", Direction.PUSH),
        (("a",), "~user/x", Direction.PUSH),
        (("~user/x",), "a", Direction.PULL),
    ],
)
def test_invalid_plans(sources: tuple[str, ...], destination: str, direction: Direction) -> None:
    with pytest.raises(UsageError):
        TransferPlan(sources, destination, direction)


def test_a_local_tilde_is_literal() -> None:
    assert TransferPlan(("~user",), "/x").sources == ("~user",)


def test_options_hold_no_nul() -> None:
    with pytest.raises(UsageError):
        TransferOptions(filters=("--exclude=a\0b",))


@pytest.mark.parametrize(
    ("count", "total", "rate", "left"),
    [(50, 100, 10.0, 5.0), (50, None, 10.0, None), (5, 10, 0.0, None), (9, 5, 1.0, 0)],
)
def test_time_left(count: int, total: int | None, rate: float, left: float | None) -> None:
    assert TransferProgress("n", TransferStage.SENDING, count, total, rate).remaining == left
