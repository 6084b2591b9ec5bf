"""`gridtui job` and `doctor` with a scripted scheduler."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Any

import pytest

from gridtui.errors import EngineError
from gridtui.jobs import engines
from gridtui.jobs.model import AttemptReport, EngineNode, JobId, Phase, Placement, SandboxLevel, StartRequest
from gridtui.jobs.queue import Queue

from .test_job import Inside, submitted
from .test_job import inside as inside


class ScriptedScheduler:
    name = "slurm"
    self_placing = True
    can_hold = False

    def __init__(self) -> None:
        self.nodes = {name: EngineNode("slurm", name, "idle", "", 8, 6, 8 << 30) for name in ("c1", "c2")}
        self.available = True

    async def list_nodes(self) -> list[EngineNode]:
        if not self.available:
            raise EngineError("no controller")
        return [*self.nodes.values()]

    async def validate(self, request: StartRequest) -> None:
        await self.list_nodes()

    async def drain(self, node: str, drained: bool, reason: str) -> None:
        if node == "c2":
            raise EngineError("permission denied")
        self.nodes[node] = replace(self.nodes[node], closed=reason if drained else "")

    async def close(self) -> None:
        pass


@pytest.fixture(autouse=True)
def scheduler(inside: Inside, monkeypatch: pytest.MonkeyPatch) -> ScriptedScheduler:
    scheduler = ScriptedScheduler()
    monkeypatch.setattr(engines, "create_engine", lambda *_: scheduler)
    (inside.folder / "settings.toml").write_text('[jobs]\nengine = "slurm"\n')
    monkeypatch.setenv("GRIDTUI_CONFIG", "settings.toml")
    return scheduler


def submit_spec(inside: Inside, *words: str, text: str = "") -> Any:
    return inside.run("job", "show", submitted(inside, *words, text=text), "--json").json["spec"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("header", "words", "options"),
    [
        ("-p a -A b --exclusive", "", {"partition": "a", "account": "b", "exclusive": ""}),
        ("-p a\n#GRIDTUI --engine-option partition=b", "", {"partition": "b"}),
        ("-p a\n#GRIDTUI --engine-option partition=b", "-p c --comment x", {"partition": "c", "comment": "x"}),
        ("-p a", "--engine-option partition=d=e --engine-option nice", {"partition": "d=e", "nice": ""}),
        ("--gres=gpu:a100:2,fpga:1", "--gpus 3", {"gres": "fpga:1,gpu:a100:3"}),
        ("-G a100:2 --mem=0 -n 4", "--gpus 0 --memory 1G -n 1", {}),
        ("--mem=0 -n 4 -L matlab@db:2", "", {"mem": "0", "ntasks": "4", "licenses": "matlab@db:2"}),
    ],
)
def test_slurm_gets_untranslated_options(inside: Inside, header: str, words: str, options: dict[str, str]) -> None:
    (inside.folder / "a.sh").write_text(f"#!/bin/sh\n#SBATCH {header}\nsrun work\n")
    done = inside.run("job", "submit", *words.split(), "a.sh")
    assert done.stderr.startswith("not sent to slurm yet: no dispatcher is running"), done
    text = inside.run("job", "show", "1", "--yaml").stdout
    assert submit_spec(inside, "-f", "-", text=text)["engine_options"] == options


def test_the_option_overrides_the_file_and_that_the_variable(inside: Inside, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GRIDTUI_ENGINE", "ssh")
    assert submit_spec(inside, "--", "true")["engine"] == "ssh"
    text = "{run: x, engine: htcondor, engine-options: {a: , b: 1}}"
    assert submit_spec(inside, "-f", "-", text=text)["engine"] == "htcondor"
    spec = submit_spec(inside, "--engine", "slurm", "--engine-option", "b=2", "-f", "-", text=text)
    assert (spec["engine"], spec["engine_options"]) == ("slurm", {"a": "", "b": "2"})


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("--engine=", "invalid engine"),
        ("--engine-option=--qos=a", "without leading dashes"),
        ("--engine-option=a=\x1b", "printable characters"),
        ("--engine ssh -p gpu", "unknown option -p; --where"),
        ("--engine kubernetes --requirements settings.toml", "use an --image"),
    ],
)
def test_invalid_options(inside: Inside, words: str, error: str) -> None:
    done = inside.run("job", "submit", *words.split(), "--", "true")
    assert done.status == 2 and error in done.stderr and not inside.run("job", "list").stdout


def test_a_requeued_job(inside: Inside) -> None:
    submitted(inside, "-p", "gpu", "--", "true")
    with Queue.open() as queue:
        (request,) = queue.dispatch.place([Placement(JobId(1), "", SandboxLevel.PLAIN)], time.time(), "slurm")
        for phase, node, why in ((Phase.RUNNING, "c1", ""), (Phase.WAITING, "", "PENDING Resources")):
            queue.dispatch.apply_reports(
                [AttemptReport(request.key, phase, node, why=why, engine_id="41")], time.time(), "slurm"
            )
    for verb in ("list", "show"):
        done = inside.run("job", verb, "1")
        assert "slurm 41" in done.stdout and "PENDING Resources" in done.stdout and "may be outdated" in done.stderr
    assert "partition=gpu" in done.stdout and "requeued by slurm after running on c1" in done.stderr
    shown = inside.run("job", "show", "1", "--json").json
    assert (shown["job"]["engine_id"], shown["attempts"][0]["earlier_nodes"]) == ("41", ["c1"])
    assert "1 (slurm 41) is queued: PENDING Resources" in inside.run("job", "explain", "1").stderr
    assert "the engine slurm does not support it" in inside.run("job", "hold", "1").stderr
    assert [row["node"] for row in inside.run("job", "nodes", "--json").json["nodes"]] == ["c1", "c2"]


def test_the_priority_of_an_array_that_is_partly_handed_over(inside: Inside) -> None:
    submitted(inside, "--array", "1-2", "--", "true")
    with Queue.open() as queue:
        queue.dispatch.place([Placement(JobId(1, 1), "", SandboxLevel.PLAIN)], time.time(), "slurm")
    assert "keep their place" in inside.run("job", "priority", "1", "--to", "5").stderr


def test_nodes_outside_the_inventory(inside: Inside, scheduler: ScriptedScheduler) -> None:
    assert " ".join(inside.run("job", "nodes").stdout.split()).endswith("c2 0 0 6 of 8 ? of 8.0 GB slurm idle")
    assert inside.run("job", "drain", "c[1-2]").stderr.splitlines() == [
        "drained: c[1-2]",
        "closed in slurm for all users: c1",
        "warning: c2: drained only in this queue: permission denied",
    ]
    assert inside.run("job", "undrain", "c*", "--json").json["engines"] == {"slurm": ["c1", "c2"]}
    assert not scheduler.nodes["c1"].closed and inside.run("job", "drain", "c3").status == 2


def test_an_unavailable_engine(inside: Inside, scheduler: ScriptedScheduler) -> None:
    assert "2 of 2 nodes accept jobs" in inside.run("doctor").stdout
    scheduler.available = False
    done = inside.run("doctor")
    assert done.status == 1 and "no controller" in done.stdout and "jobs.slurm.login" in done.stdout
    for words in (["nodes"], ["submit", "--", "true"]):
        done = inside.run("job", *words)
        assert done.status == 0 and "no controller" in done.stderr


def test_the_unit_uses_the_same_cluster_and_source(inside: Inside, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KUBECONFIG", "/srv/kube")
    unit = inside.run("--source", "prometheus=http://127.0.0.1:1", "job", "dispatch", "--print-unit").stdout
    assert '"KUBECONFIG=/srv/kube"' in unit and '"--source" "prometheus=http://127.0.0.1:1"' in unit
    assert inside.run("--source", "prometheus=http://a:b@127.0.0.1:1", "job", "dispatch", "--print-unit").status == 2
