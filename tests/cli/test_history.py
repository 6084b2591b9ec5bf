"""`gridtui history` and `gridtui events` as processes, over a recording made here."""

from __future__ import annotations

import asyncio
import csv
import io
import subprocess
import sys
from pathlib import Path

import pytest

from gridtui.cli.commands.history import StateChange, _merge_intervals
from gridtui.events import NodeRebooted

from ..monitor.recorder.recording import START, FakeSource
from ..monitor.recorder.recording import recorded as recording
from ..monitor.recorder.test_export import recording_of
from ..monitor.team.histories import record
from ..program import Program


@pytest.fixture
def recorded(tmp_path: Path) -> Path:
    recording_of(tmp_path / "a.db")
    return tmp_path / "a.db"


@pytest.mark.quick
def test_states_of_a_span(program: Program, recorded: Path) -> None:
    done = program.run("history", "--from", recorded, "--since", "4h")
    assert done.status == 0 and done.is_clean(), done
    lines = done.stdout.splitlines()
    assert lines[0].split() == ["NODE", "FROM", "FOR", "STATE", "REASON"]
    assert "web-acme" in lines[1] and " up" in lines[1] and "50 s" in lines[1]
    assert "behind gw-acme" in lines[2] and "/srv/hooli is 99 % full" in lines[2]
    document = program.run("history", "show", "--from", recorded, "--since", "4h", "--json").json
    web, _ = document["nodes"]
    assert document["schema"] == 1 and [change["state"] for change in web["states"]] == ["OK", "CRITICAL"]
    assert web["states"][1]["layer"] == "tcp" and web["states"][1]["muted"] == "silenced"


@pytest.mark.parametrize(
    ("states", "gaps", "reported"),
    [
        ([], [], []),
        ([(0, "up", "", ())], [], [(0, 100, "up", "")]),
        ([(0, "up", "", ()), (10, "up", "", ()), (20, "warning", "load 5", ("load",)),
          (30, "warning", "load 6", ("load",))], [],
         [(0, 20, "up", ""), (20, 100, "warning", "load 5")]),
        ([(0, "up", "", ())], [(40, 60)], [(0, 40, "up", ""), (40, 60, "not recorded", ""), (60, 100, "up", "")]),
        ([(0, "up", "", ()), (60, "down: tcp", "no", ("reach",))], [(40, 60)],
         [(0, 40, "up", ""), (40, 60, "not recorded", ""), (60, 100, "down: tcp", "no")]),
        ([(50, "up", "", ())], [(0, 50)], [(0, 50, "not recorded", ""), (50, 100, "up", "")]),
        ([(0, "up", "", ())], [(40, 100)], [(0, 40, "up", ""), (40, 100, "not recorded", "")]),
    ],
)  # fmt: skip
def test_states_follow_one_another(
    states: list[tuple[float, str, str, tuple[str, ...]]],
    gaps: list[tuple[float, float]],
    reported: list[tuple[object, ...]],
) -> None:
    changes = [StateChange(*state) for state in states]
    assert list(_merge_intervals(changes, gaps, 100)) == reported


@pytest.mark.parametrize(
    ("booted", "boots", "text", "is_unseen"),
    [(700, None, "clean shutdown", True), (950, None, "clean shutdown", False), (700, 2, "booted 2 times", False)],
)
def test_a_reboot_in_a_gap_may_hide_earlier_ones(program, tmp_path, booted, boots, text, is_unseen):
    reboot = NodeRebooted(START + 960, "web1", True, booted=START + booted, boots=boots)
    record(tmp_path / "a.db", START, START + 600, ["web1"], cpu=10)
    record(tmp_path / "a.db", START + 900, START + 1200, ["web1"], cpu=10, events=[reboot])
    done = program.run("events", "--from", tmp_path / "a.db")
    assert text in done.stdout
    assert ("web1 booted while nobody watched" in done.stderr) is is_unseen


def test_plots(program, recorded):
    def run(*words):
        return program.run("history", "--plot", "--from", recorded, "--since", "4h", *words)

    done = run("-w", "web-acme", "-m", "cpu,disk:/none")
    assert done.status == 0 and done.is_clean(), done
    assert (
        "× down  · nobody watched" in done.stdout
        and " CPU  web-acme 42% ─" in done.stdout
        and "no values" in done.stdout
    )
    assert "A web-acme 42%  B gw-acme 42%" in run().stdout
    assert run("--json").status == run("-m", "cpu:0").status == 2


def test_values_of_a_span(program: Program, recorded: Path) -> None:
    done = program.run(
        "history",
        "-m",
        "cpu,net.rx,rtt",
        "-w",
        "@hooli & web-acme",
        "--from",
        recorded,
        "--since",
        "3h",
        "--format",
        "csv",
    )
    assert done.status == 0, done
    head, *rows = csv.reader(io.StringIO(done.stdout))
    assert head == ["time", "node", "cpu", "net.rx", "rtt"]
    assert len(rows) == 36 and rows[0][:3] == [f"{START:.0f}", "web-acme", "42"]
    table = program.run("history", "-m", "cpu", "--from", recorded, "--step", "1h", "--since", "3h").stdout.splitlines()
    assert table[0].split() == ["TIME", "NODE", "CPU"] and len(table) == 7 and table[1].endswith("42.0%")
    document = program.run("history", "-m", "cpu", "--from", recorded, "--since", "3h", "--json").json
    assert document["nodes"][0]["series"]["cpu"]["values"] == [42.0] * 36


@pytest.mark.quick
async def test_a_lost_ping_differs_from_a_missing_value(program: Program, tmp_path: Path) -> None:
    field = FakeSource()
    field.lost = lambda name, now: now > START + 30
    await recording(tmp_path / "a.db", field, 6, "web01")
    args = ("history", "-m", "rtt,loss", "--from", tmp_path / "a.db", "--since", "2min", "--step", "10s")
    _, *lines = await asyncio.to_thread(lambda: program.run(*args).stdout.splitlines())
    reported = [" ".join(line.split()[3:]) for line in lines]
    assert reported[:2] == ["0.992 ms 0.0%"] * 2 and set(reported[2:]) == {"lost 100.0%"}
    # JSON keeps its released form: null, with `loss` to distinguish the cases.
    series = (await asyncio.to_thread(lambda: program.run(*args, "--json").json))["nodes"][0]["series"]
    both = list(zip(series["rtt"]["values"], series["loss"]["values"], strict=True))
    assert set(both) == {(None, None), (0.000992, 0.0), (None, 100.0)}


def test_live_values_select_as_of_the_end(program: Program, recorded: Path) -> None:
    assert "gw-acme" in program.run("history", "-w", "cpu>40 & @hooli", "--from", recorded, "--since", "4h").stdout
    assert program.run("history", "-w", "cpu>43", "--from", recorded, "--since", "4h").status == 3


@pytest.mark.quick
def test_events_are_listed(program: Program, recorded: Path) -> None:
    done = program.run("events", "--from", recorded)
    assert done.status == 0 and done.is_clean(), done
    assert [line.split()[2] for line in done.stdout.splitlines()] == ["web-acme", "gridtui", "web-acme"]
    alarms = program.run("events", "--from", recorded, "--alarms", "--json").json
    assert [(event["kind"], event["node"]) for event in alarms["events"]] == [("noted", None)]
    assert len(program.run("events", "--from", recorded, "-w", "web-acme", "--json").json["events"]) == 2
    muted = program.run("events", "--from", recorded, "--alarms", "-w", "web-acme").stderr
    assert "web-acme had problems that were muted" in muted and "no alarms recorded" in muted
    earlier = program.run("events", "--from", recorded, "--since", "30d", "--until", "29d")
    assert "no events recorded in this period; the recording begins at" in earlier.stderr


@pytest.mark.quick
def test_events_names_a_problem_that_is_older_than_the_period(program, recorded):
    done = program.run("events", "--from", recorded, "--since", "10min")
    assert done.stdout == "" and "web-acme already had a problem before this period" in done.stderr
    assert program.run("events", "--from", recorded, "--since", "10min", "--json").json["already_unhealthy"] == [
        "web-acme"
    ]
    assert "already" not in program.run("events", "--from", recorded).stderr


@pytest.mark.parametrize("args", [["history"], ["history", "-m", "cpu"], ["events"], ["history", "-w", "*"]])
def test_that_nothing_was_recorded_yet_is_an_answer(program: Program, args: list[str]) -> None:
    done = program.run(*args)
    assert (done.status, done.stdout) == (0, "")
    assert "no recording for this inventory yet" in done.stderr
    document = program.run(*args, "--json").json
    assert document["until"] > document["since"] and document.get("events", []) == []


@pytest.mark.quick
def test_an_export_opens_elsewhere(program: Program, recorded: Path, tmp_path: Path) -> None:
    given = tmp_path / "incident"
    done = program.run("history", "export", given, "--from", recorded, "--since", "4h")
    assert done.status == 0 and "redacted" in done.stderr and not done.stdout
    assert program.run("history", "export", given, "--from", recorded).status == 1
    about = program.run("history", "about", "--from", given, "--json").json
    assert about["nodes"] == 2 and about["exported"] == "redacted" and about["bytes"] == given.stat().st_size
    assert "acme" not in program.run("events", "--from", given).stdout


@pytest.mark.parametrize(
    ("args", "status", "reported"),
    [
        (["events", "--follow"], 1, "no recording for this inventory yet"),
        (["history", "about"], 1, "no recording for this inventory yet"),
        (["history", "-m", "nonsense"], 2, "is not recorded; choose from rtt"),
        (["history", "--from", "/dev/null"], 1, "cannot open /dev/null"),
        (["history", "--from", "FILE", "--since", "soon"], 2, "invalid time"),
        (["history", "--from", "FILE", "--since", "1h", "--until", "2h"], 2, "is not before"),
        (["history", "--from", "FILE", "--step", "0s"], 2, "invalid duration"),
        (["history", "--from", "FILE", "-m", "cpu", "--since", "400d", "--step", "1s"], 2, "values; use a larger"),
        (["events", "--from", "FILE", "--follow"], 2, "cannot combine --follow and --from"),
        (["history", "--from", "FILE", "-w", "nobody"], 2, "nobody"),
    ],
)
def test_wrong_usage(program: Program, recorded: Path, args: list[str], status: int, reported: str) -> None:
    done = program.run(*(str(recorded) if word == "FILE" else word for word in args))
    assert (done.status, done.stdout) == (status, ""), done
    assert reported in done.stderr, done


def test_a_started_fleet_leaves_a_recording(program: Program, tmp_path: Path) -> None:
    script = """
import asyncio
from gridtui.fleet import Fleet
async def main():
    async with Fleet.open() as fleet:
        while not fleet.history("localhost", "mem"):
            await asyncio.sleep(0.02)
asyncio.run(main())
"""
    subprocess.run([sys.executable, "-c", script], check=True, env=program.env, cwd=tmp_path, timeout=60)
    done = program.run("history", "-m", "mem,cpu", "--json")
    (node,) = done.json["nodes"]
    assert node["name"] == "localhost"
    assert any(value for value in node["series"]["mem"]["values"])
    about = program.run("history", "about", "--json").json
    assert Path(about["file"]).stat().st_mode & 0o777 == 0o600
    assert program.run("history").stdout.count("localhost") >= 1
