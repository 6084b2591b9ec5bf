"""Outages longer than `jobs.lost_after` lose no result and repeat no job unnecessarily."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from gridtui.jobs import JobId, JobState, Spec

from .lab import Lab
from .test_jobs import EFFECTS, GO, NAMES, PLAIN, dispatched

pytestmark = pytest.mark.invariant

LOST_AFTER = 10.0


@pytest.fixture
def nodes(lab: Lab, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    for name in NAMES:
        lab.run(name, ["rm", "-f", EFFECTS, GO])
    slots = tmp_path / "slots.yaml"
    slots.write_text("lab:\n  vars:\n    gridtui_slots: 8\n")  # the nodes' load is the host's
    return [lab.inventory, slots]


@contextmanager
def unplugged(lab: Lab, name: str) -> Iterator[None]:
    """Take the node's link down in both directions."""
    lab.run(name, ["ip", "link", "set", "eth0", "down"])
    try:
        yield
    finally:
        lab.run(name, ["ip", "link", "set", "eth0", "up"])


def effects(lab: Lab) -> list[str]:
    """Return the marks that jobs wrote on the nodes."""
    return sorted(line for name in NAMES for line in lab.run(name, ["cat", EFFECTS], check=False).stdout.split())


@pytest.mark.timeout(120)
async def test_an_outage_of_all_nodes_repeats_nothing(lab: Lab, nodes: list[Path], tmp_path: Path) -> None:
    """Some jobs end during the outage, and some after it."""
    command = f"sleep $GRIDTUI_ITEM; echo $GRIDTUI_INDEX | tee -a {EFFECTS} > out"
    spec = Spec(command, sandbox=PLAIN, outputs=("out",), into=str(tmp_path / "{index}"))
    async with dispatched(lab, nodes, LOST_AFTER) as grid:
        await grid.ready()
        number = await grid.fleet.submit(spec, each=["4", "4", "4", "20", "20", "20"])
        await grid.until(lambda: grid.jobs.counts().get(JobState.RUNNING) == 6)
        with ExitStack() as cuts:
            for name in NAMES:
                cuts.enter_context(unplugged(lab, name))
            await asyncio.sleep(LOST_AFTER + 3)
        await grid.until(lambda: not grid.jobs.has_active_jobs())
        found = grid.jobs.list(numbers=[number])
    assert {(job.state, job.attempt) for job in found} == {(JobState.SUCCEEDED, 1)}
    assert effects(lab) == [(tmp_path / str(index) / "out").read_text().strip() for index in range(1, 7)]


@pytest.mark.timeout(120)
async def test_the_result_of_a_lost_node_is_accepted(lab: Lab, nodes: list[Path], tmp_path: Path) -> None:
    """Although the job runs a second time elsewhere by then."""
    spec = Spec(
        f"until [ -e {GO} ]; do sleep 0.1; done; hostname | tee -a {EFFECTS} > out",
        sandbox=PLAIN,
        outputs=("out",),
        into=str(tmp_path / "into"),
    )
    async with dispatched(lab, nodes, LOST_AFTER / 2) as grid:
        number = await grid.fleet.submit(spec)
        first = await grid.runs(number)
        with unplugged(lab, first):
            await grid.until(lambda: grid.tried(number, 2) and grid.state(number) is JobState.RUNNING)
            lab.run(first, ["touch", GO])
        await grid.until(lambda: grid.ended(number))
        await grid.until(lambda: not any(map(grid.spool, NAMES)))
        shown = grid.jobs.show(JobId(number))
    assert (shown.job.state, shown.job.node, len(shown.attempts)) == (JobState.SUCCEEDED, first, 2)
    assert (tmp_path / "into" / "out").read_text().split() == effects(lab) == [first]
