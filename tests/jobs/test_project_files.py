"""Which contents a job's snapshot has, and how a damaged one is repaired."""

import asyncio
import shlex
import sqlite3
import subprocess
from contextlib import closing, nullcontext
from pathlib import Path

import pytest

import gridtui
from gridtui.errors import InputError
from gridtui.jobs.files.projects import prepare_project
from gridtui.jobs.model import Input, Spec, get_checkout
from gridtui.jobs.queue import Queue
from gridtui.jobs.spec.submission import Submission
from gridtui.jobs.staging import secret_files, snapshots
from gridtui.jobs.staging.model import InputFile
from gridtui.jobs.workspaces.paths import describe_project_paths, find_paths
from gridtui.settings import state_folder
from tests.jobs.test_projects import write

pytestmark = pytest.mark.needs("git")
SECRET = b"TOKEN=hidden\n"


def git(folder, *words):
    return subprocess.check_output(["git", "-c", "user.name=t", "-c", "user.email=t@example.net", *words], cwd=folder)


@pytest.fixture
def project(tmp_path):
    write(tmp_path / "top", {"main.c": "code", "conf/keys": SECRET, "conf/other": "public"})
    git(tmp_path / "top", "init", "-q")
    return tmp_path / "top"


async def submit(*, has_workspace=True, **fields):
    """Return the specification with its snapshot."""
    spec = Spec("true", **fields)
    if spec.project:
        spec = prepare_project(spec, False, has_workspace=has_workspace)
    async with snapshots.attach_snapshots([Submission(spec)]) as (ready,):
        return ready.spec


def read_snapshot(snapshot):
    entries, sources = snapshots.load(snapshot)
    return {entry.name: Path(sources[entry.digest]).read_bytes() for entry in entries if isinstance(entry, InputFile)}


async def test_a_secret_file_of_an_earlier_release_stays_here(project, tmp_path):
    with Queue.open() as queue:
        queue.submit_all([Submission(Spec("true", secret_files=(str(project / "conf/keys"),)), held=True)])
        queue._database.rows("UPDATE queue SET last_unbound = 1")  # as the migration does
    (tmp_path / "hosts").write_text("here ansible_connection=local\n")
    async with gridtui.connect_async(tmp_path / "hosts") as fleet:
        job = await fleet.submit("true", project=str(project), hold=True)
    with Queue.open() as queue:
        contents = read_snapshot(queue.spec(int(job.id)).snapshot).values()
    assert b"public" in contents and SECRET not in contents


async def test_a_script_is_told_of_a_secret_file_that_its_job_lacks(project, tmp_path, caplog):
    await submit(secret_files=(str(project / "conf/keys"),))
    (tmp_path / "hosts").write_text("here ansible_connection=local\n")
    async with gridtui.connect_async(tmp_path / "hosts") as fleet:
        await fleet.submit("true", project=str(project), hold=True)
    assert f"stay here: {project}/conf/keys;" in caplog.text


@pytest.mark.parametrize("how", ["workspace", "scheduler", "input", "data", "checkpoint", "link", "moved", "edited"])
async def test_no_later_job_gets_a_secret_file(project, tmp_path, how):
    await submit(secret_files=(str(project / "conf/keys"),))
    if how == "moved":
        project = project.rename(tmp_path / "new")
    if how == "edited":
        write(project, {"conf/new": SECRET})
        (project / "conf/new").rename(project / "conf/keys")
    if how == "link":
        write(tmp_path, {"second/other": "public"})
        (tmp_path / "second/.env").symlink_to(project / "conf/keys")
        project = tmp_path / "second"
    fields = {
        "scheduler": {"has_workspace": False},
        "input": {"project": "", "inputs": (Input(str(project), "all"),)},
        "data": {"data": (str(project / "conf"),)},
        "checkpoint": {"checkpoints": ("conf/*",)},
    }
    spec = await submit(**{"project": str(project), **fields.get(how, {})})
    data = snapshots.read_notes(spec.snapshot).get("data", {})
    contents = [content for name in (spec.snapshot, *data.values()) for content in read_snapshot(name).values()]
    assert b"public" in contents and SECRET not in contents


@pytest.mark.parametrize(
    ("change", "name"),
    [
        ("sed -i s/hidden/hidden2/ top/conf/keys; mv top new", "conf/keys"),
        ("cp -r top new", "conf/keys"),
        ("cp -r top new; echo 'no assignment' >>new/conf/keys", "conf/keys"),
        ("cp -r top new; rm new/conf/keys; ln top/conf/keys new/linked", "linked"),
        (
            "cp -r top new; rm new/conf/keys; sed -i s/hidden/hidden2/ top/conf/keys; ln top/conf/keys new/linked",
            "linked",
        ),
        ("mv top new; mv new/conf/keys new/renamed", "renamed"),
        ("cp -r top new; rm new/conf/keys", ""),
        ("cp -r top new; echo >new/conf/keys", ""),
    ],
)
async def test_a_secret_file_is_recognised_at_another_place(project, tmp_path, change, name):
    git(project, "add", ".")
    git(project, "commit", "-qm", "1")
    await submit(secret_files=(str(project / "conf/keys"),))
    await asyncio.to_thread(subprocess.run, change, shell=True, cwd=tmp_path, check=True)
    spec = await submit(project=str(tmp_path / "new"))
    sent = read_snapshot(spec.snapshot)
    write(tmp_path / "node", sent)
    objects = git(tmp_path / "node", "cat-file", "--batch-all-objects", "--batch")
    assert b"public" in objects
    assert b"hidden" not in b"".join((objects, *sent.values()))
    assert secret_files.list_withheld(spec) == ([f"{tmp_path}/new/{name}"] if name else [])


async def test_a_file_that_only_has_the_name_or_the_variables_of_a_secret_file_is_sent(project):
    await submit(secret_files=(str(project / "conf/keys"),))
    write(project, {"piano/keys": "COUNT=88\n", "conf/keys.example": "TOKEN=yours\n"})
    sent = read_snapshot((await submit(project=str(project))).snapshot)
    assert {"piano/keys", "conf/keys.example"} <= sent.keys()


@pytest.mark.parametrize("content", [SECRET, b"hidden==\n", b'KEY="a\nhidden=b"\n'])
async def test_the_list_of_secret_files_has_no_secret(project, content):
    write(project, {"conf/keys": content})
    await submit(secret_files=(str(project / "conf/keys"),))
    stored = (state_folder() / "jobs/secret-files.json").read_text()
    assert "hidden" not in stored.replace(str(project), "")


@pytest.mark.parametrize("content", ["", '{"files": {"/', "[]"])
async def test_no_folder_is_sent_while_the_list_of_secret_files_is_damaged(project, content):
    await submit(secret_files=(str(project / "conf/keys"),))
    (state_folder() / "jobs/secret-files.json").write_text(content)
    for _ in range(2):
        with pytest.raises(InputError, match="cannot tell which files have secrets"):
            await submit(project=str(project))


@pytest.mark.parametrize("change", ["true", "git rm -q --cached conf/keys", "rm conf/keys", "git rm -q conf/keys"])
async def test_the_jobs_repository_has_no_version_of_a_secret_file(project, tmp_path, change):
    git(project, "add", ".")
    git(project, "commit", "-qm", "1")
    await submit(project=str(project), secret_files=(str(project / "conf/keys"),))
    await asyncio.to_thread(subprocess.run, change, shell=True, cwd=project, check=True)
    write(tmp_path / "node", read_snapshot((await submit(project=str(project))).snapshot))
    objects = git(tmp_path / "node", "cat-file", "--batch-all-objects", "--batch")
    assert b"public" in objects and SECRET not in objects


@pytest.mark.parametrize("name", ["top", "my top", "link"])
@pytest.mark.parametrize(
    ("words", "fix"),
    [
        (["save.py", "{}/results"], "results"),
        (["save.py", "--out={}/results"], "results"),
        (["save.py", "hydra.run.dir={}/a/b"], "a/b"),
        (["save.py", "{}"], "."),
        (["save.py", "{}/out/x"], "out/x"),
        (["sh", "-c", "make && ./a >'{}/log'"], "log"),
        (["python3", "-c", "import os; open('{}/r', 'w')"], "r"),
        (["save.py", "{}-old/results"], ""),
        (["save.py", "/backup{}/results"], ""),
        (["curl", "https://example.net{}/results"], ""),
        (["sh", "-c", "save.py $PWD/results 1/2 /dev/null"], ""),
    ],
)
def test_an_absolute_path_into_the_project_gets_a_warning(tmp_path, name, words, fix):
    project = tmp_path / name.replace("link", "top")
    project.mkdir()
    (tmp_path / "link").symlink_to(project)
    (project / "out").symlink_to(tmp_path)
    command = shlex.join(word.format(tmp_path / name) for word in words)
    assert describe_project_paths(Spec(command, project=str(project))).partition("fix: write ")[2] == fix


@pytest.mark.parametrize(
    ("command", "paths"),
    [
        ("gcc -o/a/b x.c 2>/dev/null >/tmp/log", ["/a/b", "/tmp/log"]),
        ("PYTHONPATH=/a:/b save --to ~/x $HOME/y /c/run_$SEED.csv", ["/a", "/b", "~/x", "~/y", "/c/run_"]),
        ("optuna --storage sqlite:////a/s.db --url http://host/x", ["/a/s.db"]),
        ("#!/bin/sh\n# it's in /old\nsed s/a/b/ ../x $(pwd)/y ${D}/z >/new", ["/new"]),
    ],
)
def test_absolute_paths_are_found_in_shell_text(command, paths):
    assert find_paths(Spec(command)) == paths


def list_copies(spec):
    return [Path(path) for path in snapshots.load(spec.snapshot)[1].values()]


@pytest.mark.parametrize("size", [10, 2 << 20])
async def test_the_next_submission_replaces_a_damaged_copy(project, size):
    write(project, {"main.c": b"x" * size})
    inputs = (Input(str(project / "main.c"), "main.c"),)
    (copy,) = list_copies(await submit(inputs=inputs))
    for path in (copy, *copy.parent.parent.glob("snapshots/*")):
        path.write_bytes(bytes(path.stat().st_size))
    assert read_snapshot((await submit(inputs=inputs)).snapshot) == {"main.c": b"x" * size}


async def test_a_damaged_copy_is_not_replaced_by_an_edited_file(project):
    spec = await submit(project=str(project))
    for copy in list_copies(spec):
        copy.write_text("damage")
    write(project, {"main.c": "edit"})
    with pytest.raises(InputError, match=r"the stored copy of main\.c is damaged"):
        snapshots.repair(spec.snapshot, spec.inputs, get_checkout(spec).root)
    write(project, {"main.c": "code"})
    await submit(project=str(project))
    assert b"damage" not in read_snapshot(spec.snapshot).values()


async def test_a_database_goes_with_its_ignored_journal(project, tmp_path):
    write(project, {".gitignore": "*-wal\n*-shm\n", "notes-wal": ""})
    with closing(sqlite3.connect(project / "r.db")) as database:
        database.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t (x); INSERT INTO t VALUES (1)")
        write(tmp_path / "node", read_snapshot((await submit(project=str(project))).snapshot))
    with closing(sqlite3.connect(tmp_path / "node/r.db")) as database:
        assert database.execute("SELECT x FROM t").fetchall() == [(1,)]
    assert not (tmp_path / "node/notes-wal").exists()


@pytest.mark.parametrize("is_ahead", [False, True])
async def test_a_job_that_updates_a_submodule_does_not_empty_it(project, tmp_path, is_ahead):
    git(project, "add", ".")
    git(project, "commit", "-qm", "1")
    git(project, "-c", "protocol.file.allow=always", "submodule", "-q", "add", project, "lib")
    if is_ahead:
        write(project, {"lib/main.c": "new"})
        git(project / "lib", "commit", "-qam", "2")
    write(tmp_path / "node", read_snapshot((await submit(project=str(project))).snapshot))
    with pytest.raises(subprocess.CalledProcessError) if is_ahead else nullcontext():
        git(tmp_path / "node", "submodule", "update", "--init", "--recursive")
    assert (tmp_path / "node/lib/main.c").exists()
