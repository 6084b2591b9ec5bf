"""Handed-over jobs through a night: one ordinary evening, and random sequences of what people and machines do.

A longer walk: GRIDTUI_WALK=SEED:STEPS pytest tests/lab/test_unattended.py -k walk -s
"""

import json
import os
import random
import shutil
import signal
import time
from collections import Counter

import pytest
import yaml

from ..cli.terminal import Terminal
from ..program import Program
from ..waiting import until
from .lab import narrate

NODES = ("node1", "node2", "node3")
JOBS = "/home/lab/.local/state/gridtui/jobs"
UNITS = "/home/lab/.config/systemd/user"
LIST_CHANNELS = f'cat {JOBS}/run/*/ears/*/main | while read id start; do grep -l " $start " /proc/$id/stat; done'
SEED, STEPS = map(int, os.environ.get("GRIDTUI_WALK", "1:14").split(":"))


class Controller(Program):
    def __init__(self, lab, folder):
        super().__init__(folder)
        self.lab, self.project = lab, folder / "project"
        self.project.mkdir()
        group, container = (
            yaml.safe_load(lab.inventory.read_text())["lab"],
            lab.node("node1").container.replace("node1", "$1"),
        )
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
        laptop.ask(f"rm -rf /home/lab/ran {JOBS} {UNITS}; loginctl enable-linger lab")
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
    until(lambda: laptop.ask(LIST_CHANNELS, ["node2"]), timeout=30)
    lab.stop("node2")
    laptop.call("job", "wait")
    lab.start("node2")
    until(lambda: not laptop.ask(f"ls {JOBS}/backlog"), timeout=90)
    assert len(laptop.list_starts(["node2"])) == 2 and len(list(laptop.project.glob("result*"))) == 18


@pytest.mark.timeout(200)
def test_a_cancel_names_a_lost_node_and_reaches_it_later(lab, laptop):
    laptop.settings("[jobs]\nlost_after = 5")
    laptop.detach(18, "sleep 300")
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


class Walk:
    """Attempts are named NUMBER.INDEX.ATTEMPT here."""

    def __init__(self, laptop, seed):
        self.laptop, self.call, self.random = laptop, laptop.call, random.Random(seed)
        self.numbers, self.cancelled, self.moving = [], set(), set()
        self.stopped = {}
        """By submission or node: the attempts that had begun when the order was confirmed."""
        self.undo = []

    def list_attempts(self, pattern, nodes=NODES):
        paths = self.laptop.ask(f"cd {JOBS}; ls -d {pattern}", nodes)
        return {path.removesuffix("/keeper").rpartition("/")[2].split(".", 1)[1] for path in paths}

    def record_stop(self, target):
        self.stopped.setdefault(target, self.list_attempts("spool/*/keeper") | set(self.laptop.list_starts()))

    def submit(self):
        work = f"sleep {self.random.choice([1, 3, 4])}; [ $((GRIDTUI_INDEX % 5)).$GRIDTUI_ATTEMPT != 0.1 ] || exit 3"
        done = self.laptop.detach(self.random.randint(15, 30), work, "--retries", "1")
        assert "only while" not in done.stderr, done
        self.numbers.append(done.stdout.strip())

    def hand_over(self):
        work = "echo $GRIDTUI_JOB.$GRIDTUI_ATTEMPT >>~/ran; sleep 3; echo x >result$GRIDTUI_JOB"
        files = "--output", "result*", "--into", self.laptop.project
        self.numbers.append(
            self.call("job", "submit", "--array", "1-12", "--sandbox", "plain", *files, "--", work).stdout.strip()
        )
        self.call("job", "handover", status=(0, 1))

    def cancel(self):
        self.call("job", "cancel", number := self.random.choice(self.numbers[-2:]))
        self.record_stop(number)
        self.cancelled.add(number)

    def hold(self):
        self.call("job", "hold", number := self.random.choice(self.numbers[-2:]))
        self.record_stop(number)
        self.undo.append(("job", "release", number))

    def drain(self):
        if self.stopped.keys().isdisjoint(NODES):
            do, undo = self.random.choice(
                [(("job", "drain"), ("job", "undrain")), (("maintenance",), ("maintenance", "--end"))]
            )
            self.call(*do, node := self.random.choice(NODES))
            self.record_stop(node)
            self.undo.append((*undo, node))

    def resume(self):
        while self.undo:
            self.call(*(words := self.undo.pop()))
            if words[-1] not in self.cancelled:
                self.stopped.pop(words[-1], None)

    def kill(self, meanwhile=None):
        dispatcher = self.laptop.start("job", "dispatch", "--standby")
        time.sleep(self.random.uniform(0, 3))
        (meanwhile or self.random.choice([self.submit, self.cancel, self.hold, self.drain, self.resume, list, list]))()
        time.sleep(self.random.uniform(0, 3))
        dispatcher.send(signal.SIGKILL)
        assert (done := dispatcher.wait()).status == -signal.SIGKILL, done
        until(lambda: not self.laptop.ask(LIST_CHANNELS), timeout=30)
        # A job that was just moving to another node waits for the next dispatcher.
        if moving := self.find_missing() - self.moving:
            narrate(f"killed during a move: {[job for job in self.laptop.list_jobs() if job['id'] in moving]}")
        assert len(moving) <= 4, "more than the free slots of two nodes"
        self.moving |= moving

    def reboot(self):
        self.laptop.ask(f"rm -f {JOBS}/backlog/*/attended")  # saves the minute that a node waits for its dispatcher
        self.laptop.lab.restart(self.random.choice(NODES))

    def sleep(self):
        node = self.random.choice([name for name in NODES if name not in self.stopped])
        if self.list_attempts("backlog/*/*,*", [node]):
            self.call("sleep", "--force", node)

            def await_contact():
                until(lambda: self.laptop.lab.states()[node] == "running", timeout=60)
                until(lambda: self.laptop.ask(LIST_CHANNELS, [node]), timeout=90)

            self.kill(await_contact)

    def clean(self):
        self.call("clean", status=(0, 1))

    def adopt(self):
        self.call("job", "priority", "--to", "0", self.numbers[-1])  # a killed dispatcher may have left the copy behind
        for path in self.laptop.state.glob("gridtui/queue.db*"):
            shutil.move(path, self.laptop.folder / path.name)
        self.call("job", "adopt")

    def find_missing(self):
        """Return the jobs that the queue has on a node that does not know them."""
        jobs = [job for job in self.laptop.list_jobs() if job["state"] in ("queued", "starting", "running", "frozen")]
        known = {
            node: self.list_attempts("backlog/*/*,*", [node]) | self.list_attempts("spool/*/keeper", [node])
            for node in NODES
        }
        for node, attempts in known.items():
            waiting = {name.rpartition(".")[0] for name in self.list_attempts("backlog/*/*,*", [node])}
            assert waiting <= {job["id"] for job in jobs if job["node"] == node}, node
            assert all(attempts.isdisjoint(others) for other, others in known.items() if other != node)
        return {
            job["id"]
            for job in jobs
            if f"{job['id']}.{job['attempt']}" not in known.get(job["node"], ())
            and self.stopped.keys().isdisjoint((job["id"].partition(".")[0], job["node"]))
        }

    def check(self):
        self.moving |= {
            job["id"] for job in self.laptop.list_jobs() if job["state"] == "queued" and job["exit"]
        }  # failed on a drained node
        assert self.find_missing() <= self.moving
        waiting = {node: self.list_attempts("backlog/*/*,*", [node]) for node in NODES}
        for node in filter(waiting.get, NODES):
            is_frozen = "frozen" in "".join(self.laptop.ask(f"cat {JOBS}/spool/*/state", [node]))
            until(lambda: is_frozen or self.list_attempts("backlog/*/*,*", [node]) != waiting[node], timeout=90)  # noqa: B023
        starts = Counter(self.laptop.list_starts())
        assert set(starts.values()) <= {1}
        for target, begun in self.stopped.items():
            own = (
                self.laptop.list_starts([target])
                if target in NODES
                else [name for name in starts if name.startswith(f"{target}.")]
            )
            assert set(own) <= begun, target


@pytest.mark.invariant
@pytest.mark.timeout(300 + 40 * STEPS)
def test_a_random_walk(laptop):
    laptop.settings('[jobs]\nreplicas = "node[1-2]"\ngrace = 1')
    walk, steps = Walk(laptop, SEED), []
    kinds = [
        "submit",
        "hand_over",
        "cancel",
        "hold",
        "drain",
        "resume",
        "resume",
        "kill",
        "kill",
        "kill",
        "reboot",
        "sleep",
        "clean",
        "adopt",
    ]
    while len(steps) < STEPS:
        steps += walk.random.sample(kinds, len(kinds))
    for step in steps[:STEPS]:
        if not walk.list_attempts("backlog/*/*,*"):
            walk.submit()
        narrate(step)
        getattr(walk, step)()
        walk.check()
    walk.resume()
    laptop.call("job", "wait", status=(0, 1))
    walk.check()
    for job in laptop.list_jobs():
        if job["id"].partition(".")[0] not in walk.cancelled:
            assert job["state"] == "succeeded" and (laptop.project / f"result{job['id']}").exists(), job
    narrate(f"{len(laptop.list_starts())} attempts")
