"""Handed-over jobs through a night."""

import contextlib
import json
import os
import re
import signal
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from gridtui.jobs.spec.arrays import format_ids, parse_ids

from ..cli.terminal import Terminal
from ..program import Program
from ..waiting import until

NODES = ("node1", "node2", "node3")
JOBS = "/home/lab/.local/state/gridtui/jobs"
UNITS = "/home/lab/.config/systemd/user"
LIST_CHANNELS = f'cat {JOBS}/run/*/ears/*/main | while read id start; do grep -l " $start " /proc/$id/stat; done'


class Controller(Program):
    def __init__(self, lab, folder):
        super().__init__(folder)
        self.lab = lab
        self.project = folder / "project"
        self.project.mkdir()
        group = yaml.safe_load(lab.inventory.read_text())["lab"]
        container = lab.node("node1").container.replace("node1", "$1")
        group["hosts"] = {name: group["hosts"][name] for name in NODES}
        group["vars"] |= {
            "gridtui_slots": 2,
            "gridtui_sleep_command": f"docker kill {container}",
            "gridtui_wake_command": f"docker start {container}",
        }
        self.env["GRIDTUI_INVENTORY"] = str(self.inventory(json.dumps({"lab": group})))

    def call(self, *words, status=(0,)):
        done = self.run(*words, cwd=self.project, timeout=240)
        assert done.status in status and "Traceback" not in done.stderr, done
        return done

    def ask(self, command, nodes=NODES):
        return [
            word for node in nodes for word in self.lab.run(node, ["sh", "-c", command], check=False).stdout.split()
        ]

    def list_starts(self, nodes=NODES):
        return self.ask("cat /home/lab/ran", nodes)

    def list_jobs(self):
        return self.call("job", "list", "--all", "--json").json["jobs"]

    def detach(self, count, command, *options):
        command = f"echo $GRIDTUI_JOB.$GRIDTUI_ATTEMPT >>~/ran; {command}; echo x >result$GRIDTUI_JOB"
        return self.call("run", "--detach", "--array", f"1-{count}", *options, "--", command)


@pytest.fixture
def laptop(lab, tmp_path):
    with Controller(lab, tmp_path) as laptop:
        laptop.ask(f"rm -rf /home/lab/ran /tmp/slow /tmp/good {JOBS} {UNITS}; loginctl enable-linger lab")
        yield laptop
    lab.heal()
    laptop.ask(
        f"loginctl disable-linger lab; loginctl kill-user -s KILL lab; rm -rf {JOBS} {UNITS} /etc/gridtui/no-jobs"
    )


@pytest.mark.timeout(400)
def test_one_command_in_the_morning_brings_all_results(lab, laptop, tmp_path):
    work = "echo $GRIDTUI_ATTEMPT >>saved$GRIDTUI_INDEX; sleep 2; while [ -e /tmp/slow ]; do sleep 0.2; done"
    assert (
        " jobs will run on node[1-3] without this machine;" in laptop.detach(40, work, "--checkpoint", "saved*").stderr
    )
    laptop.call("run", "--", "true")
    laptop.ask("touch /tmp/slow")
    with Terminal(tmp_path, env=laptop.env) as terminal:
        terminal.run(["gridtui"])
        until(lambda: len(laptop.ask(LIST_CHANNELS)) == 3, timeout=60)
        os.kill(terminal.pid_of("gridtui"), signal.SIGKILL)
    laptop.ask("mkdir -p /etc/gridtui; touch /etc/gridtui/no-jobs", ["node1"])
    until(lambda: laptop.ask(f"ls {JOBS}/spool/*/continued", ["node1"]), timeout=60)
    until(lambda: not laptop.ask(f"ls {JOBS}/backlog/*/attended"), timeout=60)
    lab.restart("node2")
    laptop.ask("rm -f /tmp/slow /etc/gridtui/no-jobs")
    until(lambda: not laptop.ask(f"ls {JOBS}/backlog/* {UNITS}/*"), timeout=120)
    starts = laptop.list_starts()
    done = laptop.call("job", "wait", "--json")
    assert len(list(laptop.project.glob("result*"))) == 40
    assert laptop.list_starts() == starts and len(set(starts)) == len(starts)
    repeated = [job for job in done.json["jobs"] if job["attempt"] > 1]
    assert {job["node"] for job in repeated} == {"node1", "node2"}
    assert {(laptop.project / f"saved{job['id'][2:]}").read_text() for job in repeated} == {"1\n2\n"}
    assert f"may have run twice: {format_ids(parse_ids([job['id'] for job in repeated]))};" in done.stderr
    assert "handed over" not in done.stderr and not (laptop.project / ".gridtui/replaced").exists()


@pytest.mark.timeout(200)
def test_a_sleeping_node_is_woken_for_its_result(laptop):
    laptop.settings("[jobs]\nlost_after = 5")
    laptop.detach(1, "sleep 4")
    (job,) = laptop.list_jobs()
    until(lambda: laptop.ask(f"ls {JOBS}/spool/*/ended"), timeout=30)
    laptop.call("sleep", "--force", job["node"])
    laptop.call("job", "wait")
    assert laptop.list_starts() == ["1.1.1"]


@pytest.mark.timeout(200)
def test_a_dispatcher_moves_the_backlog_of_a_lost_node(lab, laptop):
    laptop.settings("[jobs]\nlost_after = 5")
    laptop.ask("touch /tmp/slow", ["node2"])
    laptop.detach(18, "sleep 2; while [ -e /tmp/slow ]; do sleep 0.2; done")
    laptop.start("job", "dispatch")
    until(lambda: laptop.ask(LIST_CHANNELS, ["node2"]) and len(laptop.list_starts(["node2"])) == 2, timeout=30)
    lab.stop("node2")
    laptop.call("job", "wait")
    lab.start("node2")
    until(lambda: not laptop.ask(f"ls {JOBS}/backlog"), timeout=90)
    assert len(laptop.list_starts(["node2"])) == 2 and len(list(laptop.project.glob("result*"))) == 18


@pytest.mark.timeout(200)
@pytest.mark.parametrize("command", ["sudo sh -c 'sleep 302; :'", "sudo setsid -w sh -c 'sleep 302; :'"])
def test_a_process_that_refuses_signals_is_named(laptop, command):
    laptop.ask("loginctl disable-linger lab")
    laptop.settings("[jobs]\ngrace = 2")
    laptop.detach(1, command, "--where", "node1")
    until(lambda: laptop.ask("pgrep -x -f 'sleep 302'"), timeout=60)
    (pid,) = laptop.ask("pgrep -x -f 'sleep 302'")
    try:
        for words in (("hold", "1"), ("cancel", "1"), ("wait", "1")):
            said = laptop.call("job", *words, status=(1,)).stderr
            assert pid in re.findall("ps -f ([0-9 ]+)", said)[0].split(), said
        assert f"ps -f {pid}" in laptop.call("job", "retry", "1").stderr
    finally:
        laptop.ask("pkill -x -f 'sleep 302'", ["node1"])


@pytest.mark.timeout(200)
def test_a_node_starts_no_retry_beside_such_a_process(laptop):
    laptop.ask("loginctl disable-linger lab")
    laptop.detach(1, "sudo sh -c 'sleep 304 &' >/dev/null 2>&1; exit 3", "--retries", "1")
    try:
        until(lambda: laptop.ask(f"ls {JOBS}/spool/*/ended"), timeout=60)
        assert "exit status 3; could not stop processes" in laptop.call("job", "wait", status=(1,)).stderr
        assert laptop.list_starts() == ["1.1.1"]
    finally:
        laptop.ask("pkill -x -f 'sleep 304'")


@pytest.mark.timeout(200)
@pytest.mark.parametrize("verb", ["cancel", "release"])
def test_a_request_says_that_the_dispatcher_cannot_reach_the_node(lab, laptop, verb):
    laptop.start("job", "dispatch")
    laptop.call("job", "submit", "--where", "node1", "--", "sleep 305")
    until(lambda: [job["state"] for job in laptop.list_jobs()] == ["running"], timeout=60)
    laptop.call("job", "hold", "1")
    until(lambda: [job["state"] for job in laptop.list_jobs()] == ["frozen"], timeout=60)
    lab.stop("node1")
    assert "cannot reach node1" in laptop.call("job", verb, "1", status=(4,)).stderr


@pytest.mark.timeout(200)
def test_a_cancel_says_whether_the_job_has_stopped(laptop):
    laptop.ask("loginctl disable-linger lab")
    laptop.settings("[jobs]\ngrace = 60")
    laptop.detach(1, "sudo sleep 303", "--where", "node1")
    laptop.detach(1, "trap '' TERM; sleep 303", "--where", "node1")
    until(lambda: len(laptop.ask("pgrep -x -f 'sleep 303'")) == 2, timeout=60)
    assert laptop.call("job", "cancel", "1").stderr.endswith("the nodes have received it\n")
    assert len(laptop.ask("pgrep -x -f 'sleep 303'")) == 1
    assert "not stopped yet: 1 job (2.1)" in laptop.call("job", "cancel", "2").stderr


@contextlib.contextmanager
def pause(lab, node):
    container = lab.node(node).container
    subprocess.run(["docker", "pause", container], check=True)
    try:
        yield
    finally:
        subprocess.run(["docker", "unpause", container], check=True)


def lose_job(lab, laptop, command, request):
    """Start job 1.1 on node1, and let a dispatcher give it up after a request that cannot arrive.

    Then the node returns.
    """
    laptop.ask("loginctl disable-linger lab")
    laptop.settings("[jobs]\nlost_after = 5")
    laptop.detach(1, command, "--where", "node1")
    until(laptop.list_starts, timeout=60)
    with pause(lab, "node1"):
        laptop.call("job", request, "1", status=(4,))
        dispatcher = laptop.start("job", "dispatch")
        until(lambda: laptop.list_jobs()[0]["state"] != "running", timeout=60)
        dispatcher.close()


@pytest.mark.timeout(200)
def test_a_repeated_hold_freezes_a_lost_job_which_then_goes_on(lab, laptop):
    laptop.ask("touch /tmp/slow")
    lose_job(lab, laptop, "while [ -e /tmp/slow ]; do sleep 0.2; done", "hold")
    laptop.call("job", "hold", "1")
    assert laptop.list_jobs()[0]["state"] == "frozen"
    laptop.ask("rm /tmp/slow")
    laptop.call("job", "release", "1")
    laptop.call("job", "wait")
    assert laptop.list_starts() == ["1.1.1"]


@pytest.mark.timeout(200)
def test_a_repeated_cancel_names_the_survivors_of_a_lost_job(lab, laptop):
    lose_job(lab, laptop, "sudo sh -c 'sleep 306; :'", "cancel")
    try:
        assert "cancelled, but not confirmed" in laptop.call("job", "wait", "1", status=(1,)).stderr
        (pid,) = laptop.ask("pgrep -x -f 'sleep 306'")
        assert f"ps -f {pid}" in laptop.call("job", "cancel", "1", status=(1,)).stderr
        assert f"ps -f {pid}" in laptop.list_jobs()[0]["why"]
    finally:
        laptop.ask("pkill -x -f 'sleep 306'")


@pytest.mark.timeout(200)
def test_a_repeated_cancel_stops_a_lost_job(lab, laptop):
    lose_job(lab, laptop, "sleep 307", "cancel")
    laptop.call("job", "cancel", "1")
    assert not laptop.ask("pgrep -x -f 'sleep 307'")
    assert laptop.list_jobs()[0]["why"] == "cancelled"


@pytest.mark.timeout(200)
def test_a_cancel_names_the_survivors_of_an_earlier_attempt(lab, laptop):
    laptop.ask("loginctl disable-linger lab")
    laptop.settings("[jobs]\nlost_after = 5")
    laptop.start("job", "dispatch")
    command = "if [ $GRIDTUI_ATTEMPT = 1 ]; then sudo sh -c 'sleep 308; :'; else sleep 309; fi"
    laptop.call("job", "submit", "--sandbox", "plain", "--", command)
    try:
        until(lambda: laptop.ask("pgrep -x -f 'sleep 308'"), timeout=60)
        (pid,) = laptop.ask("pgrep -x -f 'sleep 308'")
        first = laptop.list_jobs()[0]["node"]
        with pause(lab, first):
            until(lambda: laptop.ask("pgrep -x -f 'sleep 309'", set(NODES) - {first}), timeout=60)
        hint = re.compile(rf"ps -f (\d+ )*{pid}\b")  # the shell that started `sleep` may survive too
        until(lambda: hint.search(laptop.call("job", "show", "1", "--json").stdout), timeout=90)
        assert hint.search(laptop.call("job", "cancel", "1", status=(1,)).stderr)
    finally:
        laptop.ask("pkill -x -f 'sleep 308'")


def assign_names(laptop, **machines):
    """Rewrite the inventory, so that each name leads to the given node of the lab."""
    path = Path(laptop.env["GRIDTUI_INVENTORY"])
    group = yaml.safe_load(path.read_text())["lab"]
    hosts = yaml.safe_load(laptop.lab.inventory.read_text())["lab"]["hosts"]
    group["hosts"] = {name: hosts[node] for name, node in machines.items()}
    path.write_text(json.dumps({"lab": group}))


@pytest.mark.timeout(200)
def test_a_cancel_reaches_a_renamed_node(laptop):
    assign_names(laptop, a="node1")
    laptop.detach(6, "sleep 301")
    until(lambda: len(laptop.list_starts()) == 2, timeout=60)
    assign_names(laptop, b="node1")
    assert "the nodes have received it" in laptop.call("job", "cancel", "1").stderr
    until(lambda: not laptop.ask("pgrep -x -f 'sleep 301'"), timeout=30)
    assert {job["state"] for job in laptop.list_jobs()} == {"cancelled"}
    assert len(laptop.list_starts()) == 2


@pytest.mark.timeout(200)
def test_another_machine_under_the_same_name_confirms_no_cancel(laptop):
    assign_names(laptop, a="node1", b="node2")
    laptop.detach(6, "sleep 301", "--where", "b")
    until(lambda: len(laptop.list_starts()) == 2, timeout=60)
    assign_names(laptop, a="node1", b="node3")
    refused = laptop.call("job", "cancel", "1", status=(4,)).stderr
    assert "b (old address): it has jobs" in refused and "received" not in refused
    assign_names(laptop, a="node1", b="node2")
    assert "the nodes have received it" in laptop.call("job", "cancel", "1").stderr
    until(lambda: not laptop.ask("pgrep -x -f 'sleep 301'"), timeout=30)
    assert len(laptop.list_starts()) == 2


@pytest.mark.timeout(200)
def test_another_machine_under_the_same_name_does_not_repeat_the_jobs(laptop):
    assign_names(laptop, a="node1", b="node2")
    laptop.ask("touch /tmp/slow")
    laptop.detach(6, "while [ -e /tmp/slow ]; do sleep 0.2; done", "--where", "b")
    assign_names(laptop, a="node1", b="node3")
    waiting = laptop.start("job", "wait")
    until(lambda: {job["node"] for job in laptop.list_jobs()} == {"b (old address)"}, timeout=60)
    laptop.call("run", "--where", "b", "--", "true")
    waiting.close()
    assign_names(laptop, a="node1", b="node3", old="node2")
    laptop.ask("rm /tmp/slow")
    laptop.call("job", "wait")
    assert len(laptop.list_starts()) == 6 == len(list(laptop.project.glob("result*")))


def assign_aliases(laptop, file, **machines):
    """Write an inventory whose names lead to the given nodes only through its own ssh_config."""
    group = yaml.safe_load(laptop.lab.inventory.read_text())["lab"]
    config = laptop.project.parent / f"{file}.config"
    blocks = (f"Host {name}\n  HostName {group['hosts'][node]['ansible_host']}\n" for name, node in machines.items())
    config.write_text("".join(blocks))
    group["hosts"] = {name: {"ansible_ssh_extra_args": f"-F {config}"} for name in machines}
    group["vars"]["gridtui_slots"] = 2
    path = config.with_suffix(".yaml")
    path.write_text(json.dumps({"lab": group}))
    return path


@pytest.mark.timeout(200)
def test_a_cancel_follows_the_machine_behind_an_alias(laptop):
    laptop.env["GRIDTUI_INVENTORY"] = str(assign_aliases(laptop, "lab", a="node1", b="node2"))
    laptop.detach(4, "sleep 301", "--where", "a")
    until(lambda: len(laptop.list_starts()) == 2, timeout=60)
    assign_aliases(laptop, "lab", a="node3", b="node2")
    assert "received" not in laptop.call("job", "cancel", "1", status=(4,)).stderr
    assign_aliases(laptop, "lab", a="node2", b="node1")
    assert "the nodes have received it" in laptop.call("job", "cancel", "1").stderr
    until(lambda: not laptop.ask("pgrep -x -f 'sleep 301'"), timeout=30)


@pytest.mark.timeout(200)
def test_inventories_with_the_same_alias_share_no_jobs(laptop):
    lab = assign_aliases(laptop, "lab", a="node1")
    home = assign_aliases(laptop, "home", a="node2")
    laptop.call("-i", lab, "job", "submit", "--", "echo lab >>~/ran")
    laptop.call("-i", home, "run", "--", "sleep 4")
    laptop.call("-i", lab, "job", "wait")
    assert laptop.list_starts(["node1"]) == laptop.list_starts() == ["lab"]


@pytest.mark.timeout(200)
@pytest.mark.parametrize("place", ["inventory", "ssh_config"])
def test_an_open_dispatcher_places_by_the_edited_inventory(laptop, place):
    def assign(**machines):
        if place == "inventory":
            assign_names(laptop, **machines)
        else:
            laptop.env["GRIDTUI_INVENTORY"] = str(assign_aliases(laptop, "lab", **machines))

    assign(a="node1", b="node2")
    laptop.start("job", "dispatch")
    laptop.call("job", "submit", "--where", "a", "--", "hostname >~/ran")
    until(lambda: laptop.list_starts() == ["node1"], timeout=30)
    assign(a="node3", b="node2")
    assert laptop.call("run", "--where", "a", "--", "hostname").stdout == "node3\n"


@pytest.mark.timeout(200)
def test_other_commands_tell_of_a_machine_that_an_open_dispatcher_has_lost(laptop):
    laptop.settings("[jobs]\nlost_after = 20")
    laptop.env["GRIDTUI_INVENTORY"] = str(assign_aliases(laptop, "lab", a="node1", b="node2"))
    laptop.ask("touch /tmp/slow", ["node2"])
    laptop.start("job", "dispatch")
    command = "hostname >>~/ran; while [ -e /tmp/slow ]; do sleep 0.2; done"
    laptop.call("job", "submit", "--where", "b", "--array", "1-2", "--", command)
    until(lambda: len(laptop.list_starts()) == 2, timeout=30)
    assign_aliases(laptop, "lab", a="node1", b="node3")
    laptop.call("job", "submit", "--", "true")
    until(lambda: "b (old address)" in {job["node"] for job in laptop.list_jobs()}, timeout=30)
    assert "cannot reach b (old address)" in laptop.call("job", "cancel", "1.1", status=(4,)).stderr
    assert "may have run twice: 1.2;" in laptop.call("job", "wait", "1.2").stderr


@pytest.mark.timeout(200)
def test_a_dispatcher_starts_nothing_on_a_node_that_was_removed(laptop):
    assign_names(laptop, a="node1", b="node2")
    laptop.call(
        "job", "submit", "--array", "1-12", "--", "hostname >>~/ran; while [ -e /tmp/slow ]; do sleep 0.2; done"
    )
    laptop.ask("touch /tmp/slow")
    laptop.start("job", "dispatch")
    until(lambda: len(laptop.list_starts()) == 4, timeout=30)
    assign_names(laptop, a="node1")
    until(lambda: has_stored_nodes(laptop, {"a"}), timeout=30)
    laptop.ask("rm /tmp/slow")
    laptop.call("job", "wait")
    assert (len(laptop.list_starts(["node2"])), len(laptop.list_starts())) == (2, 12)


def has_stored_nodes(laptop, names):
    with contextlib.closing(sqlite3.connect(Path(laptop.env["XDG_STATE_HOME"], "gridtui/queue.db"))) as queue:
        (body,) = queue.execute("SELECT body FROM inventory").fetchone()
    return json.loads(body)["nodes"].keys() == names


@pytest.mark.timeout(200)
def test_a_cancel_also_stops_an_attempt_that_counts_as_lost(lab, laptop):
    laptop.settings("[jobs]\nlost_after = 5")
    laptop.call("job", "submit", "--where", "node2", "--", "echo started >>~/ran; sleep 301")
    dispatcher = laptop.start("job", "dispatch")
    until(lambda: [job["state"] for job in laptop.list_jobs()] == ["running"], timeout=30)
    lab.pause("node2")
    until(lambda: [job["state"] for job in laptop.list_jobs()] == ["queued"], timeout=90)
    dispatcher.close()
    assert "cannot reach node2" in laptop.call("job", "cancel", "1", status=[4]).stderr
    lab.unpause("node2")
    laptop.call("job", "cancel", "1")
    until(lambda: not laptop.ask("pgrep -xf 'sleep 301'"), timeout=30)


LOSE_CALLS = """
import json, os, subprocess, sys, time, gridtui

def list_running():
    listing = subprocess.check_output([sys.executable, "-m", "gridtui", "job", "list", "--json"])
    return [job["node"] for job in json.loads(listing)["jobs"] if job["state"] == "running"]

def work():
    time.sleep(300 if os.environ["GRIDTUI_ATTEMPT"] == "1" else 0)

def start_and_pause(pool):
    future = pool.submit(work)
    while not (running := list_running()):
        time.sleep(0.5)
    subprocess.run(["docker", "pause", sys.argv[1].replace("node1", running[0])], check=True)
    return future

with gridtui.Executor() as pool:
    start_and_pause(pool).result()
    with gridtui.connect() as grid:
        grid.job(1).wait()
    start_and_pause(pool).cancel()
"""


@pytest.mark.timeout(200)
def test_an_executor_tells_of_calls_on_a_silent_node(lab, laptop):
    laptop.settings("[jobs]\nlost_after = 15")
    (laptop.project / "lose.py").write_text(LOSE_CALLS)
    words = [sys.executable, "lose.py", lab.node("node1").container]
    done = subprocess.run(
        words, cwd=laptop.project, env=laptop.env, capture_output=True, text=True, timeout=120, check=False
    )
    assert done.stderr.count("may have run twice: 1;") == 2, done
    assert "cancelled, but may still run on a node: 2;" in done.stderr, done


@pytest.mark.timeout(200)
def test_a_cancel_names_a_lost_node_and_reaches_it_later(lab, laptop):
    laptop.settings("[jobs]\nlost_after = 5")
    laptop.detach(18, "sleep 300")
    until(lambda: len(laptop.list_starts()) == 6, timeout=60)
    lab.pause("node3")
    waiting = laptop.start("job", "wait")
    until(lambda: all(job["node"] != "node3" for job in laptop.list_jobs()), timeout=90)
    waiting.close()
    assert "cannot reach node3" in laptop.call("job", "cancel", "1", status=[4]).stderr
    lab.unpause("node3")
    laptop.call("job", "cancel", "1")
    until(lambda: not laptop.ask(f"ls {JOBS}/backlog; pgrep -xf 'sleep 300'"), timeout=30)
    assert len(laptop.list_starts()) == 6


@pytest.mark.timeout(200)
@pytest.mark.parametrize("linger", ["enable-linger", "disable-linger"])
def test_a_job_saves_its_checkpoint_at_a_shutdown(lab, laptop, linger):
    laptop.ask(f"loginctl {linger} lab")
    (laptop.project / "work.py").write_text(
        "import os, signal, time\n"
        "def save(*_): time.sleep(1); os.mkdir('saved'); open('saved/step', 'w').close(); os._exit(1)\n"
        "signal.signal(signal.SIGTERM, save)\n"
        "if not os.path.exists('saved/step'): open('/tmp/ready', 'w'); time.sleep(600)\n"
    )
    laptop.detach(1, "python3 work.py", "--checkpoint", "saved", "-w", "node1")
    until(lambda: laptop.ask("ls /tmp/ready"), timeout=30)
    laptop.ask("systemctl poweroff", ["node1"])
    until(lambda: lab.states()["node1"] == "exited", timeout=60)  # systemd would wait 90 s for a process
    lab.start("node1")
    laptop.call("job", "wait")
    assert laptop.list_starts() == ["1.1.1", "1.1.2"]


@pytest.mark.timeout(200)
def test_commands_on_a_terminal_reach_the_nodes_and_run_collects_first(laptop, tmp_path):
    with Terminal(tmp_path, env=laptop.env) as terminal:
        terminal.type("gridtui job submit --array 1-9 -- sleep 3")
        terminal.until(lambda: "without this machine" in terminal.screen(), 60)
        until(lambda: not laptop.ask(f"ls {JOBS}/backlog"), timeout=60)
        assert {job["state"] for job in laptop.list_jobs()} != {"succeeded"}, "a script only reads the queue"
        terminal.type("env -u GRIDTUI_INVENTORY gridtui job list")
        terminal.until(lambda: "9/9" in terminal.screen(), 60)
    laptop.detach(1, "sleep 3")
    until(lambda: not laptop.ask(f"ls {JOBS}/backlog"), timeout=60)
    assert laptop.call("run", "--", "cat", "result2.1").stdout == "x\n"


@pytest.mark.timeout(200)
def test_a_detached_run_wakes_its_node_and_its_log_can_be_followed(laptop):
    inventory = json.loads((path := Path(laptop.env["GRIDTUI_INVENTORY"])).read_text())
    inventory["lab"]["vars"]["gridtui_power"] = "auto"
    path.write_text(json.dumps(inventory))
    laptop.call("sleep", "--force", "node3")
    assert "will run on node3" in laptop.detach(5, "sleep 3; echo hello", "-w", "node3").stderr
    assert laptop.call("job", "logs", "-f", "1.5").stdout == "hello\n"


@pytest.mark.timeout(200)
def test_failures_that_another_command_fetches_are_not_hidden(laptop):
    laptop.detach(1, "until [ -e /tmp/fail ]; do sleep 0.2; done; rm /tmp/fail; exit 3", "-w", "node1")
    laptop.ask("install -o lab /dev/null /tmp/fail", ["node1"])
    until(lambda: not laptop.ask(f"ls {JOBS}/backlog"), timeout=60)
    said = laptop.detach(1, "true", "--after", "1").stderr
    assert "meanwhile failed: 1.1 on node1: exit status 3" in said and "1 cancelled (depends on 1" in said
    assert "ended earlier: 1 failed, 1 cancelled; see gridtui job list 1\n" in laptop.call("job", "wait").stderr


@pytest.mark.timeout(300)
def test_commands_say_what_another_dispatcher_knows(lab, laptop):
    laptop.settings("[jobs]\nlost_after = 5")
    laptop.ask("loginctl disable-linger lab", ["node2"])
    laptop.ask(f"mkdir -p {UNITS}; chown lab {UNITS}/.. {UNITS}/../..", ["node3"])  # the login cannot write a unit
    laptop.detach(14, "sleep 300", "--at-once", "9")
    assert "5 not handed over: the nodes cannot apply --at-once" in laptop.call("job", "list").stdout
    laptop.start("job", "dispatch")
    until(lambda: len(laptop.ask(LIST_CHANNELS)) == 3, timeout=60)
    assert "unless one of node[2-3] reboots" in laptop.detach(9, "true").stderr
    laptop.ask("loginctl enable-linger lab", ["node2"])
    until(lambda: laptop.ask(f"ls {UNITS}/*.service", ["node2"]), timeout=30)
    laptop.call("job", "handover", status=[1])
    lab.stop("node1")
    until(lambda: "no answer from node1" in laptop.call("job", "list").stderr, timeout=60)


@pytest.mark.timeout(200)
def test_a_dispatcher_applies_live_conditions_to_a_backlog_and_says_why_it_waits(laptop):
    inventory = json.loads((path := Path(laptop.env["GRIDTUI_INVENTORY"])).read_text())
    inventory["lab"]["vars"]["gridtui_checks"] = {"good": {"command": "test -e /tmp/good", "interval": "5s"}}
    path.write_text(json.dumps(inventory))
    laptop.ask("touch /tmp/good /tmp/slow", ["node1"])
    laptop.start("job", "dispatch")
    laptop.detach(6, "while [ -e /tmp/slow ]; do sleep 0.2; done", "-w", "check.good=0")
    until(lambda: len(laptop.list_starts()) == 2 and all(job["node"] for job in laptop.list_jobs()), timeout=60)
    laptop.ask("rm /tmp/good")
    until(lambda: "no node matches" in laptop.call("job", "list").stdout, timeout=60)
    laptop.ask("rm /tmp/slow")
    laptop.ask("touch /tmp/good", ["node3"])
    laptop.call("job", "wait")
    assert [len(laptop.list_starts([node])) for node in NODES] == [2, 0, 4]


@pytest.mark.timeout(200)
def test_clean_removes_only_the_units_of_its_state_directory(laptop):
    laptop.detach(1, "true", "--idle-after", "100d", "--idle-hours", "03:07-03:08", "-w", "node1")
    (unit,) = until(lambda: laptop.ask(f"ls {UNITS}/*.service"), timeout=30)
    other = f"{UNITS}/gridtui-backlog-other.service"
    laptop.ask(f"sed s,.local/state,other, {unit} >{other}; chown lab {other}", ["node1"])
    laptop.ask(f"kill $(cut -d' ' -f1 {JOBS}/backlog/*/feeder)", ["node1"])
    laptop.env["XDG_STATE_HOME"] += "-new"
    laptop.call("clean", "--force")
    assert laptop.ask(f"find {UNITS} ! -type d") == [other]


@pytest.mark.timeout(200)
def test_a_node_that_returns_gets_its_share(laptop):
    laptop.ask("touch /tmp/slow")
    laptop.call("job", "drain", "node2")
    laptop.detach(30, "while [ -e /tmp/slow ]; do sleep 0.2; done")
    assert "30 jobs will run on node[1-3]" in laptop.call("job", "undrain", "node2").stderr
    assert "will run on node[1-2] without" in laptop.call("job", "drain", "node3").stderr
    laptop.ask("rm /tmp/slow")
    until(lambda: not laptop.ask(f"ls {JOBS}/backlog"), timeout=60)
    assert len(set(laptop.list_starts())) == len(laptop.list_starts()) == 30 and len(laptop.list_starts(["node2"])) >= 8


@pytest.mark.timeout(200)
def test_the_limit_for_ranks_is_stated_and_a_cancel_reaches_all(laptop):
    assert "if one rank fails" in laptop.call("run", "--detach", "--nodes", "2", "--", "sleep 300").stderr
    until(lambda: len(laptop.ask("pgrep -xf 'sleep 300'")) == 2, timeout=30)
    assert "if one rank fails" in laptop.call("job", "handover").stderr
    laptop.call("job", "cancel", "1")
    until(lambda: not laptop.ask("pgrep -xf 'sleep 300'"), timeout=30)


@pytest.mark.timeout(200)
@pytest.mark.parametrize("words", ["", "job wait", "job dispatch", "job logs -f 1.1", "run --attach 1.1"])
def test_ctrl_z_leaves_the_jobs_to_other_commands(laptop, tmp_path, words):
    laptop.ask("touch /tmp/slow")
    laptop.detach(1, "echo first; while [ -e /tmp/slow ]; do sleep 0.2; done; echo last")
    with Terminal(tmp_path, env=laptop.env) as terminal:
        terminal.type(f"gridtui {words}")
        terminal.until(lambda: (laptop.state / "gridtui/dispatcher.json").exists() and laptop.ask(LIST_CHANNELS), 60)
        terminal.press("C-z")
        terminal.until(terminal.at_prompt, 30)
        assert laptop.call("run", "--", "echo", "free").stdout == "free\n"
        terminal.type("fg")
        laptop.ask("rm /tmp/slow")
        terminal.until((laptop.project / "result1.1").exists, 60)
        if words.endswith("1.1"):
            terminal.until(lambda: "last" in terminal.screen() and terminal.at_prompt(), 30)
            assert terminal.screen().count("first") == 1


@pytest.mark.timeout(200)
def test_a_wait_names_a_stopped_dispatcher(laptop):
    laptop.detach(1, "sleep 300")
    dispatcher = laptop.start("job", "dispatch")
    until(lambda: (laptop.state / "gridtui/dispatcher.json").exists() and laptop.ask(LIST_CHANNELS), timeout=60)
    dispatcher.send(signal.SIGSTOP)
    waiting = laptop.start("job", "wait")
    until(lambda: b"is stopped or hangs; fix: resume or end it" in waiting.so_far(), timeout=60)
    dispatcher.send(signal.SIGKILL)


@pytest.mark.timeout(200)
@pytest.mark.parametrize(("key", "done"), [("c", "jobs cancelled"), ("h", "jobs held"), ("r", "jobs released")])
def test_the_dashboard_names_a_node_that_a_request_has_not_reached(lab, laptop, tmp_path, key, done):
    laptop.detach(6 if key == "r" else 12, "sleep 300")
    until(lambda: len(laptop.ask("pgrep -xf 'sleep 300'")) == 6, timeout=60)
    if key == "r":
        laptop.call("job", "hold", "1")
    with Terminal(tmp_path, env=laptop.env) as terminal:
        terminal.run(["gridtui"])
        terminal.until(lambda: len(laptop.ask(LIST_CHANNELS)) == 3, 60)
        lab.pause("node3")
        for pressed, shown in (("J", "1[]"), (key, "this job?"), ("y", done), ("q", "exit=4")):
            terminal.press(pressed)
            terminal.until(lambda: shown in terminal.screen(), 90)  # noqa: B023
        assert "cannot reach node3" in terminal.screen() and "node2" not in terminal.screen()
        lab.unpause("node3")
        terminal.type("gridtui job list")
        terminal.until(lambda: not laptop.ask(f"ls {JOBS}/backlog/*/*,*"), 60)
        terminal.until(lambda: len(laptop.ask(f"grep -l frozen {JOBS}/spool/*/state")) == 6 * (key == "h"), 60)


@pytest.mark.timeout(200)
def test_a_pager_does_not_pause_the_other_jobs(laptop, tmp_path):
    laptop.ask("touch /tmp/slow")
    laptop.detach(6, "while [ -e /tmp/slow ]; do sleep 0.2; done", "-w", "node1")
    with Terminal(tmp_path, env=laptop.env) as terminal:
        terminal.type("gridtui run -- 'seq 300000; sleep 300' | (read line; echo got $line; read line </dev/tty)")
        terminal.until(lambda: "got 1" in terminal.screen(), 60)
        laptop.ask("rm /tmp/slow")
        terminal.until(lambda: len(list(laptop.project.glob("result*"))) == 6, 60)  # only a dispatcher fetches them
        terminal.press("Enter")
        terminal.until(terminal.at_prompt, 60)
        assert "cancelling job 2; press Ctrl-C to leave" in terminal.screen()


def test_following_a_job_that_nothing_starts_says_so(laptop):
    laptop.call("job", "submit", "--", "true")
    following = laptop.start("job", "logs", "-f", "1")
    until(lambda: b"waiting jobs do not start; run gridtui job wait 1" in following.so_far(), timeout=30)


@pytest.mark.timeout(200)
def test_a_log_can_be_followed_across_a_hold(laptop):
    laptop.ask("touch /tmp/slow")
    laptop.detach(3, "while [ -e /tmp/slow ]; do sleep 0.2; done; echo hello", "-w", "node1")
    (waiting,) = (job["id"] for job in laptop.list_jobs() if job["state"] == "queued")
    following = laptop.start("job", "logs", "-f", waiting)
    until(lambda: (laptop.state / "gridtui/dispatcher.json").exists() and laptop.ask(LIST_CHANNELS), timeout=60)
    laptop.call("job", "hold", waiting)
    laptop.ask("rm /tmp/slow")
    until(lambda: len(list(laptop.project.glob("result*"))) == 2, timeout=60)
    laptop.call("job", "release", waiting)
    assert following.wait(60).stdout == "hello\n"
