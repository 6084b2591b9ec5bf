"""The playbook and the engine `htcondor` on one pool, with root as the login. The last tests take the pool apart."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import subprocess
import sys
import time
from contextlib import contextmanager
from dataclasses import replace

import pytest

from gridtui import Fleet
from gridtui.errors import UsageError
from gridtui.jobs.engines.htcondor import HtcondorEngine
from gridtui.jobs.model import Cause, Hours, Idle, Input, Needs, Phase, Sandbox
from gridtui.settings import JobSettings, Settings
from tests.jobs.engines.contract import LONG, QUEUE, Bench, ClusterContract, watched
from tests.waiting import async_until, until

from . import image

LOGIN = "root"  # drains need the pool's administrator
DEBIAN = (13,)
# The largest dependencies are preinstalled.
DEPENDENCIES = ("libdate-manip-perl", "libpython3.13", "libscitokens0t64", "python3-cryptography", "python3-requests")
IMAGES = {13: image.Recipe("htcondor", image.NODE_13, DEPENDENCIES, setup="", cached=("condor",))}
NAMES = ("node1", "node2", "node3")
SCRATCH = "/srv/scratch"
SLOTS = 4
PATIENCE = 180
_numbers = itertools.count(1)

pytestmark = pytest.mark.timeout(180)


class CondorPool:
    def __init__(self, lab, folder):
        self.lab = lab
        self.folder = folder
        (folder / "config.toml").write_text('[jobs]\nengine = "htcondor"\nlost_after = 4\n')
        faster = ("POLLING_INTERVAL", "STARTER_INITIAL_UPDATE_INTERVAL", "STARTER_UPDATE_INTERVAL")
        settings = dict.fromkeys((*faster, "NEGOTIATOR_INTERVAL", "UPDATE_INTERVAL"), 2)
        groups = {
            "lab": {"vars": {"gridtui_slots": SLOTS, "htcondor_settings": settings}},
            "two": {"hosts": {"node2": None, "node1": None}},
        }
        (folder / "more.yaml").write_text(json.dumps(groups))
        self.argv = [sys.executable, "-m", "gridtui", "-i", lab.inventory, "-i", folder / "more.yaml"]
        self.env = os.environ | {"XDG_STATE_HOME": str(folder / "state"), "GRIDTUI_CONFIG": str(folder / "config.toml")}

    def gridtui(self, *words, succeeds=True):
        done = subprocess.run([*self.argv, *words], env=self.env, input="", capture_output=True, text=True, timeout=900)
        assert (done.returncode == 0) == succeeds, done.stdout + done.stderr
        return done.stdout + done.stderr

    def play(self, *words, succeeds=True):
        return self.gridtui("playbook", "run", "htcondor", *words, succeeds=succeeds)

    def run(self, script, *names):
        return "".join(self.lab.run(name, ["sh", "-c", script], check=False).stdout for name in names or NAMES)

    def until(self, script, *names):
        until(lambda: self.run(script, *names), timeout=PATIENCE)

    @contextmanager
    def dispatcher(self):
        with subprocess.Popen([*self.argv, "job", "dispatch"], env=self.env, stdin=subprocess.DEVNULL) as process:
            try:
                yield
            finally:
                process.kill()


async def wait_for_reason(engine, request, text):
    async def find():
        return (report := await engine.poll(request.key)) and text in report.why and report

    return await async_until(find, text, PATIENCE)


@pytest.fixture(scope="module")
def pool(lab, tmp_path_factory):
    pool = CondorPool(lab, tmp_path_factory.mktemp("htcondor"))
    pool.play("--check", "-w", "node1")
    assert not pool.run(f"ls -d /etc/condor; mkdir -m 777 {SCRATCH}")
    (pool.folder / "output").write_text(pool.play("--diff", "-v"))
    return pool


@pytest.fixture
async def bench(pool, monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))

    def away(gone):
        pool.run("condor_off -fast -daemon schedd" if gone else "condor_on -daemon schedd", "node1")
        pool.until("pgrep condor_schedd >/dev/null || echo gone" if gone else "condor_q", "node1")

    fleet = Fleet.open([pool.lab.inventory], Settings(jobs=JobSettings(grace=2)))
    yield Bench(
        lambda: HtcondorEngine(fleet, QUEUE), "", away, _numbers, pool.run, SCRATCH, tails=False, patience=PATIENCE
    )
    await fleet.close()
    pool.run("condor_rm -all", "node1")


def test_no_secret_is_stored_or_shown_and_the_kernel_is_not_tuned(pool):
    secrets = pool.run("grep -hv '^#' /etc/condor/tokens.d/gridtui /etc/condor/passwords.d/gridtui").split()
    assert len(set(secrets)) == 4, "three tokens, and the key on the head"
    stored = "".join(path.read_text("latin-1") for path in pool.folder.rglob("*") if path.is_file())
    logged = pool.run("journalctl --all; cat /var/log/condor/*")
    assert "Store the token" in stored and not [secret for secret in secrets if secret in stored + logged]
    assert not pool.run("ls /var/log/condor/KernelTuning.log")
    assert not pool.lab.run("node2", ["condor_status"], user="grid", check=False).stdout, "reading needs a token"


class TestHtcondor(ClusterContract):
    async def test_waiting_jobs_and_exceeded_limits_have_reasons(self, bench, engine):
        now = time.localtime().tm_hour
        requests = {
            "too few CPUs on 3 nodes": bench.build_request("true", needs=Needs(cpus=SLOTS + 1)),
            "too little memory": bench.build_request("true", needs=Needs(memory=1 << 48)),
            "too little disk": bench.build_request("true", needs=Needs(disk=1 << 52)),
            "too few GPUs": bench.build_request("true", needs=Needs(gpus=1, gpu_memory=1 << 30)),
            "no Docker": bench.build_request("true", sandbox=Sandbox(image="localhost/none")),
            "no container": bench.build_request("true", sandbox=Sandbox(image="localhost/none", network=True)),
            "requirements not met": bench.build_request("true", engine_options={"requirements": 'OpSysName == "none"'}),
            "no selected node": replace(bench.build_request("true"), allowed=("node9",)),
            "allowed hours": bench.build_request(
                "true", idle=Idle(0, 1, Hours((now + 2) % 24 * 60, (now + 3) % 24 * 60))
            ),
        }
        greedy = "python3 -c 'import time; a = b\"x\" * 160_000_000; time.sleep(600)'"
        limited = bench.build_request(greedy, needs=Needs(memory=100 << 20))
        await engine.engine.start([limited, *requests.values()])
        for reason, request in requests.items():
            assert (await wait_for_reason(engine, request, reason)).phase is Phase.WAITING
        assert (await engine.until(limited.key, Phase.ENDED)).cause is Cause.MEMORY

    async def test_condor_submit_checks_the_options(self, bench, engine):
        await engine.engine.validate(bench.build_request("true", engine_options={"+Project": '"a"', "rank": "Memory"}))
        for name, value in (("request_cpus", "1 +"), ("rnak", "1"), ("requirements", "true) || (true")):
            with pytest.raises(UsageError, match=r"Parse error|unused"):
                await engine.engine.validate(bench.build_request("true", engine_options={name: value}))

    async def test_unchanged_inputs_return_only_as_outputs(self, bench, engine, tmp_path):
        (tmp_path / "in").write_text("x")
        inputs = tuple(Input(str(tmp_path / "in"), name) for name in "abc")
        request = bench.build_request("echo >>b; chmod 0 b", inputs=inputs, outputs=("a",))
        await engine.engine.start([request])
        await engine.until(request.key, Phase.ENDED)
        assert sorted(await engine.engine.fetch("", request.key, ["*"], tmp_path / "out", tmp_path / "log", 9)) == [
            "a",
            "b",
        ]

    async def test_another_login_takes_over_only_without_attempts(self, pool, bench, engine, tmp_path):
        await engine.engine.poll("", [])
        (tmp_path / "grid.yaml").write_text("lab: {vars: {gridtui_job_user: grid}}")
        fleet = Fleet.open([pool.lab.inventory, tmp_path / "grid.yaml"])
        request = bench.build_request("id -un")
        async with watched(replace(bench, make=lambda: HtcondorEngine(fleet, QUEUE))) as other:
            assert not await other.poll(request.key) and not await other.engine.start([request])
            assert "belong to gridtui-condor@node1" in other.engine.last_error("")
            await other.engine.poll("", [])
            await other.engine.start([request])
            assert await other.log(await other.until(request.key, Phase.ENDED)) == b"grid\n"
        await fleet.close()

    async def test_a_stalled_submission_is_not_repeated(self, pool, bench, engine):
        request = bench.build_request(f"echo ran >>{SCRATCH}/stalled")
        gate = (
            f"[ $1 != -terse ] || until [ -e {SCRATCH}/resume ]; do echo >{SCRATCH}/waits; sleep 0.1; done; "
            'exec /usr/bin/condor_submit "$@"'
        )
        pool.run(f"cd /usr/local/bin && echo '#!/bin/sh\n{gate}' >condor_submit && chmod 755 condor_submit", "node1")
        async with watched(bench) as first:
            abandoned = asyncio.create_task(first.engine.start([request]))
            await asyncio.to_thread(pool.until, f"cat {SCRATCH}/waits", "node1")
            abandoned.cancel()
            await asyncio.wait([abandoned])
        again = asyncio.create_task(engine.engine.start([request]))
        await asyncio.to_thread(pool.until, "pgrep -x flock", "node1")
        pool.run(f"rm /usr/local/bin/condor_submit; touch {SCRATCH}/resume", "node1")
        await again
        await engine.until(request.key, Phase.ENDED)
        assert pool.run(f"cat {SCRATCH}/stalled") == "ran\n"

    async def test_jobs_yield_to_the_owner_by_their_own_policy(self, pool, bench, engine):
        policies = Idle(12, 1, evict=3600), Idle(12, 1, evict=0, grace=1), Idle(12, 1, freeze=3600), None
        requests = frozen, evicted, tolerated, normal = [
            replace(bench.build_request(LONG, idle=idle), allowed=("node3",)) for idle in policies
        ]
        await engine.engine.start(requests)
        for request in requests:
            await engine.read(request.key, 6)
        pool.run("systemd-run --unit typing sh -c 'while touch /dev/tty63; do sleep 1; done'", "node3")
        try:
            await engine.until(frozen.key, Phase.FROZEN)
            await wait_for_reason(engine, evicted, "Idle after eviction on node3: a user is active")
            assert [(await engine.poll(request.key)).phase for request in (tolerated, normal)] == [Phase.RUNNING] * 2
            await engine.engine.drain("node3", True, "gridtui")
        finally:
            pool.run("systemctl stop typing", "node3")
        try:
            engine.reported.clear()
            await engine.until(frozen.key, Phase.RUNNING)
            pool.run("mkdir -p /root/.config/gridtui; touch /root/.config/gridtui/no-idle-jobs", "node3")
            await wait_for_reason(engine, tolerated, "Idle after eviction")
            assert (await engine.poll(normal.key)).phase is Phase.RUNNING, "although the node is drained"
        finally:
            pool.run("rm /root/.config/gridtui/no-idle-jobs", "node3")
            await engine.engine.drain("node3", False, "")


@pytest.mark.invariant
def test_200_jobs_run_once_despite_a_killed_dispatcher_and_a_restarted_head(pool):
    pool.gridtui("job", "drain", "node1")
    command = f"cd {SCRATCH}; echo $GRIDTUI_INDEX >>ran; until [ -e go ]; do sleep 0.5; done; echo done $GRIDTUI_INDEX"
    pool.gridtui("job", "submit", "--array", "1-200", "--log", f"{pool.folder}/logs/{{index}}", "--", command)
    with pool.dispatcher():
        pool.until("condor_q -allusers -constraint 'JobStatus == 1' -af ProcId", "node1")
    with pool.dispatcher():
        until(lambda: len(pool.run(f"cat {SCRATCH}/ran").split()) == 2 * SLOTS, timeout=PATIENCE)
        assert "jobs are running" in pool.play("--undo", "-w", "node2", succeeds=False)
        pool.run("systemctl stop condor", "node1")
        pool.run(f"touch {SCRATCH}/go")
        time.sleep(6)
        pool.run("systemctl start condor", "node1")
    assert "200 succeeded" in pool.gridtui("job", "wait")
    assert sorted(map(int, pool.run(f"cat {SCRATCH}/ran").split())) == list(range(1, 201))
    assert not pool.run(f"cat {SCRATCH}/ran", "node1")
    assert all((pool.folder / "logs" / str(index)).read_text() == f"done {index}\n" for index in range(1, 201))


def test_a_node_leaves_and_joins_and_the_head_stays(pool):
    before = pool.run("pgrep condor_master", "node1", "node2")
    pool.play("-e", "htcondor_group=two", "-e", "gridtui_remove_packages=false")
    assert not pool.run("pgrep condor_; ls /etc/condor/tokens.d", "node3")
    assert "node3" not in pool.run("condor_config_val ALLOW_ADVERTISE_STARTD", "node1")
    pool.play("-w", "node3")
    assert pool.run("condor_status -schedd -af Name") == "node1\n" * 3
    assert pool.run("pgrep condor_master", "node1", "node2") == before
    assert "3 ok" in pool.play()


def test_undo(pool):
    pool.play("--undo")
    assert not pool.run("pgrep condor_; id gridtui-condor; find /etc/condor /etc/systemd -name '*gridtui*'")
    assert not pool.run("command -v condor_master; ls -d /etc/condor", "node1", "node2")
