"""Parse the probe's output and choose a level."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridtui.jobs import sandbox
from gridtui.jobs.model import Sandbox, SandboxLevel

P = SandboxLevel.PLAIN
B = SandboxLevel.BWRAP
S = SandboxLevel.SYSTEMD
C = SandboxLevel.CONTAINER


def test_full_probe_output() -> None:
    output = (
        "limits scope cpu memory tasks\nversion 252\nplain\nbwrap\nsystemd\nholder\n"
        "engine podman --cgroups=disabled\ncontainer\n"
    )
    assert sandbox.parse_capabilities(output) == sandbox.SandboxCapabilities(
        frozenset(SandboxLevel), "scope", frozenset({"cpu", "memory", "tasks"}), "podman"
    )


@pytest.mark.parametrize(
    "output",
    [
        "",
        "Plain\nPLAIN\n plain",
        "plain bwrap",
        "limits none",
        "limits",
        "engine rkt",
        "engine podman --privileged",
        "\0plain",
        "limits scope a b c d e f g h i",
    ],
)
def test_unknown_lines_are_ignored(output: str) -> None:
    assert sandbox.parse_capabilities(output) == sandbox.SandboxCapabilities()


@given(st.text(alphabet=st.sampled_from("plainbwrs yt\nlimt 0\x1b/"), max_size=400) | st.text(max_size=200))
def test_arbitrary_output_is_safe(output: str) -> None:
    offered = sandbox.parse_capabilities(output)
    assert offered.levels <= set(SandboxLevel)
    assert offered.limits in ("", "scope", "tree", "ulimit")
    assert offered.enforced <= {"memory", "tasks", "cpu"}


@pytest.mark.parametrize(
    ("asked", "levels", "reached"),
    [
        (Sandbox(), {P}, P),
        (Sandbox(), {P, B, S, C}, S),
        (Sandbox(most=P), {P, B, S, C}, P),
        (Sandbox(most=B), {P, S}, P),
        (Sandbox(least=B), {P}, None),
        (Sandbox(least=B), {P, B}, B),
        (Sandbox(least=S, most=S), {P, B, C}, None),
        (Sandbox(image="x"), {P, B, S, C}, C),
        (Sandbox(image="x"), {P, B, S}, None),
        (Sandbox(), {C}, None),
    ],
)
def test_the_strongest_allowed_level_is_chosen(
    asked: Sandbox, levels: set[SandboxLevel], reached: SandboxLevel | None
) -> None:
    assert sandbox.choose_level(asked, levels) is reached
