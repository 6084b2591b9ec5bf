"""Node clocks that are an hour ahead or behind affect neither reported times nor limits."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from gridtui.jobs import JobId, Spec
from gridtui.jobs.model import Cause, Input, Needs

from .lab import Lab
from .test_jobs import PLAIN, dispatched

HOUR = 3600
SKEW = {"node1": HOUR, "node2": -HOUR}
CLOCK = "/etc/ssh/sshd_config.d/clock.conf"
STATE = "/var/tmp/gridtui-skewed"
# Login processes get the wrong clock, but systemd services do not. A separate state directory keeps the sandbox probe's
# result from other tests.
SET = f"""
export DEBIAN_FRONTEND=noninteractive
apt-get -q -y --no-install-recommends install libfaketime || {{ apt-get -q update && \
apt-get -q -y --no-install-recommends install libfaketime; }}
echo "SetEnv LD_PRELOAD=$(find /usr/lib -name libfaketime.so.1) FAKETIME=$1 FAKETIME_DISABLE_SHM=1 \
DONT_FAKE_MONOTONIC=1 XDG_STATE_HOME={STATE}" >{CLOCK}
systemctl reload ssh
"""
UNSET = (
    f"rm -f {CLOCK}; systemctl reload ssh; DEBIAN_FRONTEND=noninteractive apt-get -q -y purge libfaketime; "
    f"rm -rf {STATE}"
)


@pytest.fixture(autouse=True)
def _own_state(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@pytest.fixture(scope="module")
def skewed(lab: Lab) -> Iterator[Lab]:
    try:
        for name, seconds in SKEW.items():
            lab.run(name, ["sh", "-euc", SET, "set", f"{seconds:+d}"], timeout=120)
        yield lab
    finally:
        for name in SKEW:
            lab.run(name, ["sh", "-c", UNSET], timeout=120)


@pytest.fixture
def nodes(skewed: Lab, tmp_path: Path) -> list[Path]:
    slots = tmp_path / "slots.yaml"
    slots.write_text("lab:\n  vars:\n    gridtui_slots: 8\n")  # the nodes' load is the host's
    return [skewed.inventory, slots]


@pytest.mark.timeout(150)
async def test_times_use_the_controllers_clock(skewed: Lab, nodes: list[Path], tmp_path: Path) -> None:
    (tmp_path / "word").write_text("tick\n")
    began = time.time()
    async with dispatched(skewed, nodes) as grid:
        jobs = grid.jobs
        numbers = {}
        for name in SKEW:
            tells = Spec(
                "date +%s; cp word out",
                where=name,
                sandbox=PLAIN,
                inputs=(Input(str(tmp_path / "word"), "word"),),
                outputs=("out",),
                into=str(tmp_path / name),
            )
            long = Spec("sleep 600", where=name, needs=Needs(wall=2.0))
            numbers[name] = await grid.fleet.submit(tells), await grid.fleet.submit(long)
        good = [number for pair in numbers.values() for number in pair]
        await grid.until(lambda: all(map(grid.ended, good)), 60)
        fails_once = Spec('[ "$GRIDTUI_NODE" != node1 ]', where=",".join(SKEW), sandbox=PLAIN, at_once=2)
        bad = await grid.fleet.submit(fails_once, array=range(40))
        await jobs.wait([JobId(bad)])
        ended = time.time()
        for name, skew in SKEW.items():
            tells_id, long_id = map(JobId, numbers[name])
            there = int(await grid.text(tells_id.number))
            assert began + skew - 60 < there < ended + skew + 60, "the node's clock must be wrong"
            assert (tmp_path / name / "out").read_text() == "tick\n"
            [attempt] = jobs.show(long_id).attempts
            assert (attempt.cause, attempt.why) == (Cause.WALL, "time limit exceeded")
            for shown in map(jobs.show, (tells_id, long_id)):
                [attempt] = shown.attempts
                assert attempt.started is not None and attempt.ended is not None
                assert began <= shown.job.submitted <= attempt.placed <= attempt.started <= attempt.ended <= ended
        standing = jobs.node_restrictions()["node1"]
        assert began < standing.quarantined < ended + 301, "five minutes on the controller's clock"
        why = {one.node: one.reason for one in await jobs.explain(JobId(await grid.fleet.submit("true", held=True)))}
        assert "quarantine" in why["node1"], why
