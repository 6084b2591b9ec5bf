"""How a job's files enter a project, without destroying the only copy of anything."""

import json
import os
import random
import sqlite3
import time
from contextlib import closing

import pytest

from gridtui.jobs.files import projects
from gridtui.jobs.files.replacement import ReplacementGuard
from gridtui.jobs.files.results import incoming_directory, merge_rank
from gridtui.jobs.model import AttemptKey, JobId, Spec
from gridtui.jobs.queue import Queue
from gridtui.jobs.spec import Submission
from gridtui.jobs.staging.snapshots import attach_snapshots

from .test_projects import list_sent, write

pytestmark = pytest.mark.invariant
ASIDE = ".gridtui/replaced/1"


def read(folder):
    paths = (path for path in folder.rglob("*") if path.is_file() and path.name != ".gitignore")
    return {str(path.relative_to(folder)): path.read_text() for path in paths}


@pytest.fixture
def project(tmp_path):
    write(tmp_path / "project", {".gitignore": "*.out*"})
    return tmp_path / "project"


async def submit(project):
    """Return a function that delivers the files of an attempt."""
    with Queue.open() as queue:
        async with attach_snapshots(
            [Submission(projects.prepare_project(Spec("x", project=str(project)), False))]
        ) as ready:
            key = AttemptKey(queue.id, JobId(*queue.submit_all(ready)), 1)
    time.sleep(0.015)  # noqa: ASYNC251 - a tick of the file clock

    def deliver(files, times=()):
        write(arrived := incoming_directory(project, key), files)
        for name, mtime in zip(files, times, strict=False):
            os.utime(arrived / name, (mtime, mtime))
        guard = ReplacementGuard(project, key)
        merge = projects.ProjectMerge(project, key, project.parent / f"record-{key.id}", guard)
        merge.run(list(files), None)
        return merge.withheld, guard.describe(str(project))

    return deliver


async def test_changes_come_back_without_destroying_local_ones(project):
    before = dict.fromkeys(("edited", "both", "both-1", "only-here", "old.out", "later.out", ".git/config"), "a")
    write(project, before)
    deliver = await submit(project)
    write(project, local := dict.fromkeys(("both", "only-here", "later.out", "created"), "local"))
    names = [*before.keys() - {"both-1"}, "created", "new", "__pycache__/x", ".gridtui/x"]
    withheld, _ = deliver(dict.fromkeys(names, "job") | {"only-here": "a"})
    arrived = dict.fromkeys(("edited", "old.out", "new", "both-1-1", "later-1.out", "created-1"), "job")
    assert read(project) == before | local | arrived | {f"{ASIDE}/old.out": "a"}
    assert withheld == {".git/config", ".gridtui/x"}
    deliver({"old.out": "next attempt"})
    assert read(project / ASIDE) == {"old.out": "a", "old-2.out": "job"} and read(project)["old.out"] == "next attempt"


@pytest.mark.parametrize("names", [["r.out"], ["a.out/b/r"], ["a.out/1", "a.out/2"], ["[1] *.out "]])
async def test_the_advised_line_sends_the_file(project, names):
    write(project, dict.fromkeys([*names, "other.out"], "mine"))
    _, note = (await submit(project))(dict.fromkeys(names, "job"))
    write(project, {".gridtuiignore": note.partition(".gridtuiignore: ")[2]})
    assert f" {ASIDE}/," in note and list_sent(project) == {*names, ".gitignore", ".gridtuiignore"}


@pytest.mark.parametrize(
    ("name", "is_written_meanwhile", "places"),
    [
        ("r.db", False, (f"{ASIDE}/r.db", "r.db")),
        ("r.out", False, (f"{ASIDE}/r.out", "r.out")),
        ("r.db", True, ("r.db", "r-1.db")),
    ],
)
async def test_a_database_and_its_journal_stay_together(project, tmp_path, name, is_written_meanwhile, places):
    def count(path, rows=0):
        with closing(sqlite3.connect(path)) as database:
            database.executescript("CREATE TABLE IF NOT EXISTS t (x);" + "INSERT INTO t VALUES (1);" * rows)
            return database.execute("SELECT count(*) FROM t").fetchone()[0]

    count(tmp_path / "job", 5)
    with closing(sqlite3.connect(project / name)) as local:
        local.executescript("PRAGMA journal_mode = wal; CREATE TABLE t (x); INSERT INTO t VALUES (1)")
        deliver = await submit(project)
        local.executescript("INSERT INTO t VALUES (1)" * is_written_meanwhile)
        deliver({name: (tmp_path / "job").read_bytes()})
    assert [count(project / place) for place in places] == [1 + is_written_meanwhile, 5]


async def test_only_installed_files_belong_to_an_environment(project):
    installed = dict.fromkeys(("v/pyvenv.cfg", "v/bin/activate", "v/bin/tool", "v/share/t.1", "c/lib/libz.so"), "")
    installed["v/lib/python3.12/site-packages/t-1.dist-info/RECORD"] = "../../../bin/tool,,\n../../../share/t.1,,\n"
    installed["c/conda-meta/z.json"] = json.dumps({"files": ["lib/libz.so"]})
    results = dict.fromkeys(("v/result", "v/bin/mine", "v/lib/mine", "c/result", "c/lib/mine"), "1")
    (await submit(project))(installed | results)
    assert read(project) == results


async def test_times_of_a_fast_clock_keep_their_order_and_precede_the_next_edit(project):
    write(project, {"rebuilt": "same"})
    (await submit(project))({"old": "", "object": "", "rebuilt": "same"}, [5, time.time() + 900, time.time() + 901])
    old, first, second = ((project / name).stat().st_mtime_ns for name in ("old", "object", "rebuilt"))
    assert 5e9 == old < first < second <= time.time_ns()


@pytest.mark.parametrize("seed", range(5))
async def test_only_content_that_the_job_saw_can_vanish(project, seed):
    pick = random.Random(seed)
    jobs = []
    names = ["a", "a-1", "a-2", "b.out", "b-1.out", "d/c", "d.out/e"]
    for step in range(25):
        files = {name: f"{step} {name}" for name in pick.sample(names, 3)}
        if not jobs or pick.random() < 0.2:
            jobs.append((await submit(project), {read(project).get(name) for name in list_sent(project)}))
        elif pick.random() < 0.4:
            write(project, files)
        else:
            deliver, seen = pick.choice(jobs)
            before = read(project)
            deliver(files)
            replaceable = seen & {before.get(name) for name in files}
            assert {*before.values(), *files.values()} - replaceable <= set(read(project).values())


def test_a_rank_replaces_no_file_of_another(tmp_path):
    write(tmp_path, {"all/x": "a", "all/x.rank1": "b", "rank/x": "c"})
    names = merge_rank(tmp_path / "rank", tmp_path / "all", 1, ["x"], ["x", "x.rank1"])
    assert [(tmp_path / "all" / name).read_text() for name in names] == ["a", "b", "c"]
