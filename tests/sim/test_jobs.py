"""Simulated jobs: predicted outcomes, and the runner protocol against the real controller."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gridtui import sim
from gridtui.fleet import Fleet
from gridtui.jobs.model import (
    After,
    AttemptKey,
    AttemptReport,
    Cause,
    JobId,
    JobState,
    Phase,
    SandboxLevel,
    Spec,
    StartRequest,
)
from gridtui.jobs.runner import RunnerClient
from gridtui.jobs.runner.installer import build_install_command, build_serve_command
from gridtui.sim import jobs
from gridtui.sim.commands import create_handler
from gridtui.sim.machine import Machine
from gridtui.sim.population import generate_population
from gridtui.sim.spool import SimAttempt, SimOutcome, Spool, predict_outcome

NOW = 1_800_000_000.0
KEY = "0123abcd.1.-.1"
NONCE = "0123456789abcdef" * 2


@pytest.mark.parametrize(
    ("text", "seconds", "status", "output"),
    [
        ("true\n", 0.0, 0, b""),
        ("sleep 3\n", 3.0, 0, b""),
        ("sleep 1.5 && sleep 2; exit 4\n", 3.5, 4, b""),
        ("false\n", 0.0, 1, b""),
        ("echo 'a  b' c; sleep 1\n", 1.0, 0, b"a  b c\n"),
        ("export 'A=b'\necho $GRIDTUI_INDEX ${GRIDTUI_ITEM} $OTHER\n", 0.0, 0, b"7 wood $OTHER\n"),
        ("sleep $GRIDTUI_INDEX\n", 7.0, 0, b""),
        ("sleep 999999\n", 86400.0, 0, b""),
    ],
)
def test_predicted_outcomes(text: str, seconds: float, status: int, output: bytes) -> None:
    assert predict_outcome(KEY, text, {"GRIDTUI_INDEX": "7", "GRIDTUI_ITEM": "wood"}) == SimOutcome(
        seconds, status, output
    )


def test_other_programs_have_a_repeatable_duration() -> None:
    some = [predict_outcome(f"0123abcd.1.{index}.1", "blender -b scene\n", {}) for index in range(50)]
    assert all(2 <= one.seconds <= 20 and one.output.startswith(b"simulated: blender") for one in some)
    assert len({one.seconds for one in some}) == 50
    assert some[3] == predict_outcome("0123abcd.1.3.1", "blender -b scene\n", {})


def test_a_spool_ends_freezes_and_loses() -> None:
    spool = Spool()
    reported = []
    spool.listeners.add(lambda one: reported.append((one.key[-1], one.state, one.cause)))
    for key, seconds, wall in (("a", 10, None), ("b", 10, 4), ("c", 99, None), ("d", 99, None)):
        spool.start(SimAttempt(key, SimOutcome(seconds, 0, b""), 2.0, "plain", NOW, wall))
    assert spool.settle(NOW + 3) == 8.0 and spool.next() == NOW + 4
    spool.freeze("a", True, NOW + 3)
    assert spool.settle(NOW + 50) == 4.0
    spool.freeze("a", False, NOW + 50)
    assert spool.settle(NOW + 56) == 6.0, "it had 7 s left"
    spool.cancel("c", NOW + 56)
    assert spool.settle(NOW + 57) == 2.0
    spool.reboot()
    assert spool.settle(NOW + 999) == 0.0 and spool.attempts["d"].state == "lost"
    assert reported == [
        ("a", "frozen", ""),
        ("b", "ended", "wall"),
        ("a", "running", ""),
        ("c", "ended", "cancelled"),
        ("a", "ended", "exit"),
    ]
    spool.forget("a")
    assert "a" not in spool.attempts


def channel(machine: Machine | None = None) -> jobs.SimRunner:
    runner = jobs.SimRunner(machine or Machine(generate_population(1)[0], 0, NOW), lambda: NOW)
    runner.feed(f"1 hello {NONCE}\n".encode())
    return runner


@settings(max_examples=60, deadline=None)
@given(st.lists(st.binary(max_size=60)), st.sampled_from([b"\n", b" ", b"\n2 start ", b"\n0 text a 3\n", b"\n3 read "]))
def test_whatever_comes_in_nothing_breaks(pieces: list[bytes], joint: bytes) -> None:
    runner = channel()
    runner.feed(joint.join(pieces))
    runner.feed(f"\n9 start {KEY} 0 0 0 0 - 10 1 0 plain -\n9 poll {KEY}\n".encode())
    runner.end_input()
    assert runner.status is not None and runner.wake_at is None


def test_a_start_that_is_repeated_starts_nothing() -> None:
    machine = Machine(generate_population(1)[0], 0, NOW)
    first = channel(machine)
    second = channel(machine)
    first.feed(b"0 text aa 1\n=sleep 5\n")
    replies = first.feed(f"x export 'GRIDTUI_CPUS=2'\n2 start {KEY} 0 aa 0 0 - 10 1 0 plain -\n".encode())
    assert replies.decode() == f"@{NONCE} 2 {KEY} running took=0 level=plain\n@{NONCE} 2 .\n"
    assert machine.spool.attempts[KEY].cpus == 2.0 and first.wake_at == NOW + 5
    before = machine.spool.attempts[KEY]
    assert b"running" in second.feed(f"2 start {KEY} 0 0 0 0 - 10 1 0 plain -\n".encode())
    assert machine.spool.attempts[KEY] is before
    refused = second.feed(b"3 start 0123abcd.2.-.1 0 0 0 bb - 10 1 0 plain -\n")
    assert b"cause=refused" in refused and b"why=simulated nodes do not support inputs" in refused


def test_jobs_make_a_machine_busy_and_counters_never_run_backwards() -> None:
    machine = Machine(generate_population(3, calm=True)[2], 0, NOW)
    machine.spool.start(SimAttempt(KEY, SimOutcome(120, 0, b""), 16.0, "plain", NOW))
    idle = Machine(generate_population(3, calm=True)[2], 0, NOW)
    busy = []
    last = 0.0
    for second in range(1, 240, 3):
        machine.advance(NOW + second)
        idle.advance(NOW + second)
        busy.append(machine.load1 - idle.load1)
        assert machine.cpu_seconds >= last and machine.cpu <= 1
        last = machine.cpu_seconds
    assert max(busy) > 10 and busy[-1] < 4


def test_the_channels_command_is_known_and_others_are_not() -> None:
    machine = Machine(generate_population(1)[0], 0, NOW)
    assert isinstance(create_handler(build_serve_command("0123abcd"), machine), jobs.SimRunner)
    assert isinstance(create_handler(build_serve_command(""), machine), jobs.SimRunner)
    assert not isinstance(create_handler(build_install_command(), machine), jobs.SimRunner)
    assert not isinstance(create_handler("runner-0123456789abcdef serve - /bin/sh", machine), jobs.SimRunner)


def order(index: int, command: str) -> StartRequest:
    return StartRequest(AttemptKey("0123abcd", JobId(1, index), 1), Spec(command), "", "web01", SandboxLevel.PLAIN)


async def test_the_real_runner_talks_with_it(tmp_path: Path) -> None:
    async with sim.serve(1, tmp_path / "sim", calm=True) as simulation:
        fleet = Fleet.open([simulation.folder.inventory])
        async with fleet.hold_connections() as pool, asyncio.timeout(30):
            runner = await RunnerClient.open(await pool.connect(fleet.nodes["web01"]), "web01", queue="0123abcd")
            assert runner.greeting.boot and "plain" in runner.greeting.levels
            reported: dict[JobId, AttemptReport] = {}
            for index, command in enumerate(("true", "echo it is $GRIDTUI_INDEX; sleep 0.2; exit 3", "sleep 600")):
                assert (await runner.start(order(index, command), "")).phase is Phase.RUNNING
            async for report in runner.reports():
                reported[report.key.id] = report
                if len(reported) == 2:
                    await runner.terminate([order(2, "x").key], 1)
                if len(reported) == 3:
                    break
            assert reported[JobId(1, 0)].exit == 0
            assert (reported[JobId(1, 1)].exit, reported[JobId(1, 1)].tail) == (3, b"it is 1\n")
            assert reported[JobId(1, 2)].cause is Cause.CANCELLED
            await runner.remove([order(0, "x").key])
            assert {report.key.id.index: report.phase for report in await runner.poll()} == {
                1: Phase.ENDED,
                2: Phase.ENDED,
            }
            await runner.close()


@pytest.mark.slow
async def test_a_dispatcher_runs_an_array_over_simulated_nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    async with (
        sim.start_process(4, tmp_path / "sim", calm=True) as running,
        Fleet.open([running.inventory]) as fleet,
        asyncio.timeout(60),
    ):
        # nothing is placed on a node before it has answered: the first to do so could have run it all by then
        each = [After(JobId(await fleet.submit(Spec("true", where=name)))) for name in fleet.nodes]
        number = await fleet.submit(Spec("echo $GRIDTUI_INDEX"), array=range(1, 41), after=each)
        done = await fleet.jobs.wait((JobId(number),))
        assert len(done) == 40 and {job.state for job in done} == {JobState.SUCCEEDED}
        assert len({job.node for job in done}) > 1
