"""`gridtui check` on the lab's nodes, as cron and monitoring systems run it."""

from __future__ import annotations

import contextlib
import json
import signal
import stat
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.waiting import until

from ..cli import nagios
from ..program import Done, Program, Running
from ..thresholds import disable_rules
from .lab import Lab

NAMES = ["node1", "node2", "node3"]
OK, WARNING, CRITICAL, UNKNOWN = range(4)

pytestmark = pytest.mark.timeout(120)


@pytest.fixture
def program(lab: Lab, tmp_path: Path) -> Iterator[Program]:
    """Checks that are not about load must not depend on how busy this machine is."""
    with Program(tmp_path) as program:
        program.settings(disable_rules())
        yield program


Check = Callable[..., Done]


@pytest.fixture
def check(lab: Lab, program: Program) -> Check:
    """Runs one check of the lab."""

    def run(*args: str | Path) -> Done:
        return program.run("-i", lab.inventory, "check", *args)

    return run


def settled(check: Check, status: int, *args: str | Path) -> Done:
    """The run that gives `status`: the first or, since verdicts have hysteresis, the second in a row."""
    done = check(*args)
    if done.status != status:
        done = check(*args)
    assert done.status == status, done
    assert done.is_clean()
    return done


def connected(lab: Lab, running: Running, name: str) -> bool:
    """Whether this run has a TCP connection to sshd of the node (`/proc/net/tcp`, proc(5))."""
    octets = [int(part) for part in lab.node(name).address.split(".")]
    remote = "".join(f"{octet:02X}" for octet in reversed(octets)) + ":0016"
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    inodes = {f"socket:[{row[9]}]" for row in rows if row[2] == remote and row[3] == "01"}
    with contextlib.suppress(FileNotFoundError):  # one is closed while we look
        return any(str(link.readlink()) in inodes for link in Path(f"/proc/{running.pid}/fd").iterdir())
    return False


def break_node(lab: Lab, how: str, name: str) -> None:
    match how:
        case "stopped":
            lab.stop(name)
        case "paused":
            lab.pause(name)
        case "without sshd":
            lab.run(name, ["systemctl", "stop", "ssh"])


def restore_node(lab: Lab, how: str, name: str) -> None:
    match how:
        case "stopped":
            lab.start(name)
        case "paused":
            lab.unpause(name)
        case "without sshd":
            lab.run(name, ["systemctl", "start", "ssh"])


@pytest.mark.parametrize(("how", "layer"), [("stopped", "icmp"), ("without sshd", "tcp"), ("paused", "banner")])
def test_failure_and_recovery(lab: Lab, check: Check, how: str, layer: str) -> None:
    healthy = check("--json")
    assert healthy.status == OK, healthy
    assert [node["name"] for node in healthy.json["nodes"]] == NAMES
    break_node(lab, how, "node2")
    try:
        broken = settled(check, CRITICAL, "--json")
    finally:
        restore_node(lab, how, "node2")
    document = broken.json
    assert document["state"] == "CRITICAL"
    nodes = {node["name"]: node for node in document["nodes"]}
    assert (nodes["node2"]["state"], nodes["node2"]["layer"]) == ("CRITICAL", layer)
    assert nodes["node2"]["reasons"][0]["rule"] == "reach"
    assert healthy.json["time"] <= nodes["node2"]["since"] <= document["time"] + document["seconds"]
    for name in ("node1", "node3"):
        assert (nodes[name]["state"], nodes[name]["layer"], nodes[name]["up"]) == ("OK", None, True)
    again = settled(check, OK, "--json").json
    assert {node["state"] for node in again["nodes"]} == {"OK"}


def test_the_text_names_node_layer_and_reason(lab: Lab, check: Check) -> None:
    lab.stop("node3")
    done = settled(check, CRITICAL)
    first, second = done.stdout.splitlines()
    assert first.startswith("CRITICAL: 1 of 3 nodes down")
    assert second == "CRITICAL  node3  down: no reply to ping or SSH"


def test_the_plugin_format_follows_the_grammar(lab: Lab, check: Check) -> None:
    healthy = nagios.parse(check("--format", "nagios").stdout)
    assert healthy.state == "OK"
    assert healthy.data["up"][0] == 3
    for name in NAMES:
        assert healthy.data[f"{name}::rtt"][1] == "s"
        assert 0 < healthy.data[f"{name}::rtt"][0] < 5
        assert healthy.data[f"{name}::mem"][1] == "%"
    lab.pause("node1")
    broken = nagios.parse(settled(check, CRITICAL, "--format", "nagios").stdout)
    assert broken.state == "CRITICAL"
    assert "node1 (banner)" in broken.text
    assert broken.data["down"][0] == 1
    assert any(line.startswith("CRITICAL node1: ") for line in broken.details)


def test_the_file_for_prometheus(lab: Lab, check: Check, tmp_path: Path) -> None:
    folder = tmp_path / "textfile"
    folder.mkdir()
    file = folder / "gridtui.prom"
    done = check("--format", "prometheus", "--output", file)
    assert (done.status, done.out) == (OK, b""), done
    for _ in range(2):
        assert [path.name for path in folder.iterdir()] == ["gridtui.prom"]
        assert stat.S_IMODE(file.stat().st_mode) == 0o644
        families = {family.name: family for family in text_string_to_metric_families(file.read_text())}
        up = {sample.labels["node"]: sample.value for sample in families["gridtui_up"].samples}
        assert up == dict.fromkeys(NAMES, 1.0)
        assert all(sample.timestamp is None for family in families.values() for sample in family.samples)
        (when,) = families["gridtui_check_time_seconds"].samples
        assert abs(when.value - time.time()) < 120
        assert check("--format", "prometheus", "--output", file).status == OK


def test_a_file_that_cannot_be_written_is_unknown_and_one_line(check: Check, tmp_path: Path) -> None:
    done = check("--output", tmp_path / "nowhere" / "file")
    assert done.status == UNKNOWN
    assert len(done.stdout.splitlines()) == 1, done
    assert "nowhere" in done.stdout
    assert "Traceback" not in done.stderr


def test_quiet_prints_nothing_when_ok(lab: Lab, check: Check) -> None:
    done = check("--quiet")
    assert (done.status, done.out, done.err) == (OK, b"", b"")
    lab.stop("node1")
    assert "node1" in settled(check, CRITICAL, "--quiet").stdout


def test_changed_reports_each_change_once(lab: Lab, check: Check) -> None:
    assert check("--changed").status == OK
    same = check("--changed")
    assert (same.status, same.out) == (OK, b"")
    lab.run("node2", ["systemctl", "stop", "ssh"])
    try:
        reported = [check("--changed") for _ in range(4)]
    finally:
        lab.run("node2", ["systemctl", "start", "ssh"])
    assert [run.status for run in reported[1:]] == [CRITICAL] * 3
    assert sum("CRITICAL  node2" in run.stdout for run in reported) == 1
    assert reported[-1].out == b""
    back = [check("--changed") for _ in range(3)]
    assert [run.status for run in back[1:]] == [OK, OK]
    assert sum("node2" in run.stdout and "resolved" in run.stdout for run in back) == 1, [run.out for run in back]


def test_limits_of_the_command_line(check: Check) -> None:
    assert "up for" in settled(check, WARNING, "--warn", "uptime=0:1").stdout
    assert settled(check, CRITICAL, "--crit", "mem.total=1:2", "-w", "node1").stdout.count("node") >= 1
    assert settled(check, OK, "--crit", "mem.total=1:", "-w", "node1").status == OK


def test_a_run_that_another_locks_out(lab: Lab, program: Program, check: Check) -> None:
    lab.pause("node3")
    first = program.start("-i", lab.inventory, "check")
    until(lambda: connected(lab, first, "node3"), "no connection to the paused node")
    second = program.run("-i", lab.inventory, "check")
    assert first.process.poll() is None, "the second waited for the first"
    assert second.status == UNKNOWN
    assert len(second.stdout.splitlines()) == 1
    assert "UNKNOWN" in second.stdout
    assert second.err == b""
    first.wait()


def test_max_runtime_bounds_a_run(lab: Lab, check: Check) -> None:
    lab.pause("node2")
    done = check("--max-runtime", "1.5", "--json")
    nodes = {node["name"]: node for node in done.json["nodes"]}
    # Too short for node2 to be called down, but long enough for the rest, at least on a machine that is not busy.
    assert nodes["node2"]["state"] in ("UNKNOWN", "OK")
    assert done.status in (OK, UNKNOWN)


def strays(lab: Lab, name: str) -> list[str]:
    """Processes of the probe, or of a login, that are still on the node."""
    listing = lab.run(name, ["ps", "-eo", "args"]).stdout.splitlines()
    return [line for line in listing if "read -r" in line or "IFS=" in line or "@ notty" in line or "@notty" in line]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGKILL])
def test_a_signal_in_the_middle(lab: Lab, program: Program, check: Check, number: signal.Signals) -> None:
    assert check().status == OK
    before = read_state(program)
    lab.pause("node3")
    running = program.start("-i", lab.inventory, "check")
    until(lambda: connected(lab, running, "node3"), "no connection to the paused node")
    running.send(number)
    done = running.wait(30)
    assert "CRITICAL" not in done.stdout, "it waited for the paused node"
    assert done.status in {signal.SIGTERM: (143,), signal.SIGINT: (3, 130), signal.SIGKILL: (-9,)}[number], done
    assert b"Traceback" not in done.err
    assert len(done.err.splitlines()) <= 1
    assert read_state(program).keys() == before.keys(), "something is left in the state folder"
    lab.unpause("node3")
    for name in NAMES:
        until(lambda name=name: not strays(lab, name), f"{strays(lab, name)} still on {name}")  # type: ignore[misc]
    assert settled(check, OK).status == OK


def read_state(program: Program) -> dict[str, object]:
    """Parse every file in the state directory except locks."""
    folder = program.state / "gridtui"
    files = [path for path in sorted(folder.iterdir()) if path.suffix != ".lock" and path.is_file()]
    return {
        path.name: [json.loads(line) for line in path.read_text().splitlines()]
        if path.suffix == ".jsonl"
        else json.loads(path.read_text())
        for path in files
    }


def test_no_run_leaves_a_process_on_a_node(lab: Lab, check: Check) -> None:
    assert check().status == OK
    for name in NAMES:
        until(lambda name=name: not strays(lab, name), f"{strays(lab, name)} still on {name}")  # type: ignore[misc]


def test_only_selected_nodes_are_checked(lab: Lab, check: Check) -> None:
    lab.stop("node2")
    done = check("-w", "@lab ! node2", "--json")
    assert done.status == OK
    assert [node["name"] for node in done.json["nodes"]] == ["node1", "node3"]
    assert check("-x", "node2").status == OK
