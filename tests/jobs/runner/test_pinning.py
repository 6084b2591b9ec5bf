"""The links from which the files of a running sandboxed job are fetched (runner/pins.sh)."""

import subprocess

import pytest

from gridtui.jobs.runner import VERSION

KEY = "0123abcd.1.-.1"
OWN = ["-first", "a b/c/deep", "a b/second"]


@pytest.mark.parametrize("has_workspace", [False, True])
def test_only_files_inside_the_jobs_folder_are_linked(home, shell, tmp_path, has_workspace):
    attempt = home / "spool" / KEY
    attempt.mkdir(parents=True)
    work = tmp_path / "workspace/folder" if has_workspace else attempt / "work"
    for path in (*(work / name for name in OWN), tmp_path / "outside/inner/private"):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    (work / "directory").symlink_to(tmp_path / "outside")
    (work / "file").symlink_to(tmp_path / "outside/inner/private")
    if has_workspace:
        (attempt / "work").symlink_to(work)

    def pin(*names):
        command = [*shell.split(), home / f"runner-{VERSION}", "pin", KEY]
        lines = "".join(f"{name}\n" for name in names)
        reply = subprocess.run(command, input=lines, capture_output=True, text=True, check=True).stdout
        return sorted(line.removeprefix("./") for line in reply.splitlines()[1:])

    assert pin("directory", "file", "gone", *OWN, "directory/inner/private", "directory/new/name") == OWN
    assert not (tmp_path / "outside/new").exists()
    work.rename(work.with_name("moved"))
    work.symlink_to(tmp_path / "outside" if has_workspace else "moved")
    assert pin("inner/private") == []
    assert pin() == []
    assert not list(attempt.glob("pinned*"))
