"""The Slurm engine on a cluster that the playbook makes. Jobs run as the plain user `grid`.

Home directories are local to each node. One directory of this machine is mounted on all nodes, as a shared file system.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, cast

import pytest

from gridtui import Fleet
from gridtui.errors import SshError, UsageError
from gridtui.jobs.engines.slurm import SlurmEngine, files
from gridtui.jobs.model import Cause, Input, Needs, Phase, StartRequest
from gridtui.settings import JobSettings, Settings, SlurmSettings
from tests.jobs.engines.contract import LONG, QUEUE, Bench, ClusterContract, watched
from tests.waiting import until

from . import lab as lab_module
from .lab import Lab
from .slurm import IMAGES as IMAGES

pytestmark = pytest.mark.timeout(120)
LOGIN = "root"  # drains need Slurm's administrator
DEBIAN = (int(os.environ.get("GRIDTUI_LAB_DEBIAN", "12")),)
NAMES = ("node1", "node2", "node3")
ROOT = f"/home/grid/.local/state/gridtui/slurm/gridtui-{QUEUE}"
NUMBERS = itertools.count(1)


@dataclass
class SlurmSite:
    lab: Lab
    folder: Path
    shared: Path

    @property
    def inventory(self) -> list[Path]:
        return [self.lab.inventory, self.folder / "variables.yaml"]

    def run(self, script: str, *names: str) -> str:
        return "".join(self.lab.run(name, ["sh", "-c", script], check=False).stdout for name in names or NAMES)

    def build_command(self, *arguments: str) -> list[str]:
        paths = [f"--inventory={path}" for path in self.inventory]
        return [sys.executable, "-m", "gridtui", *paths, f"--config={self.folder}/settings.toml", *arguments]

    def cli(self, *arguments: str) -> str:
        done = subprocess.run(
            self.build_command(*arguments), cwd=self.folder, capture_output=True, text=True, timeout=900, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def list_jobs(self) -> list[dict[str, Any]]:
        return list(json.loads(self.cli("job", "list", "1", "--elements", "--json"))["jobs"])

    def sweep(self, engine: str) -> None:
        (self.folder / "settings.toml").write_text(f'[jobs]\nengine = "{engine}"\nlost_after = 5\n')
        (self.folder / "factor").write_text("7")
        options = ("--grid", "a=1,2", "--grid", "b=10,20", "--input", "factor", "--output", "r-*", "--into", "results")
        self.cli("job", "submit", "--wait", *options, "--", "echo $((a * $(cat factor) + b)) >r-$a-$b")
        found = {path.name: int(path.read_text()) for path in (self.folder / "results").iterdir()}
        assert found == {"r-1-10": 17, "r-1-20": 27, "r-2-10": 24, "r-2-20": 34}
        assert {job["engine"] for job in self.list_jobs()} == {engine}
        shutil.rmtree(self.folder / "results")

    def stop_controller(self, stopped: bool) -> None:
        self.run(f"systemctl {'stop' if stopped else 'start'} slurmctld", "node1")
        if not stopped:
            until(lambda: self.run("sinfo -h", "node1"), timeout=240)

    @contextmanager
    def intercept(self, program: str, script: str) -> Iterator[None]:
        """Replace a program of Slurm on the login node."""
        path = f"/usr/local/bin/{program}"
        self.lab.run("node1", ["sh", "-c", 'printf "#!/bin/sh\n%s\n" "$1" >"$0"; chmod 755 "$0"', path, script])
        try:
            yield
        finally:
            self.run(f"rm {path}", "node1")

    @asynccontextmanager
    async def open_bench(self, only: str = "", lost_after: float = 300, **values: Any) -> AsyncIterator[Bench]:
        """With `only`, the inventory has just that node."""
        inventory = self.inventory
        if only:
            text = self.lab.inventory.read_text()
            for node in self.lab.nodes:
                if node.name != only:
                    text = text.replace(f"    {node.name}:\n      ansible_host: {node.address}\n", "")
            inventory[0] = self.folder / "login.yaml"
            inventory[0].write_text(text)
        fleet = Fleet.open(inventory, Settings(jobs=JobSettings(lost_after=lost_after, slurm=SlurmSettings(**values))))
        try:
            yield Bench(
                lambda: SlurmEngine(fleet, QUEUE), "", self.stop_controller, NUMBERS, self.run, "/var/tmp", patience=120
            )
        finally:
            await fleet.close()
            self.run("systemctl start slurmctld; scancel --user=grid", "node1")


@pytest.fixture(scope="module", autouse=True)
def shared() -> Iterator[Path]:
    with (
        tempfile.TemporaryDirectory(prefix="gridtui shared %j ", dir="/var/tmp") as path,
        pytest.MonkeyPatch.context() as patch,
    ):
        Path(path).chmod(0o1777)
        patch.setattr(lab_module, "RUN", (*lab_module.RUN, f"--volume={path}:{path}"))
        yield Path(path)


@pytest.fixture(scope="module")
def site(lab: Lab, shared: Path, tmp_path_factory: pytest.TempPathFactory) -> SlurmSite:
    site = SlurmSite(lab, tmp_path_factory.mktemp("slurm"), shared)
    site.inventory[1].write_text("lab:\n  vars:\n    gridtui_slots: 8\n    gridtui_job_user: grid\n")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(site.folder / "state"))
        site.sweep("ssh")
        site.cli("playbook", "run", "slurm", "-e", 'slurm_controllers=["node1"]')
    return site


@pytest.fixture
async def bench(site: SlurmSite) -> AsyncIterator[Bench]:
    async with site.open_bench() as bench:
        yield bench


class TestSlurm(ClusterContract):
    pass


def test_the_same_sweep_runs_with_slurm(site: SlurmSite) -> None:
    site.sweep("slurm")


@pytest.mark.invariant
@pytest.mark.timeout(240)
def test_200_jobs_run_exactly_once(site: SlurmSite) -> None:
    """Despite a drained node, a controller that is down for longer than `lost_after`, and a killed dispatcher."""

    def read_effects() -> list[list[str]]:
        return [line.split() for line in site.run("cat /var/tmp/effects").splitlines()]

    site.cli("job", "drain", "node3")
    assert site.run("sinfo -hn node3 -o %T", "node1").startswith("drain")
    command = (
        "echo $GRIDTUI_INDEX $SLURM_ARRAY_JOB_ID $GRIDTUI_NODE >>/var/tmp/effects; echo $GRIDTUI_INDEX;"
        " until [ $GRIDTUI_INDEX -le 20 ] || [ -e /var/tmp/go ]; do sleep 1; done"
    )
    site.cli("job", "submit", "--array", "1-200", "--", command)
    with subprocess.Popen(site.build_command("job", "dispatch")) as dispatcher:
        try:
            until(lambda: len(read_effects()) > 20, timeout=240)
            site.stop_controller(True)
            time.sleep(12)
            site.stop_controller(False)
            assert {node for _, _, node in read_effects()} == {"node1", "node2"}
            site.cli("job", "undrain", "node3")
            site.run("touch /var/tmp/go")
            until(lambda: len(read_effects()) > 60, timeout=240)
        finally:
            dispatcher.kill()
    until(lambda: len(read_effects()) > 120, timeout=240)
    site.cli("job", "wait")
    indices, arrays, nodes = zip(*read_effects(), strict=True)
    assert (sorted(map(int, indices)), len(set(arrays)), set(nodes)) == (list(range(1, 201)), 1, set(NAMES))
    assert [(job["state"], job["attempt"]) for job in site.list_jobs()] == [("succeeded", 1)] * 200
    assert site.cli("job", "logs", "1.100") == "100\n"


def build_large_requests(bench: Bench, tmp_path: Path, *nodes: str) -> tuple[list[StartRequest], str]:
    """Return one element per node with an input that is too large for the batch script, and their expected output."""
    (tmp_path / "in").write_bytes(data := os.urandom(1 << 20))
    requests = bench.array("sha256sum in | tee out", range(len(nodes)), inputs=(Input(str(tmp_path / "in"), "in"),))
    return [replace(request, allowed=nodes) for request in requests], f"{hashlib.sha256(data).hexdigest()}  in\n"


@pytest.mark.parametrize(("only", "is_shared", "copies"), [("", False, 3), ("", True, 1), ("node1", True, 1)])
async def test_large_inputs_travel_once_per_file_system(
    site: SlurmSite, tmp_path: Path, only: str, is_shared: bool, copies: int
) -> None:
    root = f"{site.shared}/gridtui-{QUEUE}" if is_shared else ROOT
    async with (
        site.open_bench(only, directory=str(site.shared) if is_shared else "") as bench,
        watched(bench) as watcher,
    ):
        requests, expected = build_large_requests(bench, tmp_path, "node2", "node3")
        number = requests[0].key.id.number
        engine = watcher.engine
        await engine.start(requests)
        assert len(set(site.run(f"stat -c %d:%i '{root}'/inputs.{number}/*.tar").split())) == copies
        assert set(site.run(f"stat -c %U:%a '{root}'").split()) == {"grid:700"}
        for request in requests:
            report = await watcher.until(request.key, Phase.ENDED)
            async with watched(bench) as reader:
                assert await reader.engine.read(report.node, request.key, 64, 100) == b"  in\n"
            assert await engine.fetch(report.node, request.key, ["out"], tmp_path, tmp_path / "log", 1000) == ("out",)
            assert (tmp_path / "out").read_text() == (tmp_path / "log").read_text() == expected
        await engine.remove("", [request.key for request in requests])
        assert site.run(f"ls -d '{root}'/inputs.{number} '{root}'/{QUEUE}.{number}.*") == ""


async def test_a_job_does_not_run_where_its_results_are_out_of_reach(site: SlurmSite) -> None:
    async with site.open_bench("node1") as bench, watched(bench) as watcher:
        request = replace(bench.build_request("touch /var/tmp/unreachable"), allowed=("node3",))
        await watcher.engine.start([request])
        report = await watcher.until(request.key, Phase.ENDED)
    assert report.cause is Cause.INVALID and "jobs.slurm.directory" in report.why
    assert site.run("ls /var/tmp/unreachable") == ""


async def test_local_submission_as_root(site: SlurmSite, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Slurm's programs run in a node, with this machine's variables."""
    variables = {"TOKEN": "secret", "SLURM_JWT": "secret", "SQUEUE_PARTITION": "secret", "SBATCH_ARRAY_INX": "4-5"}
    prefix = f"docker exec -i {' '.join(f'-e {name}' for name in variables)} {site.lab.node('node1').container}"
    for program in ("sbatch", "squeue", "sinfo", "scontrol", "scancel"):
        (tmp_path / program).write_text(f'#!/bin/sh\nexec {prefix} {program} "$@"\n')
        (tmp_path / program).chmod(0o755)
    for name, value in (variables | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}).items():
        monkeypatch.setenv(name, value)
    async with site.open_bench("node1", directory=f"{site.shared}/root") as bench, watched(bench) as watcher:
        request = bench.build_request(
            "env | grep secret; srun sh -c 'echo $(id -u) $OWN $SLURM_MEM_PER_NODE $SLURM_JOB_ID'",
            env={"OWN": "value"},
            needs=Needs(cpus=2, memory=100 << 20),
            engine_options={"ntasks": "2"},
        )
        await watcher.engine.start([replace(request, allowed=("node2",))])
        report = await watcher.until(request.key, Phase.ENDED)
    assert report.tail.decode() == f"0 value 100 {report.engine_id}\n" * 2


async def test_impossible_requests_are_rejected(bench: Bench) -> None:
    async with watched(bench) as watcher:
        for request, message in [
            (bench.build_request("true", needs=Needs(cpus=4000)), "cpus-per-task=4000|More processors"),
            (bench.build_request("true", needs=Needs(gpus=1)), "gres"),
            (bench.build_request("true", engine_options={"partition": "none"}), "partition"),
            (bench.build_request("true", engine_options={"colour": "red"}), "unrecognized option"),
            (replace(bench.build_request("true"), allowed=("laptop",)), "none of the selected nodes"),
        ]:
            with pytest.raises(UsageError, match=message):
                await cast(SlurmEngine, watcher.engine).validate(request)


async def test_a_submission_that_timed_out_and_arrives_late_does_not_run(site: SlurmSite, bench: Bench) -> None:
    script = """case $* in *--test-only*) exit ;; esac
cat >/tmp/script; echo "$*" >/tmp/options; echo 'sbatch: error: Socket timed out on send/recv operation' >&2; exit 1"""
    request = bench.build_request("echo ran >>/var/tmp/late", name="late")
    async with watched(bench) as watcher:
        with site.intercept("sbatch", script):
            assert not await watcher.engine.start([request])
        await watcher.until(request.key, Phase.UNKNOWN)
        site.run("su grid -c 'sbatch $(cat /tmp/options) /tmp/script'", "node1")
        await watcher.engine.start([request])
        await watcher.until(request.key, Phase.ENDED)
    assert site.run("cat /var/tmp/late") == "ran\n"
    assert site.run("squeue -ht all -o '%t %j' | grep ' late' | cut -c-2 | sort", "node1").split() == ["CA", "CD"]


async def test_an_array_is_split_at_the_submit_limit(site: SlurmSite, bench: Bench) -> None:
    script = """case $* in *--test-only* | *'--array=1-2') exec /usr/bin/sbatch "$@" ;; esac
echo 'sbatch: error: AssocMaxSubmitJobLimit' >&2; exit 1"""
    requests = bench.array("true", range(1, 6))
    async with watched(bench) as watcher:
        with site.intercept("sbatch", script):
            watcher.add(await watcher.engine.start(requests))
        causes = [(await watcher.until(request.key, Phase.ENDED)).cause for request in requests]
    assert causes == [Cause.EXIT] * 2 + [Cause.REFUSED] * 3


async def test_a_result_survives_when_its_job_id_is_reused(site: SlurmSite, bench: Bench) -> None:
    """The job runs while no engine watches, and Slurm then lists another job under its id."""
    request = replace(
        bench.build_request("echo done; exit 4", engine_options={"begin": "now+1hour"}), allowed=("node3",)
    )
    async with watched(bench) as watcher:
        [waiting] = await watcher.engine.start([request])
    site.run(f"scontrol update job={waiting.engine_id} starttime=now name=other", "node1")
    until(lambda: not site.run("squeue -hn other", "node1"), timeout=240)
    async with watched(bench) as watcher:
        report = await watcher.until(request.key, Phase.ENDED)
    assert (report.node, report.exit, report.tail) == ("node3", 4, b"done\n")


async def test_jobs_of_another_cluster_are_not_lost(site: SlurmSite, bench: Bench) -> None:
    request = bench.build_request("true")
    async with watched(bench) as watcher:
        await watcher.engine.start([request])
    with site.intercept("scontrol", '/usr/bin/scontrol "$@" | sed s/node1/other/'):
        async with watched(bench) as watcher:
            assert await watcher.poll(request.key) is None
            assert "another cluster" in cast(SlurmEngine, watcher.engine).last_error("")
            await watcher.engine.remove("", [request.key])
            await watcher.until(request.key, Phase.UNKNOWN)


async def test_scancel_by_hand_cancels(site: SlurmSite, bench: Bench) -> None:
    running, waiting, _ = requests = bench.array(LONG, (1, 2, 3), engine_options={"exclusive": "", "nodelist": "node2"})
    async with watched(bench) as watcher:
        await watcher.engine.start(requests)
        await cast(Any, watcher).read(running.key, 6)
        for request, phase in ((waiting, Phase.WAITING), (running, Phase.RUNNING)):
            site.run(f"scancel {(await watcher.until(request.key, phase)).engine_id}", "node1")
            assert (await watcher.until(request.key, Phase.ENDED, Phase.LOST)).cause is Cause.CANCELLED


async def test_results_on_a_dead_node_are_lost(
    site: SlurmSite, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with site.open_bench(lost_after=1) as bench, watched(bench) as watcher:
        request = replace(bench.build_request("true"), allowed=("node3",))
        await watcher.engine.start([request])
        await watcher.until(request.key, Phase.ENDED)
        site.run("systemctl stop ssh; pkill sshd || :", "node3")
        monkeypatch.setattr(files, "CONNECT_TIMEOUT", 2)
        try:
            with pytest.raises(SshError):
                await watcher.engine.fetch("node3", request.key, (), tmp_path, tmp_path / "log", 100)
            async with watched(bench) as restarted:
                await asyncio.gather(watcher.until(request.key, Phase.LOST), restarted.until(request.key, Phase.LOST))
        finally:
            site.run("systemctl start ssh", "node3")
