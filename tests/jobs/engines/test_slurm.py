"""The Slurm engine's translations and journal.

Replies are recorded from Slurm 22.05 and 24.11; the GPU fields follow sinfo(1).
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from gridtui.errors import EngineError, UsageError
from gridtui.jobs.engines.slurm import replies
from gridtui.jobs.engines.slurm.commands import SlurmBusyError, explain_rejection
from gridtui.jobs.engines.slurm.files import AttemptFiles
from gridtui.jobs.engines.slurm.journal import SlurmArray, SlurmJournal
from gridtui.jobs.engines.slurm.options import build_options, could_fit, format_options, format_ranges
from gridtui.jobs.engines.slurm.submitter import choose_indices
from gridtui.jobs.model import (
    AttemptKey,
    AttemptReport,
    Cause,
    Idle,
    JobId,
    Mount,
    Needs,
    Phase,
    Sandbox,
    SandboxLevel,
    Spec,
    StartRequest,
)
from gridtui.settings import SlurmSettings

KEY = AttemptKey("c0ffee00", JobId(1), 1)


@pytest.mark.parametrize(
    ("needs", "own", "expected"),
    [
        (Needs(cpus=0.5), {}, "cpus-per-task=1 time=5 mem-per-cpu=1G partition=short no-requeue nodes=1"),
        (Needs(2.5, (1 << 30) + 1, 2, disk=1, wall=61), {}, "cpus-per-task=3 mem=1025M gres=gpu:2 tmp=1M time=2"),
        (Needs(cpus=8), {"ntasks": "4", "partition": "long"}, "cpus-per-task=2 ntasks=4 partition=long"),
        (Needs(gpus=2), {"gres": "gpu:a100:2"}, "gres=gpu:a100:2"),
        (Needs(gpus=2), {"gres": "fpga:1"}, "gres=gpu:2,fpga:1"),
        (Needs(), {"exclusive": "", "requeue": "", "signal": "USR1@60"}, "exclusive requeue signal=USR1@60"),
    ],
)
def test_options(needs: Needs, own: dict[str, str], expected: str) -> None:
    settings = SlurmSettings(partition="short", options={"time": "5", "mem-per-cpu": "1G"})
    spec = Spec("true", needs=needs, engine_options=own, sandbox=Sandbox(mounts=(Mount("/data"),)))
    options = build_options(spec, settings)
    assert {f"--{word}" for word in expected.split()} <= set(format_options(options))
    assert ("mem" in options) != ("mem-per-cpu" in options) and ("requeue" in options) != ("no-requeue" in options)


@pytest.mark.parametrize(
    "values",
    [
        *({"engine_options": {name: "x"}} for name in ("output", "outp", "job-name", "cluster", "p", "--qos", "a=b")),
        {"engine_options": {"comment": "a\nb"}},
        {"engine_options": {"signal": "B:USR1@60"}},
        {"sandbox": Sandbox(image="debian")},
        {"sandbox": Sandbox(least=SandboxLevel.BWRAP)},
        {"sandbox": Sandbox(mounts=(Mount("/data", "/elsewhere"),))},
        {"needs": Needs(gpus=1, gpu_memory=1)},
        {"idle": Idle()},
    ],
)
def test_unsupported_requests_are_rejected(values: dict[str, Any]) -> None:
    with pytest.raises(UsageError):
        build_options(Spec("true", **values), SlurmSettings())


@pytest.mark.parametrize(
    ("own", "limit", "expected"),
    [([None], 9, ""), ([5], 0, ""), ([7, 1, 2, 3], 8, "1-3,7"), ([1, 8], 8, "0-1"), ([3, 3], 8, "0-1"), ([0], 8, "0")],
)
def test_array_indices(own: list[int | None], limit: int, expected: str) -> None:
    requests = [StartRequest(replace(KEY, id=JobId(1, index)), Spec("true")) for index in own]
    assert format_ranges(one for one in choose_indices(requests, limit) if one is not None) == expected


def test_queue() -> None:
    output = b"""h|11|N/A|CANCELLED|n/a|0|0:00|JobHeldUser
a|10|0|FAILED|node1|768|0:01|NonZeroExitCode
a|10|1|FAILED|node1|0:9|0:07|RaisedSignal:9(Killed)
a|10|8|PENDING|n/a|0|0:00|Resources
a|10|9|PENDING|n/a|0|0:00|JobHeldUser
a|10|2|STOPPED|node2|0|1-02:03:04|None
a|10|3|NODE_FAIL|node2|9|INVALID|None
other|name|12|N/A|RUNNING|node1|0|0:00|None
3 nodes are down until 14:30 today
"""
    assert [(job.task, job.phase, job.node, job.exit, job.elapsed) for job in replies.parse_queue(output)] == [
        (None, Phase.ENDED, "", 0, 0),
        (0, Phase.ENDED, "node1", 3, 1),
        (1, Phase.ENDED, "node1", 137, 7),
        (8, Phase.WAITING, "", 0, 0),
        (9, Phase.HELD, "", 0, 0),
        (2, Phase.FROZEN, "node2", 0, 93784),
        (3, Phase.LOST, "node2", 137, None),
    ]


@pytest.mark.parametrize(
    "line",
    [
        b"a.1.gridtui-c0ffee00-0123456789|10|0|RUNNING",
        b"a.1.gridtui-c0ffee00-0123456789|10|1-5|PENDING|n/a|0|0:00|Resources",
        b"a.1.gridtui-c0ffee00-0123456789100RUNNINGnode100:01None",
        b"              10_1       all a.1.grid      lab  R       0:01      1 node1",
    ],
    ids=["cut off", "without --array", "without separators", "without --Format"],
)
def test_a_job_is_not_dropped_from_the_queue(line: bytes) -> None:
    with pytest.raises(EngineError, match="unexpected reply from squeue"):
        replies.parse_queue(b"a|10|8|PENDING|n/a|0|0:00|Resources\n" + line)


def test_a_node_is_not_dropped() -> None:
    config = b"Configuration data as of 2026-11-22T14:30:05\nClusterName             = lab\n\n"
    assert replies.parse_nodes(config) == {}
    with pytest.raises(EngineError, match="unexpected reply from sinfo: node1"):
        replies.parse_nodes(config + b"node1|node1|198.18.12.11|all*|0/0/2/2|2000|0|(null)|(null)|0|(null)|none\n")


async def test_a_directory_is_not_dropped() -> None:
    files = AttemptFiles(Mock(nodes={}), Mock())
    files.call = AsyncMock(return_value=f"{KEY}|node1|not base64|\n".encode())
    directories, error = await files.locate([Mock(key=KEY, node="", array=Mock(login="login"))], [])
    assert not directories
    assert "unexpected reply from login" in str(error)


def test_history() -> None:
    output = (
        b"a|4_1|FAILED|node1|3:0|00:01:01\n"
        b"a|4_2|RUNNING|node1|0:0|00:00:01\n"
        b"a|4_[3-9]|CANCELLED by 0|None assigned|0:0|00:00:00\n"
    )
    assert replies.parse_history(output) == [
        replies.SlurmJob("a", 4, 1, "FAILED", "node1", 3, 61),
        replies.SlurmJob("a", 4, None, "CANCELLED", "", 0, 0),
    ]


def test_nodes() -> None:
    nodes = replies.parse_nodes(
        b"""node1|node1|198.18.12.11|all*|idle+drain|0/0/2/2|2000|0|(null)|(null)|0|(null)|a|b
node1|node1|198.18.12.11|long|idle+drain|0/0/2/2|2000|0|(null)|(null)|0|(null)|a|b
g|g|g|long|mixed|1/3/0/4|2000|500|gpu:a100:2(S:0,1),gpu:1,fpga:4|gpu:a100:1(IDX:0),gpu:(null):0(IDX:N/A)|9|fast|none
c|c|c|long|idle+cloud+powered_down|0/2/0/2|1|0|(null)|(null)|0|(null)|none
"""
    )
    drained, gpu, asleep = (node.summary for node in nodes.values())
    assert (drained.closed, drained.labels, gpu.closed, asleep.closed) == ("a|b", {"partition": "all,long"}, "", "")
    assert (gpu.cpus, gpu.free_cpus, gpu.free_memory, gpu.gpus, gpu.free_gpus) == (4, 3, 1500 << 20, 3, 2)
    for needs, options, expected in ((Needs(), {}, "node1"), (Needs(gpus=3), {"partition": "x,long"}, "g")):
        assert [name for name in nodes if could_fit(nodes[name], Spec("true", needs=needs), options)] == [expected]


@pytest.mark.parametrize(
    ("wrapper", "state", "expected"),
    [
        ((Cause.EXIT, 0), "", (Cause.EXIT, 0)),
        ((Cause.EXIT, 0), "NODE_FAIL", (Cause.EXIT, 0)),
        ((Cause.EXIT, 137), "OUT_OF_MEMORY", (Cause.MEMORY, 137)),
        ((Cause.WALL, 143), "FAILED", (Cause.WALL, 143)),
        ((Cause.CANCELLED, 0), "TIMEOUT", (Cause.WALL, 0)),
        ((Cause.CANCELLED, 143), "PREEMPTED", (Cause.EVICTED, 143)),
        ((Cause.CANCELLED, 143), "NODE_FAIL", None),
        ((Cause.CANCELLED, 0), "", (Cause.EXIT, None)),
        (None, "FAILED", (Cause.EXIT, 137)),
        (None, "DEADLINE", (Cause.WALL, None)),
        (None, "BOOT_FAIL", None),
        (None, "", None),
    ],
)
def test_end_states(wrapper: tuple[Cause, int] | None, state: str, expected: object) -> None:
    report = AttemptReport(KEY, Phase.UNKNOWN)
    if wrapper:
        report = AttemptReport(KEY, Phase.ENDED, cause=wrapper[0], exit=wrapper[1])
    job = replies.SlurmJob("a", 1, None, state, exit=137) if state else None
    found = replies.explain_end(report, job, began=True, cancelled=False)
    assert (None if found.phase is Phase.LOST else (found.cause, found.exit)) == expected


def test_no_success_without_a_report() -> None:
    job = replies.SlurmJob("a", 1, None, "COMPLETED")
    found = replies.explain_end(AttemptReport(KEY, Phase.UNKNOWN), job, began=True, cancelled=False)
    assert found.exit is None and "COMPLETED" in found.why


@pytest.mark.parametrize(
    ("status", "text", "kind"),
    [
        (1, "sbatch: error: invalid partition specified: standby", UsageError),
        (255, "sbatch: unrecognized option '--foo'", UsageError),
        (1, "sbatch: error: AssocMaxSubmitJobLimit", SlurmBusyError),
        (124, "sbatch: error: Slurm temporarily unable to accept job, sleeping and retrying", SlurmBusyError),
        (1, "allocation failure: Unable to contact slurm controller (connect failure)", EngineError),
        (124, "", EngineError),
        (1, "sbatch: error: Name an account and try again\nallocation failure: Unspecified error", UsageError),
        (
            1,
            "No connection to this project, temporarily\nBatch job submission failed: Access/permission denied",
            UsageError,
        ),
        (1, "Batch job submission failed: Unable to create job record, try again", EngineError),
    ],
)
def test_rejections(status: int, text: str, kind: type) -> None:
    assert type(explain_rejection(status, text.encode())) is kind


async def test_an_array_is_either_confirmed_or_abandoned() -> None:
    first = SlurmJournal()
    second = SlurmJournal()
    await first.add(SlurmArray("late", "grid", "node1", "grid", "/x"), {KEY: None})
    assert await second.abandon([KEY]) == [KEY]
    await second.add(SlurmArray("again", "grid", "node1", "grid", "/x"), {KEY: None})
    assert not await first.confirm("late", 1)
    assert [await second.confirm("again", id) for id in (2, 3, 2)] == [True, False, True]
    assert await first.abandon([KEY]) == []
    assert [task.id for task in await first.list_tasks(KEY.queue)] == ["2"]
    await first.close()
    await second.close()
