"""What `clean` must not delete, above all in a home that this node shares with the host `other`."""

import json
import os
import shutil
import sqlite3
import threading
from contextlib import closing
from pathlib import Path

import pytest

from gridtui.jobs import Spec
from gridtui.jobs.model import JobId, Placement, SandboxLevel
from gridtui.jobs.queue import Queue

from ..program import Program

pytestmark = pytest.mark.invariant
BOOT = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
KEY = "0123abcd.1.-.1"
RUN = {"run/other@b/levels": ""}
BACKLOG = {f"backlog/0123abcd@other/000000,k,{KEY}": "", "backlog/0123abcd@other/feeder": "1 x b"}
ENDED = {"spool/OWN.1.-.1/ended": ""}
LEFT_FILES = "UPDATE job SET state = 'succeeded'; UPDATE attempt SET kept = '[[], 1, 1]'"
ADOPTED = "UPDATE inventory SET epoch = 7"


@pytest.fixture
def program(tmp_path):
    with Program(tmp_path) as program:
        hosts = {name: {"ansible_connection": "local"} for name in "ab"}
        program.env["GRIDTUI_INVENTORY"] = str(program.inventory(json.dumps({"all": {"hosts": hosts}})))
        del program.env["XDG_STATE_HOME"]
        yield program


def clean(program, files, sql, *options):
    """The queue OWN has job 1 on `b`. Only a dry run, because `clean` also removes files outside the home."""
    (state := program.home / ".local/state/gridtui").mkdir(parents=True, exist_ok=True)
    state.chmod(0o700)
    with Queue.open(state) as queue, closing(sqlite3.connect(state / "queue.db")) as database:
        queue.dispatch.hand_over([Placement(JobId(queue.submit(Spec("true"))), "b", SandboxLevel.PLAIN)], 2e9)
        database.executescript(sql)
    for name, text in files.items():
        (path := state / "jobs" / name.replace("OWN", queue.id)).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text and f"{text}\n")
    done = program.run("clean", "--dry-run", "-w", "a", *options)
    shutil.rmtree(state)
    return done


@pytest.mark.parametrize(
    ("files", "sql", "reason"),
    [
        (RUN | {f"spool/{KEY}/keeper": "1 x 0 b plain"}, "", "may be running on other"),
        ({f"spool/{KEY}/keeper": f"1 x 0 {BOOT} plain", f"run/other@{BOOT}/live/{KEY}": ""}, "", "running on other"),
        ({f"spool/{KEY}/keeper": ""}, "", "is running"),
        (RUN | BACKLOG, "", "handed over to other"),
        ({"backlog/OWN@other/000000,k,OWN.1.-.1": ""}, "", "job 1 is active"),
        ({"kept/OWN.1.-.1/report": ""}, LEFT_FILES, "not selected"),
        ({f"../slurm/{KEY}/node": "other"}, "", "has not ended"),
        ({f"../htcondor/0123abcd/{KEY}/events": "000"}, "", "has not ended"),
    ],
)
def test_force_does_not_delete_the_work_of_other_nodes(program, files, sql, reason):
    done = clean(program, files, sql, "--force")
    assert (done.status, reason in done.stdout) == (1, True), done


@pytest.mark.parametrize(
    ("files", "sql"),
    [
        (BACKLOG, ""),  # its node has rebooted
        (ENDED, f"{LEFT_FILES}, node = 'a'"),
        (ENDED, "UPDATE job SET state = 'queued'; UPDATE attempt SET lost = 1, node = 'a'"),
        ({"spool/OWN.2.-.1/ended": ""}, ADOPTED),
        ({"replicas/OWN/0/queue.db": ""}, ADOPTED),
        ({"replicas/OWN/0/queue.db": ""}, ""),
        ({"controllers/OWN": "7 ada@desk"}, ""),
    ],
)
def test_what_may_be_the_only_copy_needs_force(program, files, sql):
    assert "--force" in clean(program, files, sql).stdout
    assert clean(program, files, sql, "--force").status == 0


@pytest.mark.parametrize("starts_job", [False, True])
def test_waits_for_the_feeder_of_an_emptied_backlog(program, starts_job):
    def end_feeder_after_first_look():
        with feeder.open("w") as fifo:
            if starts_job:
                (attempt := feeder.parents[2] / "spool" / KEY).mkdir(parents=True)
                (attempt / "keeper").write_text("1 x 0 b plain\n")
            feeder.unlink()
            fifo.write("1 x b\n")

    feeder = program.home / ".local/state/gridtui/jobs/backlog/0123abcd@other/feeder"
    feeder.parent.mkdir(parents=True)
    os.mkfifo(feeder)
    threading.Thread(target=end_feeder_after_first_look, daemon=True).start()
    done = clean(program, RUN, "")
    assert (done.status, "may be running on other" in done.stdout) == (int(starts_job), starts_job), done


def test_collected_and_dead_attempts_are_removed(program):
    dead = {"spool/OWN.2.-.1/keeper": "1 x 0 c plain", f"run/{os.uname().nodename}@c/live/OWN.2.-.1": ""}
    done = clean(
        program,
        RUN | ENDED | dead | {"replicas/OWN/0/queue.db": ""},
        "UPDATE job SET state = 'succeeded'; UPDATE total SET jobs = 0",
    )
    assert (done.status, "jobs/spool" in done.stdout) == (0, True), done
