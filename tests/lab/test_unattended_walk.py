"""Random sequences of what people and machines do to handed-over jobs. CI always runs this module, so keep it short.

A second inventory uses the same queue meanwhile. Its node names lead to other machines, with another login.

A longer walk: GRIDTUI_WALK=SEED:STEPS pytest -s tests/lab/test_unattended_walk.py
"""

import json
import os
import random
import shutil
import signal
import time
from collections import Counter
from pathlib import Path

import pytest

from ..waiting import until
from .lab import narrate
from .test_unattended import JOBS, LIST_CHANNELS, NODES
from .test_unattended import laptop as laptop

SEED, STEPS = map(int, os.environ.get("GRIDTUI_WALK", "1:15").split(":"))


class Home:
    """The second inventory. Its node1 and node2 are the lab's node2 and node3, as the login `grid`."""

    def __init__(self, laptop):
        self.laptop = laptop
        self.numbers = []
        group = json.loads(Path(laptop.env["GRIDTUI_INVENTORY"]).read_text())["lab"]
        hosts = {"node1": group["hosts"]["node2"], "node2": group["hosts"]["node3"]}
        variables = {name: value for name, value in group["vars"].items() if name.startswith("ansible_")}
        variables |= {"ansible_user": "grid", "gridtui_slots": 8}
        self.inventory = laptop.inventory(json.dumps({"home": {"hosts": hosts, "vars": variables}}), "home.yaml")
        self.project = laptop.folder / "diary"
        self.project.mkdir()
        (self.project / "private").write_text("only-for-home")
        (laptop.project / "private").write_text("only-for-lab")

    def call(self, *words):
        done = self.laptop.run("-i", self.inventory, *words, cwd=self.project, timeout=240)
        assert done.status == 0, done
        return done

    def submit(self):
        work = "echo $GRIDTUI_JOB >>~/ran; sleep 1; echo only-for-home >result$GRIDTUI_JOB"
        self.numbers.append(self.call("run", "--detach", "--array", "1-3", "--", work).stdout.strip())

    def check(self):
        """Each job, its project and the copy of its queue are only in the homes of its own inventory."""
        ask = self.laptop.ask
        assert not ask("ls /home/grid/ran /home/grid/.local/state/gridtui", ["node1"])
        assert {id.partition(".")[0] for id in ask("cat /home/grid/ran")} <= set(self.numbers)
        assert {id.partition(".")[0] for id in self.laptop.list_starts()}.isdisjoint(self.numbers)
        assert not ask("grep -rlD skip only-for-home /home/lab; grep -rlD skip only-for-lab /home/grid")


class Walk:
    """Attempts are named NUMBER.INDEX.ATTEMPT here."""

    def __init__(self, laptop, seed):
        self.laptop = laptop
        self.call = laptop.call
        self.random = random.Random(seed)
        self.numbers = []
        self.cancelled = set()
        self.moving = set()
        self.stopped = {}
        """By submission or node: the attempts that had begun when the request was confirmed."""
        self.undo = []
        self.home = Home(laptop)

    def list_jobs(self):
        return [job for job in self.laptop.list_jobs() if job["id"].partition(".")[0] not in self.home.numbers]

    def use_home(self):
        self.kill(self.home.submit)  # while the lab has a dispatcher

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
        done = dispatcher.wait()
        assert done.status == -signal.SIGKILL, done
        until(lambda: not self.laptop.ask(LIST_CHANNELS), timeout=30)
        # A job that was just moving to another node waits for the next dispatcher.
        if moving := self.find_missing() - self.moving:
            narrate(f"killed during a move: {[job for job in self.list_jobs() if job['id'] in moving]}")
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
        self.home.call("job", "adopt")

    def find_missing(self):
        """Return the jobs that the queue has on a node that does not know them."""
        jobs = [job for job in self.list_jobs() if job["state"] in ("queued", "starting", "running", "frozen")]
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
        self.home.check()
        self.moving |= {
            job["id"] for job in self.list_jobs() if job["state"] == "queued" and job["exit"]
        }  # failed on a drained node
        assert self.find_missing() <= self.moving
        waiting = {node: self.list_attempts("backlog/*/*,*", [node]) for node in NODES}
        for node in filter(waiting.get, NODES):
            is_frozen = "frozen" in "".join(self.laptop.ask(f"cat {JOBS}/spool/*/state", [node]))
            until(
                lambda: is_frozen or self.list_attempts("backlog/*/*,*", [node]) != waiting[node],  # noqa: B023
                timeout=90,
            )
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
    walk = Walk(laptop, SEED)
    steps = []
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
        "use_home",
    ]
    walk.home.submit()
    while len(steps) < STEPS:
        steps += walk.random.sample(kinds, len(kinds))
    for step in steps[:STEPS]:
        if not walk.list_attempts("backlog/*/*,*"):
            walk.submit()
        narrate(step)
        getattr(walk, step)()
        walk.check()
    walk.resume()
    laptop.call("job", "wait", *walk.numbers, status=(0, 1))
    walk.home.call("job", "wait")
    walk.check()
    for job in laptop.list_jobs():
        number = job["id"].partition(".")[0]
        project = walk.home.project if number in walk.home.numbers else laptop.project
        if number not in walk.cancelled:
            assert job["state"] == "succeeded" and (project / f"result{job['id']}").exists(), job
    narrate(f"{len(laptop.list_starts())} attempts")
