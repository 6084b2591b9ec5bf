"""A scan gives one state of a project, also if the project changes meanwhile."""

import hashlib
import os
import shutil
import time

import pytest

from gridtui.jobs.staging.model import InputFile
from gridtui.jobs.workspaces import scan
from gridtui.jobs.workspaces.reader import ProjectReader
from gridtui.jobs.workspaces.record import ProjectRecord
from gridtui.jobs.workspaces.scan import ProjectSource, scan_project

from .test_projects import write


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    write(tmp_path / "top", {"a/1": "old", "a/2": "old", "b/3": "old", "log": "x", "z": "old"})
    return tmp_path / "top"


def hash_file(path):
    with open(path, "rb") as file:
        return hashlib.sha256(file.read()).hexdigest()


def take(project, on_read=lambda name: None):
    """Return the digests by name, and the notes."""

    def read(path, is_copied):
        on_read(os.path.relpath(path, project))
        return hash_file(path), os.stat(path)

    source = ProjectSource(str(project), "", (), (), (), is_fresh=False, is_copied=False)
    with ProjectRecord(source.root).lock("scan"):
        result = scan_project(source, read, list_stored=set)
    digests = {name: entry.digest for name, entry in result.tree.entries.items() if isinstance(entry, InputFile)}
    return digests, result.notes


def list_actual(project):
    return {str(path.relative_to(project)): hash_file(path) for path in project.rglob("*") if path.is_file()}


def once(name, change):
    """Return a hook that calls `change` when it first gets this name."""
    pending = [change]

    def hook(current):
        if current == name and pending:
            time.sleep(0.02)  # until the file system's clock has ticked
            pending.pop()()

    return hook


def replace_folder(project):
    shutil.rmtree(project / "b")
    (project / "b").write_text("a file")


CHANGES = {
    "edits": lambda project: write(project, {"z": "new", "b/3": "new"}),
    "rename": lambda project: (project / "b/3").rename(project / "a/0"),
    "folder becomes file": replace_folder,
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_a_change_during_the_reading_is_taken_whole(project, change):
    digests, notes = take(project, once("a/1", lambda: change(project)))
    assert digests == list_actual(project)
    assert notes["rescanned"]
    assert "unsteady" not in notes


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
@pytest.mark.parametrize("moment", ["log", "a/1"])
def test_a_change_during_the_listing_is_taken_whole(project, monkeypatch, change, moment):
    take(project)
    hook = once(moment, lambda: change(project))
    look_up = ProjectReader.look_up

    def look_up_after_hook(reader, path, name):
        hook(name)
        return look_up(reader, path, name)

    monkeypatch.setattr(ProjectReader, "look_up", look_up_after_hook)
    digests, _ = take(project)
    assert digests == list_actual(project)


def test_a_project_that_keeps_changing_is_named(project):
    def rewrite(name):
        for other in ("a/1", "b/3"):
            (project / other).write_text(f"{time.time_ns()}")

    rewrite("")  # so that they keep their size, and do not look like logs
    _, notes = take(project, rewrite)
    assert set(notes["unsteady"]) == {"a/1", "b/3"}


def test_a_single_edit_that_the_job_gets_is_noted(project, monkeypatch):
    monkeypatch.setattr(scan, "_INSTANT", 0)
    digests, notes = take(project, once("log", lambda: write(project, {"z": "old, and longer"})))
    assert digests == list_actual(project)
    assert notes["rescanned"]


def test_a_growing_log_is_no_change(project, monkeypatch):
    monkeypatch.setattr(scan, "_INSTANT", 0)

    def append(name):
        with (project / "log").open("a") as log:
            log.write("more")

    _, notes = take(project, append)
    assert not {"rescanned", "unsteady"} & notes.keys()


def test_gridtuis_own_test_file_causes_no_second_scan(project, monkeypatch):
    time.sleep(0.1)
    scans = []
    run = scan._Scanner.run

    def run_with_token(scanner, delivered):
        time.sleep(0.02)
        scans.append(project / f".gridtui-{len(scans)}")
        scans[-1].touch()
        return run(scanner, delivered)

    monkeypatch.setattr(scan._Scanner, "run", run_with_token)
    take(project)
    assert len(scans) == 1
