"""Submit files and replies of the engine `htcondor`. The events are those of HTCondor 23.9."""

from __future__ import annotations

import json
import subprocess
import tarfile
import time
from types import SimpleNamespace

import pytest

from gridtui.errors import EngineError, UsageError
from gridtui.jobs.engines.htcondor import status
from gridtui.jobs.engines.htcondor.submit import build_commands, pack_batch
from gridtui.jobs.model import AttemptKey, Hours, Idle, JobId, Mount, Needs, Sandbox, SandboxLevel, Spec, StartRequest
from gridtui.settings import HtcondorSettings, JobSettings

KEY = AttemptKey("c0ffee00", JobId(7, 3), 1)
ADDRESS = "<198.18.0.11:9618?addrs=198.18.0.11-9618&alias=a&noUDP&sock=startd_3710_5473>"
EVENTS = {
    "run": (1, f"Job executing on host: {ADDRESS}"),
    "rerun": (1, f"Job executing on host: {ADDRESS}\n\tSlotName: slot1_1@b"),
    "evict": (4, "Job was evicted."),
    "exit": (5, "Job terminated.\n\t(1) Normal termination (return value 0)"),
    "kill": (5, "Job terminated.\n\t(0) Abnormal termination (signal 9)"),
    "abort": (9, "Job was aborted.\n\tvia condor_rm (by user root)"),
    "suspend": (10, "Job was suspended."),
    "resume": (11, "Job was unsuspended."),
    "cut": (22, "Job disconnected, attempting to reconnect"),
    "expire": (24, "Job reconnection failed"),
}


@pytest.mark.parametrize(
    ("state", "events", "result", "expected"),
    [
        ((1,), "", "", "waiting Idle"),
        ((2,), "", "", "waiting Starting"),
        ((2,), "run", "", "running A"),
        ((6,), "run", "exit=0 cause=exit", "running A"),
        ((7,), "run suspend", "", "frozen A Suspended"),
        ((2,), "run suspend resume", "", "running A"),
        ((2,), "run cut", "", "running A Disconnected"),
        ((1,), "run cut expire", "", "waiting Idle after a lost connection on A"),
        ((1,), "run evict", "", "waiting Idle after eviction on A"),
        ((2,), "run evict rerun", "", "running B"),
        ((5, "no space", 12, 28), "run", "", "held Held: no space"),
        ((5, "too much", 34, 102), "run", "", "ended A memory too much"),
        ((5, "too long", 47, 0), "run", "", "ended A wall too long"),
        ((3,), "run", "", "running A"),
        ((), "run abort evict", "", "ended A cancelled Removed: via condor_rm (by user root)"),
        ((4,), "run exit", "exit=3 cause=exit", "ended A 3 exit"),
        ((), "run exit", "exit=143 cause=wall", "ended A 143 wall"),
        ((), "run exit", "exit=143 cause=cancelled", "ended A 143 exit"),
        ((), "run kill", "", "ended A 137 exit the job left no report"),
        ((), "run exit", "", "lost A the job left HTCondor's queue without a result"),
    ],
)
def test_states(state, events, result, expected):
    ad = dict(zip(status.JOB_ATTRIBUTES.split(","), (str(KEY), 41, 2, *state), strict=False))
    log = "\n".join("{:03} (041.002.000) 2026-12-25 13:01:03 {}".format(*EVENTS[name]) for name in events.split())
    files = "".join(f"{KEY}/events {line}\n" for line in log.splitlines()) + f"{KEY}/result {result}\nbatch.1/events x"
    [one] = status.parse_status(f"{json.dumps([ad]) if state else ''}\0{files}".encode(), str.upper).values()
    assert " ".join(str(part) for part in (one.phase, one.node, one.exit, one.cause, one.why) if part) == expected
    assert (one.key, one.engine_id) == (KEY, "41.2")


@pytest.mark.parametrize("text", [b"[{", b"{}", b"[1]", b"-- Failed to fetch ads"])
def test_a_damaged_reply_is_not_an_empty_queue(text):
    with pytest.raises(EngineError):
        status.parse_status(text, str)


def test_static_slots_add_up():
    slot = {"Machine": "a", "MyAddress": ADDRESS, "Cpus": 2, "TotalSlotCpus": 2.0, "Memory": "/Expr(x)/"}
    ads = [slot | {"State": "Unclaimed", "Activity": "Idle"}, slot | {"State": "Claimed", "Activity": "Busy"}]
    slots = status.group_slots(json.dumps(ads).encode())["a"]
    node = status.describe_machine("a", slots)
    assert (node.state, node.closed, node.cpus, node.free_cpus) == ("Claimed/Busy", "", 4, 2)
    assert status.find_addresses(slots[0]) == ["198.18.0.11"]


def test_needs_nodes_and_options_are_translated(monkeypatch):
    monkeypatch.setattr(time, "localtime", lambda: SimpleNamespace(tm_gmtoff=7200))
    needs = Needs(cpus=1.5, memory=(1 << 20) + 1, gpus=2, gpu_memory=8 << 30, disk=1 << 20)
    options = {"Requirements": "A || B", "RANK": "2"}
    spec = Spec("true", name="$$(x)\n", needs=needs, idle=Idle(hours=Hours(60, 30)), engine_options=options)
    settings = JobSettings(htcondor=HtcondorSettings(options={"rank": "1", "+Site": '"x"'}))
    commands = build_commands(StartRequest(KEY, spec, allowed=("a", '"$(b)')), settings, {"a.example": "a"})
    expected = {
        "request_cpus": 2,
        "request_memory": "2MB",
        "request_disk": "1024KB",
        "require_gpus": "GlobalMemoryMb >= 8192 && (true)",
        "batch_name": "_x_-7",
        "rank": "2",
        "my.site": '"x"',
        "my.GridtuiAllowed": '"a.example,---b-"',
        "my.GridtuiIdleHours": "(time() / 60 - 1380) % 1440 < 1410",
    }
    assert {name: commands[name] for name in expected} == expected
    assert " && (A || B) && " in str(commands["requirements"])


@pytest.mark.parametrize(
    "values",
    [
        *(
            {"engine_options": {name: "1"}}
            for name in ("Log", "+UserLog", "MY.GridtuiKey", "max_retries", "queue", "a b")
        ),
        *({"engine_options": {"rank": value}} for value in ("", "1\nqueue", "1 \\", "$(x)", "$ENV(HOME)")),
        {"sandbox": Sandbox(least=SandboxLevel.BWRAP)},
        {"sandbox": Sandbox(image="a$(b)")},
        {"sandbox": Sandbox(mounts=(Mount("/a", "/b"),))},
    ],
)
def test_rejected(values):
    with pytest.raises(UsageError):
        build_commands(StartRequest(KEY, Spec("true", **values)), JobSettings(), {})


def test_the_job_sees_the_inventory_name_and_its_files_are_packed(tmp_path):
    request = StartRequest(KEY, Spec("echo $GRIDTUI_NODE | tee out; exit 3"))
    archive = pack_batch("b", [request], JobSettings(), {"a.example": "it's"})
    subprocess.run(["tar", "-xf", "-"], input=archive, cwd=tmp_path, check=True)
    assert subprocess.run(["sh", "run.sh", "0", "a.example"], cwd=tmp_path, capture_output=True).returncode == 3
    assert (tmp_path / "log").read_text() == "it's\n"
    with tarfile.open(tmp_path / "work.tar") as work:
        assert "./out" in work.getnames()
