"""Health is judged as `ansible_user` in every process, and jobs are placed by what their own login sees."""

import asyncio
import shlex
import signal

import pytest

from gridtui import Fleet
from gridtui.jobs import JobId, JobState, Spec
from gridtui.jobs import view as job_view
from gridtui.monitor import attestation
from gridtui.settings import load

from ..waiting import async_until, until
from . import test_alerts
from .test_alerts import SMARTCTL, shell, use_inventory

NODE = {"gridtui_job_user": "grid", "gridtui_slots": 4, "gridtui_checks": {"who": "id -un | tee -a /tmp/who; exit 1"}}

pytestmark = pytest.mark.timeout(300)
program = test_alerts.program


def test_watch_does_not_hide_a_disk_that_only_root_sees(lab, program):
    use_inventory(lab, program, node2=NODE)
    script = f"printf %s {shlex.quote(SMARTCTL)} > /usr/sbin/smartctl; chmod 755 /usr/sbin/smartctl; umask 077"
    shell(lab, "node2", f"""{script}; echo '{{"smart_status": {{"passed": false}}}}' > /run/disk.json""")()

    def check():
        """Return whether the monitor answered."""
        done = program.run("check", fresh=True, env={"PYTHONPROFILEIMPORTTIME": "1"})
        assert (done.status, "/dev/sda is failing" in done.stdout, "who: lab" in done.stdout) == (2, True, True), (
            done.stdout
        )
        return " click\n" not in done.stderr

    assert not check()
    monitor = program.start("watch")
    until(lambda: b"/dev/sda is failing" in monitor.so_far(), timeout=100)
    until(check, timeout=100)
    monitor.send(signal.SIGTERM)
    monitor.wait()
    assert not check()


@pytest.mark.parametrize("workers", [1, 2])
async def test_a_started_fleet_places_jobs_by_the_job_login(lab, program, monkeypatch, workers):
    monkeypatch.setattr(job_view, "IDLE_AFTER", 3.0)
    node = NODE | {"ansible_user": "root"}
    use_inventory(lab, program, node1=node, node2=node | {"gridtui_job_user": "missing"})
    shell(lab, "node1", "install -m 666 /dev/null /tmp/who")()
    settings = load(program.settings(f"monitor.workers = {workers}"))
    async with Fleet.open(program.env["GRIDTUI_INVENTORY"], settings) as fleet:
        await async_until(lambda: fleet.select("has=root & state=up") == ["node1", "node2"], timeout=100)
        dispatcher = asyncio.create_task(fleet.jobs.dispatch())
        await async_until(fleet.jobs.dispatcher_info)
        never = JobId(await fleet.jobs.submit(Spec("true", where="has=root")))
        (job,) = await fleet.jobs.wait([JobId(await fleet.jobs.submit(Spec("true", where="check.who=1 ! has=root")))])
        assert (job.state, fleet.jobs.show(never).job.state) == (JobState.SUCCEEDED, JobState.QUEUED)
        assert "cannot use gridtui_job_user: permission denied for missing@" in (await fleet.jobs.offers())[1].closed
        assert "cannot start jobs: permission denied for missing@" in str(fleet.log())
        assert fleet.status("node2").reach.up
        fleet.jobs.cancel([never])
        await async_until(lambda: fleet.live.job_monitor is None)
    await dispatcher
    assert set(lab.run("node1", ["cat", "/tmp/who"]).stdout.split()) == {"root"}


def test_jobs_do_not_try_the_admin_login(lab, program):
    use_inventory(lab, program, node1=NODE | {"ansible_user": "closed"})

    def was_tried():
        return "user closed" in lab.run("node1", ["journalctl", "-u", "ssh"]).stdout

    assert program.run("job", "submit", "--wait", "-w", "state=up", "--", "true").status == 0
    (project := program.folder / "project").mkdir()
    assert program.run("run", "--", "id", "-un", cwd=project).stdout == "grid\n"
    assert not was_tried()
    assert program.run("check").status == 2
    until(was_tried)


async def test_the_job_login_answers_attestation(lab, program, monkeypatch):
    async def name_login(name, connection, **_):
        login = (await connection.run("id -un", timeout=60)).stdout.decode().strip()
        return attestation.Attestation(name, attestation.AttestationStatus.FAILED, login)

    monkeypatch.setattr(attestation, "is_enrolled", lambda name: True)
    monkeypatch.setattr(attestation, "attest_node", name_login)
    use_inventory(lab, program, node1=NODE)
    async with Fleet.open(program.env["GRIDTUI_INVENTORY"]) as fleet:
        facts = await async_until(lambda: fleet.status("node1").facts, timeout=100)
    assert facts.extra["attestation"] == "failed: grid"
