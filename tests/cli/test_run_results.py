"""The results of `gridtui run` are right, or the user is told. The node is a server on this machine."""

import contextlib
import hashlib
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from tests import leftovers
from tests.cli.test_state import mounted
from tests.cli.test_workspace import git
from tests.jobs.test_projects import write
from tests.programs import need
from tests.ssh.openssh import Sshd
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.needs("sshd", "rsync", "git"), pytest.mark.timeout(120)]


@pytest.fixture(scope="module")
def sshd(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node")
    with Sshd(folder / "sshd") as sshd:
        yield sshd
    leftovers.end(folder)


@pytest.fixture
def project(tmp_path):
    write(tmp_path, {"top/input": "", "top/sub/input": ""})
    git(tmp_path / "top", "init", "-q")
    return tmp_path / "top"


def use_node(program, sshd, name):
    line = f"{sshd.inventory_line(name).strip()} gridtui_slots=4\n"
    program.env["GRIDTUI_INVENTORY"] = str(program.inventory(line, "hosts.ini"))


@pytest.fixture
def run(program, sshd, project):
    """With an input, the job gets a workspace although the node sees the project."""
    use_node(program, sshd, "n1")
    return partial(program.run, "run", "--input", "input", cwd=project)


def test_a_secret_file_stays_here_in_later_runs_unless_it_is_an_input(run, project):
    write(project, {".env": "TOKEN=hidden\n"})
    assert "stay here" not in run("--secret-file", ".env", "--", "true").stderr
    done = run("--", "[ ! -e ../.env ]", cwd=project / "sub")
    assert done.status == 0 and "stay here: ../.env; to send one on purpose: --input ../.env" in done.stderr
    done = run("--", "[ ! -e .env ]")
    assert done.status == 0 and "stay here" not in done.stderr
    assert run("--input", ".env", "--", "cat .env").stdout == "TOKEN=hidden\n"


def test_of_a_folder_with_products_only_the_rest_is_said_to_stay_here(run, project):
    write(project, {".gitignore": "out/\n"})
    assert run("--", "mkdir -p out/both; touch out/made out/both/made").status == 0
    write(project, {"out/mine": "", "out/both/mine": "", "out/own/deep/mine": ""})
    (project / "out/empty").mkdir()
    done = run("--", "find out -type f | sort")
    assert done.stdout == "out/both/made\nout/made\n"
    assert "stay here: out/own/, out/both/mine, out/mine; to send one: echo '!out/own' >>" in done.stderr


@pytest.mark.needs("unshare")
def test_results_at_an_absolute_path_are_named_unless_the_node_shares_it(program, run, project, tmp_path):
    def run_in(folder, *words):
        done = program.run("run", *words, cwd=folder)
        assert done.status == 0, done
        return done.stderr

    done = run("--", f"echo 1 | tee {project}/shared {tmp_path}/outside")
    assert "fix:" not in done.stderr and (project / "shared").exists()
    if subprocess.run(["unshare", "-m", "true"], capture_output=True, check=False).returncode:
        pytest.skip("cannot hide the project from the node")
    private = tmp_path / "private"
    folder = tmp_path / "private/project"
    write(folder, {"save.sh": f"mkdir -p {folder}; echo 1 >{folder}/fixed"})
    hide = "unshare", "-m", "sh", "-c", f'mount -t tmpfs none {private} && exec "$@"', "sh"
    with Sshd(tmp_path / "far", inside=hide, port=find_free_port()) as far:
        use_node(program, far, "far")
        notes = run_in(folder, "--", "mkdir", "-p", f"{folder}/results")
        assert "fix: write results" in notes and f": {folder}/results changed on far" in notes
        assert f": {folder} changed on far" in run_in(folder, "--", "sh save.sh")
        notes = run_in(folder, "--into", "o", "--env", f"OUT={private}/run1", "--", "echo 1 >$OUT.csv")
        assert f": {private}/run1.csv changed on far" in notes and "fix: write" not in notes
        assert "fix:" not in run_in(folder, "--", f"cat {private}/run1.csv >copy")
        done = program.run("job", "submit", "--project", ".", "--", f"echo 2 >{folder}/late", cwd=folder)
        assert "fix: write late" in done.stderr and f"{folder}/late changed" in program.run("job", "wait").stderr
    leftovers.end(tmp_path / "far")


@contextlib.contextmanager
def start_small_node(folder):
    """Yield a server that has 8 MiB for gridtui."""
    need("unshare")
    if subprocess.run(["unshare", "-m", "true"], capture_output=True, check=False).returncode:
        pytest.skip("cannot give the node a small disk")
    state = folder / "small/home/.local"
    mount = f'mkdir -p {state} && mount -t tmpfs -o size=8m none {state} && exec "$@"'
    with Sshd(folder / "small", inside=("unshare", "-m", "sh", "-c", mount, "sh"), port=find_free_port()) as small:
        yield small
    leftovers.end(folder / "small")


@pytest.fixture
def run_on_small_disk(program, project, tmp_path):
    """Like `run`, for a project with a commit, and a small node."""
    git(project, "add", ".")
    git(project, "-c", "user.name=t", "-c", "user.email=t@example.net", "commit", "-qm", "1")
    with start_small_node(tmp_path) as small:
        use_node(program, small, "small")
        yield partial(program.run, "run", "--input", "input", "--", cwd=project)


WRITE_MOST = "head -c 5000000 /dev/urandom >big"
WRITE_ALL = "! cat /dev/zero >big 2>/dev/null"
CREATE_VENV = (
    "mkdir -p {0}/bin {0}/lib/python3/site-packages/tool-1.dist-info; touch {0}/pyvenv.cfg {0}/bin/tool; "
    "echo ../../../bin/tool >{0}/lib/python3/site-packages/tool-1.dist-info/RECORD; "
    "echo 42 >{0}/lib/python3/site-packages/tool.py; ln -s /bin/sh {0}/bin/python"
).format


@pytest.mark.parametrize("fill", [WRITE_MOST, WRITE_ALL], ids=["nearly", "entirely"])
def test_the_jobs_repository_is_no_result_on_a_full_disk(run_on_small_disk, project, fill):
    done = run_on_small_disk(f"git status >/dev/null; {fill}")
    assert done.status == 0 and "remain" not in done.stderr and "lack of space" in done.stderr, done
    size = (project / "big").stat().st_size
    if fill == WRITE_MOST:
        assert size == 5_000_000
    else:
        assert size > 5_000_000
    (project / "big").unlink()
    done = run_on_small_disk(f"git branch new; {fill}")
    assert "2 files remain" in done.stderr, done  # the branch and its log


@pytest.mark.invariant
@pytest.mark.parametrize("fill", [WRITE_MOST, WRITE_ALL], ids=["nearly", "entirely"])
def test_environments_outlast_a_full_disk(run_on_small_disk, project, fill):
    conda = "mkdir -p 'sub/my env/conda-meta'; echo 43 >'sub/my env/conda-meta/history'"
    assert run_on_small_disk(f"{CREATE_VENV('.venv')}; {conda}").status == 0
    done = run_on_small_disk(f"{CREATE_VENV('new')}; echo kept >.venv/result; {fill}")
    assert done.status == 0 and "remain" not in done.stderr, done
    assert (project / ".venv/result").read_text() == "kept\n" and os.listdir(project / ".venv") == ["result"]
    assert not (project / "new").exists() and not list(project.rglob("conda-meta"))

    (project / "big").unlink()
    done = run_on_small_disk("new/bin/python -c 'cat .venv/lib/*/*/tool.py new/lib/*/*/tool.py sub/*/conda-meta/*'")
    assert (done.stdout, done.stderr) == ("42\n42\n43\n", "")


@contextlib.contextmanager
def start_node_with(folder, programs):
    """Yield a server on which these scripts in bin/ replace the system's programs."""
    write(folder, programs)
    for name in programs:
        (folder / name).chmod(0o755)
    variables = f"SetEnv HOME={folder}/node/home PATH={folder}/bin:/usr/bin:/bin"
    with Sshd(folder / "node", options=[variables]) as node:
        yield node
    leftovers.end(folder / "node")


def test_an_environment_stays_although_no_directory_can_be_created(program, project, tmp_path):
    """That happens on ext4 while another job takes each block that becomes free."""
    full = tmp_path / "full"
    mkdir = f'#!/bin/sh\nfor last; do :; done\n[ ! -e {full} ] || [ -d "$last" ] || exit 1\nexec /bin/mkdir "$@"\n'
    with start_node_with(tmp_path, {"bin/mkdir": mkdir}) as node:
        use_node(program, node, "n1")
        run = partial(program.run, "run", "--input", "input", "--", cwd=project)
        assert run(CREATE_VENV("sub/.venv")).status == 0
        done = run(f"echo 1 >result; touch {full}")
        assert "lack of space" in done.stderr and (project / "result").exists(), done
        full.unlink()
        assert run("cat sub/.venv/lib/*/*/tool.py").stdout == "42\n"


@pytest.mark.invariant
def test_moved_results_outlast_a_crash_of_the_keeper(program, project, tmp_path):
    """The node's `cp` fails, so the results are moved. Its `ln` then kills the keeper, which calls it."""
    crash = tmp_path / "crash"
    programs = {
        "bin/cp": f'#!/bin/sh\n[ ! -e {crash} ] && exec /bin/cp "$@"\n',
        "bin/ln": f'#!/bin/sh\n[ -e {crash} ] || exec /bin/ln "$@"\nrm {crash}; kill -9 $PPID\n',
    }
    with start_node_with(tmp_path, programs) as node:
        use_node(program, node, "n1")
        only_once = f"mkdir {tmp_path}/began && echo 42 >result && touch {crash}"
        done = program.run("run", "--input", "input", "--", only_once, cwd=project)
        assert "its supervisor process died" in done.stderr, done
        program.run("job", "fetch", "1", cwd=project)
    assert {path.read_text() for path in project.rglob("result")} == {"42\n"}


@pytest.mark.usefixtures("run_on_small_disk")
def test_a_project_that_does_not_fit_leaves_the_node_its_space(program, project):
    for number in range(20):
        (project / f"part{number}").write_bytes(os.urandom(1_000_000))
    refused = program.start("run", "--input", "input", "--", "true", cwd=project)
    until(lambda: "no space left" in program.run("job", "show", "1").stdout, timeout=60)
    measure = "exec", "--", "echo used $(du -sm ~/.local/state/gridtui | cut -f 1) MB"
    until(lambda: "used 1 MB" in program.run(*measure).stdout, timeout=60)
    assert program.run("job", "cancel", "1").status == 0
    refused.wait()


@pytest.mark.parametrize("size", [1_000_000, 5_000_000], ids=["open connection", "stream"])
@pytest.mark.parametrize("place", ["objects", "incoming/large", "inbox/other/objects"])
def test_what_a_cancelled_transfer_has_left_blocks_no_other_project(run_on_small_disk, program, project, place, size):
    assert run_on_small_disk("true").status == 0
    folder = f"~/.local/state/gridtui/jobs/cache/{place}"
    fill = f"mkdir -p {folder}; head -c 7000000 /dev/zero >{folder}/{'0' * 64}; true"
    assert program.run("exec", "--", fill).status == 0
    (project / "big").write_bytes(os.urandom(size))
    done = run_on_small_disk("wc -c <big")
    assert (done.status, done.stdout) == (0, f"{size}\n"), done


@pytest.mark.parametrize(
    ("sizes", "note"),
    [
        ({"out/model": 9, "out/log": 1, "code": 1}, "), mostly for out/model;"),
        ({"out/a/1": 4, "out/b/2": 4, "code": 1}, "), mostly for out/;"),
        ({"a": 4, "b": 4, "c": 4}, "); free space"),
    ],
)
@pytest.mark.usefixtures("run_on_small_disk")
def test_a_project_that_does_not_fit_names_its_largest_part(program, project, sizes, note):
    write(project, {name: os.urandom(megabytes << 20) for name, megabytes in sizes.items()})
    refused = program.start("run", "--input", "input", "--", "true", cwd=project)
    until(lambda: "no space left" in program.run("job", "show", "1").stdout, timeout=60)
    assert program.run("job", "cancel", "1").status == 0
    assert note in refused.wait().stderr


def test_fresh_makes_room_for_a_project_that_fits_only_once(run_on_small_disk, program, project):
    write(project, {"big": "1" * 5_000_000})
    assert run_on_small_disk("true").status == 0
    write(project, {"big": "2" * 5_000_000})
    done = program.run("run", "--fresh", "--input", "input", "--", "head -c 1 big", cwd=project, timeout=120)
    assert (done.status, done.stdout, done.stderr) == (0, "2", ""), done


def test_a_result_that_fills_the_node_can_be_kept_from_going_back(run_on_small_disk, program, project):
    write(project, {".gitignore": "big\n"})
    assert run_on_small_disk(WRITE_MOST).status == 0
    assert program.run("job", "results", "1", "--format", "csv").stdout.splitlines()[1].endswith(",,1")  # no line
    # The files of an array go through the cache, and so need twice their size.
    refused = program.start("run", "--input", "input", "--array", "1", "--", "true", cwd=project)
    until(lambda: ".gridtuiignore" in program.run("job", "show", "2.1").stdout, timeout=60)
    assert "mostly for big;" in program.run("job", "show", "2.1").stdout
    count_cached = "exec", "--", "echo cached $(find ~/.local/state/gridtui/jobs/cache -type f -size +100k | wc -l)"
    assert "cached 0" in program.run(*count_cached).stdout  # it was not even sent
    assert program.run("job", "cancel", "2").status == 0
    refused.wait()

    write(project, {".gridtuiignore": "big\n"})
    done = run_on_small_disk("true")
    assert done.status == 0 and "lacks 1 product of an earlier run" in done.stderr, done
    assert (project / "big").stat().st_size == 5_000_000


@pytest.mark.invariant
def test_a_checkpoint_that_does_not_fit_leaves_the_good_one(run_on_small_disk, program, project):
    write(project, {"last.pt": "good"})
    done = program.run("run", "--checkpoint", "last.pt", "--", "cat /dev/zero >last.pt", cwd=project)
    assert done.status == 1 and (project / "last.pt").read_text() == "good", done
    assert (project / "last.pt.gridtui-incomplete").exists()


FILL = "cat /dev/zero >big 2>/dev/null"


@pytest.mark.invariant
@pytest.mark.parametrize(
    ("command", "note"),
    [
        (f"{FILL}; head -c 99999 /dev/zero >code; echo more", "so big, code may be cut short"),
        ("cat /dev/zero >code 2>/dev/null; true", "so code may be cut short"),
        ("error=$(cat /dev/zero 2>&1 >code); echo cut >code; echo $error; false", "so code may be cut short"),
        (f"{FILL}; true >code; rm big", "because code came back empty"),
    ],
    ids=["no log", "hidden error", "freed", "freed and hidden"],
)
def test_a_file_that_a_full_disk_has_cut_off_leaves_a_copy(run_on_small_disk, project, command, note):
    write(project, {"code": "uncommitted"})
    done = run_on_small_disk(command)
    assert note in done.stderr and "moved the previous code" in done.stderr, done
    assert (project / ".gridtui/replaced/1/code").read_text() == "uncommitted"


def test_a_file_behind_a_link_is_not_taken_into_the_workspace(run, program, project, tmp_path):
    write(project, {"data/a": "same"})
    write(tmp_path, {"outside/a": "same"})
    workspace = run("--", "pwd -P").stdout.strip()
    link = f"rm -r {workspace}/data && ln -s {tmp_path}/outside {workspace}/data"
    assert program.run("exec", "--", f"{link} && rm -f ~/.local/state/gridtui/jobs/cache/objects/*").status == 0
    assert run("--", "echo changed >data/a").status == 0
    assert (tmp_path / "outside/a").read_text() == "same"


def test_a_product_may_come_back_empty(run, project):
    run("--", "echo warning >errors")
    assert run("--", "true >errors").stderr == "" and (project / "errors").read_text() == ""


WATCH_SPACE = "until [ -e ~/stop ]; do printf %65536s >>~/.local/probe || exit; true >~/.local/probe >~/watching; done"


@pytest.mark.invariant
@pytest.mark.parametrize(
    ("sizes", "words"),
    [
        ({f"part{number}": 1 for number in range(30)}, ["--", "true"]),
        ({"large": 70}, ["--", "true"]),
        ({f"data/{number}": 1 for number in range(12)}, ["--data", "data", "--", "true"]),
        ({f"part{number}": 1 for number in range(5)}, ["--array", "1", "--", "true"]),
    ],
    ids=["stream", "rsync", "data set", "copy from the cache"],
)
@pytest.mark.usefixtures("run_on_small_disk")
def test_what_cannot_fit_does_not_fill_the_disk(program, project, sizes, words):
    write(project, {name: os.urandom(megabytes << 20) for name, megabytes in sizes.items()})
    watching = program.start("exec", "--", WATCH_SPACE)
    until(lambda: program.run("exec", "--", "ls ~/watching").status == 0, timeout=60)
    refused = program.start("run", "--input", "input", *words, cwd=project)
    id = "1.1" if "--array" in words else "1"
    until(lambda: re.search(r"MB needed, [\d.]+ MB free", program.run("job", "show", id).stdout), timeout=60)
    program.run("job", "cancel", "1")
    refused.wait()
    program.run("exec", "--", "touch ~/stop")
    assert watching.wait().status == 0


@pytest.mark.invariant
@pytest.mark.usefixtures("run_on_small_disk")
def test_of_two_projects_that_fit_only_alone_one_runs(program, tmp_path):
    watching = program.start("exec", "--", WATCH_SPACE)
    until(lambda: program.run("exec", "--", "ls ~/watching").status == 0, timeout=60)
    for name in "xy":
        write(tmp_path / name, {"input": os.urandom(4_600_000)})
        submit = "job", "submit", "--hold", "--project", ".", "--input", "input", "--", "true"
        assert program.run(*submit, cwd=tmp_path / name).status == 0
    program.run("job", "release", "1", "2")
    waiting = program.start("job", "wait")

    def list_jobs():
        return json.loads(program.run("job", "list", "--all", "--json").stdout)["jobs"]

    until(lambda: any(job["state"] == "succeeded" for job in list_jobs()), timeout=60)
    assert [job["attempt"] for job in list_jobs() if job["state"] == "succeeded"] == [1]
    program.run("job", "cancel", "1", "2")
    waiting.wait()
    program.run("exec", "--", "touch ~/stop")
    assert watching.wait().status == 0


def test_large_copies_on_a_node_take_turns(run_on_small_disk, program, project):
    assert run_on_small_disk("true").status == 0
    hold = "cd ~/.local/state/gridtui/jobs/run/*/; flock copying sh -c 'touch ~/held; sleep 5; touch ~/released'"
    for command in ("true", "head -c 1500000 /dev/zero >result"):  # copies into the workspace, and then out of it
        write(project, {"big": "1" * 1_500_000})
        program.run("exec", "--", "rm -f ~/held ~/released")
        holding = program.start("exec", "--", hold)
        until(lambda: program.run("exec", "--", "ls ~/held").status == 0, timeout=60)
        assert run_on_small_disk(command).status == 0
        assert program.run("exec", "--", "ls ~/released").status == 0
        holding.wait()


@pytest.mark.parametrize("size", [2_200_000, 5_000_000], ids=["three fit", "one fits"])
@pytest.mark.usefixtures("run_on_small_disk")
def test_old_versions_of_a_data_set_make_room(program, project, size):
    for version in "12345":
        write(project, {"data/a": version * size})
        done = program.run("run", "--input", "input", "--data", "data", "--", "head -c 1 data/a", cwd=project)
        assert (done.status, done.stdout) == (0, version), done


@pytest.mark.usefixtures("run_on_small_disk")
def test_a_job_that_fits_only_once_is_not_promised_to_run_later(program, project):
    write(project, {"big": "1" * 5_000_000})
    assert program.run("job", "submit", "--project", ".", "--input", "input", "--", "true", cwd=project).status == 0
    done = program.run("job", "handover")
    assert "size twice" in done.stdout + done.stderr, done
    assert program.run("job", "wait", "1", cwd=project).status == 0


@pytest.mark.usefixtures("run_on_small_disk")
def test_a_job_that_fits_only_once_runs_detached_if_it_can_start_at_once(program, project, tmp_path):
    write(project, {"big": "1" * 5_000_000})
    for number in "12":  # the second finds the file in the workspace
        go = tmp_path / f"go{number}"
        command = f"until [ -e {go} ]; do sleep 0.1; done; wc -c <big >size{number}"
        done = program.run("run", "--detach", "--input", "input", "--", command, cwd=project)
        assert "without this machine" in done.stderr, done
        go.touch()
        assert program.run("job", "wait", number, cwd=project).status == 0
        assert (project / f"size{number}").read_text() == "5000000\n"


@pytest.mark.parametrize(("old", "new"), [("a", "b"), ("data/a", "moved/deep/a"), ("a", "a/a")])
def test_a_renamed_file_needs_no_space(run_on_small_disk, project, old, new):
    content = "1" * 5_000_000
    write(project, {old: content})
    assert run_on_small_disk("true").status == 0
    (project / old).unlink()
    shutil.rmtree(project / "data", ignore_errors=True)
    write(project, {new: content})
    done = run_on_small_disk(f"stat -c '%s %h' {new}; test ! -f {old}")
    assert (done.status, done.stdout, done.stderr) == (0, "5000000 1\n", ""), done


@contextlib.contextmanager
def run_with_disk_request(program, folder, before="true", after="true"):
    """Keep a job with `--disk 4M` running. It runs `before` ahead of the block, and must succeed with `after`."""
    command = f"{before}; touch {folder}/began; until [ -e {folder}/go ]; do sleep 0.1; done; {after}"
    write(folder, {"first/input": ""})
    done = program.run("run", "--detach", "--disk", "4M", "--input", "input", "--", command, cwd=folder / "first")
    assert done.status == 0, done
    until((folder / "began").exists, timeout=60)
    yield
    (folder / "go").touch()
    done = program.run("job", "wait", "1", cwd=folder / "first")
    assert done.status == 0, done


@pytest.mark.invariant
@pytest.mark.parametrize(
    ("sizes", "words"),
    [
        ({"large": 5000}, []),
        ({"data/large": 5000}, ["--data", "data"]),
        ({"small": 2500}, []),
    ],
    ids=["transfer", "data set", "copy from the cache"],
)
@pytest.mark.usefixtures("run_on_small_disk")
def test_requested_disk_space_is_kept_for_its_job(program, project, tmp_path, sizes, words):
    write(project, {name: os.urandom(kilobytes << 10) for name, kilobytes in sizes.items()})
    with run_with_disk_request(program, tmp_path, after="head -c 3900000 /dev/zero >result && rm result"):
        refused = program.start("run", "--input", "input", *words, "--", "true", cwd=project)
        until(lambda: re.search(r"4\.\d MB must stay free", program.run("job", "show", "2").stdout), timeout=60)
        program.run("job", "cancel", "2")
        refused.wait()


@pytest.mark.invariant
@pytest.mark.usefixtures("run_on_small_disk")
def test_requested_disk_space_is_also_kept_from_a_job_without_a_project(program, tmp_path):
    write(tmp_path, {"plain/large": os.urandom(2500 << 10)})
    with run_with_disk_request(program, tmp_path, after="head -c 3900000 /dev/zero >result && rm result"):
        refused = program.start("job", "submit", "--wait", "--input", "large", "--", "true", cwd=tmp_path / "plain")
        until(lambda: "cannot copy the inputs" in program.run("job", "show", "2").stdout, timeout=60)
        program.run("job", "cancel", "2")
        refused.wait()


def test_what_a_job_has_written_is_no_longer_reserved(run_on_small_disk, program, project, tmp_path):
    write(project, {"big": "1" * 1_500_000})
    with run_with_disk_request(program, tmp_path, before="head -c 3900000 /dev/zero >result", after="rm result"):
        done = run_on_small_disk("true")
        assert (done.status, done.stderr) == (0, ""), done


def test_a_request_for_disk_space_ends_with_its_job(run_on_small_disk, program, project):
    write(project, {"big": "1" * 5_000_000})
    other = project.with_name("other")
    write(other, {"input": ""})
    assert program.run("run", "--disk", "4M", "--input", "input", "--", "true", cwd=other).stderr == ""
    assert run_on_small_disk("true").status == 0


@pytest.mark.usefixtures("run_on_small_disk")
def test_a_sweep_leaves_space_for_the_jobs_that_run(program, project):
    """The cache and three workspaces would fit, but then no result."""
    write(project, {"big": "1" * 1_800_000})
    command = "sleep 3; head -c 1200000 /dev/zero >out && rm out"
    done = program.run(
        "run", "--input", "input", "--array", "1-3", "--", f"flock ~/lock sh -c '{command}'", cwd=project
    )
    assert done.status == 0, done
    shown = "".join(program.run("job", "show", f"1.{index}").stdout for index in "123")
    assert "MB needed" in shown and "was deleted" not in shown  # a refused job leaves the cache to the others


@pytest.mark.parametrize("is_attended", [False, True], ids=["alone", "with a dispatcher"])
@pytest.mark.usefixtures("run_on_small_disk")
def test_handed_over_jobs_wait_on_the_node_for_a_free_workspace(program, project, tmp_path, is_attended):
    """The cache and two workspaces would fit, but then no result."""
    write(project, {"big": "1" * 2_200_000})
    command = f"sleep 4; head -c 1500000 /dev/zero >out && rm out && echo $GRIDTUI_ATTEMPT >>{tmp_path}/attempts"
    done = program.run("run", "--detach", "--input", "input", "--array", "1-3", "--", command, cwd=project)
    assert "3 jobs will run on small without this machine" in done.stderr, done
    attempts = tmp_path / "attempts"
    if not is_attended:
        until(lambda: attempts.exists() and len(attempts.read_text().split()) == 3, timeout=60)
    assert program.run("job", "wait", "1").status == 0
    shown = "".join(program.run("job", "show", f"1.{index}").stdout for index in "123")
    assert max(map(int, attempts.read_text().split())) <= 3, shown  # they have not tried again and again
    assert "waiting for a free workspace" in shown


@pytest.mark.parametrize(("edit", "cause"), [("true", " by the result of job 2,"), ("echo mine >res", "\n")])
def test_a_renamed_result_says_if_another_job_has_its_name(run, program, project, tmp_path, edit, cause):
    command = f"touch {tmp_path}/began; until [ -e {tmp_path}/go ]; do sleep 0.1; done; echo slow >res"
    slow = program.start("run", "--input", "input", "--", command, cwd=project)
    until((tmp_path / "began").exists, timeout=60)
    assert run("--", "echo quick >res").status == 0
    subprocess.run(["sh", "-c", edit], cwd=project, check=True)
    (tmp_path / "go").touch()
    assert f"res renamed to res-1: the name was taken{cause}" in slow.wait().stderr


@pytest.mark.parametrize(("edit", "cause"), [("true", " by"), ("echo mine >b", ", for a by")])
def test_a_renamed_result_says_if_an_older_job_has_its_name(run, program, project, tmp_path, edit, cause):
    for number in 1, 2:
        command = f"until [ -e {tmp_path}/go{number} ]; do sleep 0.1; done; echo {number} | tee a b"
        assert run("--detach", "--", command).status == 0
    (tmp_path / "go1").touch()
    assert program.run("job", "wait", "1").status == 0
    subprocess.run(["sh", "-c", edit], cwd=project, check=True)
    (tmp_path / "go2").touch()
    assert f"the name was taken{cause} the result of the older job 1," in program.run("job", "wait").stderr
    assert (project / "a-2").read_text() == "2\n"


@pytest.mark.invariant
@pytest.mark.parametrize(
    ("edit", "expected"),
    [("mv model old", {"model": "1\n"}), ("echo mine >model", {"model": "mine\n", "model-2": "1\n"})],
)
def test_a_result_with_the_same_content_as_before_comes_back(run, project, edit, expected):
    assert run("--", "echo 1 >model").status == 0
    assert run("--", f"echo 1 >model; cd {project}; {edit}").status == 0
    assert {path.name: path.read_text() for path in project.glob("model*")} == expected


@pytest.mark.invariant
@pytest.mark.parametrize("values", ["1,2,3", "2,1,3"])
def test_a_sweep_keeps_the_result_that_an_earlier_run_had_too(run, project, values):
    assert run("--", "echo 1 >model").status == 0
    assert run("--at-once", "1", "--grid", f"lr={values}", "--", "echo $lr >model").status == 0
    assert sorted(path.read_text() for path in project.glob("model*")) == ["1\n", "2\n", "3\n"]


@pytest.mark.invariant
@pytest.mark.parametrize("values", ["1,2", "2,1"])
def test_a_sweep_keeps_a_result_that_equals_the_source_or_link_that_it_got(run, project, values):
    write(project, {"source": "1\n"})
    (project / "link").symlink_to("1")
    (project / "untouched").symlink_to("1")
    command = "echo $lr >source; ln -sfn $lr link; [ $lr = 1 ] || ln -sfn $lr untouched"
    done = run("--at-once", "1", "--grid", f"lr={values}", "--", command)
    assert sorted(path.read_text() for path in project.glob("source*")) == ["1\n", "2\n"], done
    assert sorted(os.readlink(path) for path in project.glob("link*")) == ["1", "2"], done
    assert [os.readlink(path) for path in project.glob("untouched*")] == ["2"], done


@pytest.mark.invariant
@pytest.mark.parametrize(
    ("by_hand", "kept"),
    [
        ("echo mine >>code", {"code": "good\nmine\n"}),
        ("echo mine >made", {"made": "mine\n"}),
        ("echo mine >notes", {"notes": "mine\n"}),
        ("mkdir -p a/b; echo 1 >a/b/c; echo 2 >a/b/d; chmod -w a/b", {"c": "1\n", "d": "2\n"}),
        ("rm code; mkdir code; echo mine >code/x", {"x": "mine\n"}),
        ("rm -r sub; echo mine >sub", {"sub": "mine\n"}),
        ("echo mine >'two\nlines'", {"two\nlines": "mine\n"}),
        ("chmod 600 code; ln made link; rm link; rm sub/input; git status", {}),
    ],
)
def test_what_was_written_to_a_workspace_by_hand_is_kept(run, project, by_hand, kept):
    write(project, {"code": "good\n"})
    workspace = run("--", "echo result >made; pwd").stdout.strip()
    subprocess.run(by_hand, shell=True, cwd=workspace, check=False)
    done = run("--", "ls; cat code made")
    assert done.stdout == "code\ninput\nmade\nsub\ngood\nresult\n", done

    folders = re.findall(r"on the node for 14 days, in (\S+)", done.stderr)
    files = [path for folder in folders for path in Path(folder).rglob("*") if path.is_file()]
    assert {path.name: path.read_text() for path in files} == kept
    assert run("--", "true").stderr == ""


@pytest.mark.parametrize("target", ["code", "sub", "/missing"])
def test_a_link_that_was_made_in_a_workspace_by_hand_is_kept(run, project, target):
    write(project, {"code": "good\n"})
    (project / "sent").symlink_to("code")
    workspace = run("--", "ln -s code made; pwd").stdout.strip()
    assert run("--", "true").stderr == ""
    for name in "new", "sent":
        subprocess.run(["ln", "-sfn", target, name], cwd=workspace, check=True)
    done = run("--", "ls; readlink made sent")
    assert done.stdout == "code\ninput\nmade\nsent\nsub\ncode\ncode\n", done

    [folder] = re.findall(r"on the node for 14 days, in (\S+)", done.stderr)
    kept = {path.name: os.readlink(path) for path in Path(folder).rglob("*") if path.is_symlink()}
    assert kept == {"new": target, "sent": target}
    assert run("--", "true").stderr == ""


def test_an_absolute_link_into_the_project_does_not_count_as_changed_here(run, project):
    for name in "deleted", "changed":
        (project / name).symlink_to(project / "input")
    done = run("--delete", "--", "rm deleted; ln -sfn sub changed")
    assert not os.path.lexists(project / "deleted"), done
    assert os.readlink(project / "changed") == "sub", done


@pytest.mark.parametrize("ignore_file", [".gridtuiignore", ".gitignore"])
@pytest.mark.parametrize("first_job", ["true", "mkdir -p results/sub; echo old >results/sub/old"])
def test_results_go_through_an_ignored_link(run, project, tmp_path, ignore_file, first_job):
    write(project, {ignore_file: "results\n"})
    assert run("--", first_job).status == 0
    subprocess.run("mkdir -p results; mv results ../disk; ln -s ../disk results", shell=True, cwd=project, check=True)
    for name in "ab":
        done = run("--", f"mkdir -p results; echo new >results/{name}")
        assert (tmp_path / "disk" / name).read_text() == "new\n", done
        assert "links to folders" not in done.stderr
    assert (project / "results").is_symlink()


@pytest.mark.invariant
@pytest.mark.parametrize(
    ("words", "left", "note"),
    [
        (["rm -r out"], ["a", "mine"], "deleted out; your link and the files behind it stay"),
        (["--delete", "rm -r out"], ["a", "mine"], "deleted out; your link and the files behind it stay"),
        (["rm -r out; mkdir out; touch out/b"], ["a", "b", "mine"], "deleted out/a, which you still have (--delete"),
        (["--delete", "rm out/a"], ["mine"], "deleted out/a: moved to .gridtui/replaced/2/"),
    ],
)
def test_results_behind_a_link_do_not_go_in_silence(run, project, tmp_path, words, left, note):
    write(tmp_path, {"disk/mine": "", "top/.gridtuiignore": "out\n"})
    (project / "out").symlink_to("../disk")
    assert run("--", "mkdir out; echo 1 >out/a").status == 0
    assert note in run(*words[:-1], "--", words[-1]).stderr
    assert sorted(os.listdir(tmp_path / "disk")) == left


@pytest.mark.parametrize("command", ["mkdir run1; ln -s run1 out", "touch out"])
def test_a_result_does_not_replace_an_ignored_link_to_an_outside_folder(run, project, tmp_path, command):
    write(tmp_path, {"disk/mine": "", "top/.gridtuiignore": "out\n"})
    (project / "out").symlink_to("../disk")
    assert "out renamed to out-1: the name was taken" in run("--", command).stderr
    assert os.readlink(project / "out") == "../disk"


def test_results_for_a_link_that_leads_nowhere_name_its_target(run, project):
    write(project, {".gridtuiignore": "out\n"})
    (project / "out").symlink_to("../disk")
    assert "by a link to ../disk, which does not exist" in run("--", "mkdir out; echo 1 >out/a").stderr
    assert (project / "out-1/a").read_text() == "1\n"


@pytest.mark.parametrize(("options", "reason"), [("ro", "read-only file system"), ("size=64k", "no space left")])
def test_a_disk_behind_a_link_that_cannot_take_results_is_named(run, program, project, tmp_path, options, reason):
    write(project, {".gridtuiignore": "out\n"})
    (project / "out").symlink_to("../disk")
    with mounted(tmp_path / "disk", options):
        running = program.start("run", "--input", "input", "--", "mkdir out; seq 99999 >out/a", cwd=project)
        until(lambda: b"cannot write job outputs" in running.so_far())
        assert f"until this is fixed: {tmp_path}/disk: {reason}" in running.so_far().decode()
        subprocess.run(["mount", "-o", "remount,rw,size=9m", tmp_path / "disk"], check=True)
        assert running.wait().status == 0
        assert os.listdir(tmp_path / "disk") == ["a"]


@pytest.mark.parametrize("has_dispatcher", [False, True])
def test_results_that_cannot_be_written_do_not_hold_up_the_next_run(run, program, project, tmp_path, has_dispatcher):
    write(project, {".gridtuiignore": "out\n"})
    (project / "out").symlink_to("../disk")
    with mounted(tmp_path / "disk", "ro"):
        command = f"until [ -e {tmp_path}/go ]; do sleep 0.1; done; mkdir out; echo 1 >out/a"
        assert run("--detach", "--", command).status == 0
        waiting = program.start("job", "wait")
        (tmp_path / "go").touch()
        until(lambda: "has ended, but its outputs cannot be written" in program.run("job", "show", "1").stdout)
        if not has_dispatcher:
            waiting.send(signal.SIGINT)
            waiting.wait()

        done = run("--", "echo ran")
        assert (done.status, done.stdout) == (0, "ran\n"), done
        assert "this run lacks the results of job 1; gridtui job wait 1 fetches them" in done.stderr
        subprocess.run(["mount", "-o", "remount,rw", tmp_path / "disk"], check=True)
        assert program.run("job", "wait", "1").status == 0
        assert (tmp_path / "disk/a").read_text() == "1\n"
        assert "cannot be written" not in program.run("job", "show", "1").stdout
        if has_dispatcher:
            assert waiting.wait().status == 0


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("array", [[], ["--array", "1-2"]], ids=["alone", "beside a running job"])
def test_a_signal_does_not_cancel_a_job_whose_results_cannot_be_written(run, program, project, tmp_path, number, array):
    write(project, {".gridtuiignore": "out\n"})
    (project / "out").symlink_to("../disk")
    id = "1.1" if array else "1"
    with mounted(tmp_path / "disk", "ro"):
        command = '[ "$GRIDTUI_INDEX" != 2 ] || exec sleep 99; mkdir out; echo 1 >out/a'
        running = program.start("run", "--input", "input", *array, "--", command, cwd=project)
        until(lambda: "its outputs cannot be written" in program.run("job", "show", id).stdout, timeout=60)
        running.send(number)
        done = running.wait()
        assert done.status == 128 + number and done.stderr.endswith(f"gridtui job wait {id}\n"), done

        subprocess.run(["mount", "-o", "remount,rw", tmp_path / "disk"], check=True)
        assert program.run("job", "wait", id).status == 0
        assert (tmp_path / "disk/a").read_text() == "1\n"
    jobs = json.loads(program.run("job", "list", "1", "--all", "--json").stdout)["jobs"]
    assert [job["state"] for job in jobs] == (["succeeded", "cancelled"] if array else ["succeeded"])


def test_results_for_an_ignored_link_to_the_project_itself_stay_on_the_node(run, program, project):
    write(project, {".gridtuiignore": "out\n"})
    (project / "out").symlink_to(".")
    done = run("--", "mkdir out; echo 1 >out/a")
    assert done.status == 1 and f"cannot write to {project} on this machine: out: " in done.stderr, done
    assert "out: cannot create the directory: the name is in use" in done.stderr
    assert program.run("job", "fetch", "1", cwd=project).status == 0
    assert (project / "job-1/out/a").read_text() == "1\n"


@pytest.mark.parametrize("options", [[], ["--into", "."]])
def test_results_wait_for_a_subfolder_that_cannot_be_written(run, program, project, options):
    with mounted(project / "locked", "ro"):
        command = "mkdir locked/new; echo 1 | tee a locked/new/a"
        running = program.start("run", "--input", "input", *options, "--", command, cwd=project)
        until(lambda: f"until this is fixed: {project}/locked: read-only".encode() in running.so_far(), timeout=60)
        assert not (project / "a").exists()
    assert running.wait().status == 0
    assert [(project / name).read_text() for name in ("a", "locked/new/a")] == ["1\n", "1\n"]


def test_results_go_to_a_disk_that_is_mounted_in_the_project(run, project):
    with mounted(project / "disk", "size=1m"):
        write(project, {"disk/old": "1\n"})
        done = run("--", "cd disk; echo 2 >>old; mkdir new; echo 3 >new/a; chmod +x new/a; ln -s new/a link")
        assert (done.status, done.stderr) == (0, ""), done
        assert sorted(os.listdir(project / "disk")) == ["link", "new", "old"]
        assert (project / "disk/link").is_symlink()
        assert run("--", "cat disk/old disk/link; test -x disk/new/a").stdout == "1\n2\n3\n"
        assert os.access(project / "disk/new/a", os.X_OK)


def test_a_wait_without_a_terminal_says_that_the_job_is_held(run, program):
    assert program.run("job", "submit", "--hold", "--", "true").status == 0
    waiting = program.start("job", "wait")
    until(lambda: b"waits: it is held; to start it: gridtui job release 1" in waiting.so_far(), timeout=60)
    program.run("job", "release", "1")
    assert waiting.wait().status == 0


def test_a_folder_with_the_longest_name_is_renamed_if_a_file_has_that(run, project):
    name = "n" * 255
    done = run("--", f"mkdir {name}; echo job >{name}/a; echo mine >{project}/{name}")
    assert (project / f"{name[:-2]}-1/a").read_text() == "job\n", done
    assert (project / name).read_text() == "mine\n"


def test_a_replaced_secret_file_is_not_said_to_be_ignored(run, project):
    write(project, {".env": "TOKEN=old\n"})
    for options in ["--secret-file", ".env"], []:
        notes = run(*options, "--", "echo NEW=$GRIDTUI_JOB >>.env").stderr
        assert "because the job did not get .env, which was given to --secret-file" in notes
    assert (project / ".gridtui/replaced/1/.env").read_text() == "TOKEN=old\n"


def test_a_result_says_that_it_has_not_gone_through_a_link(run, project, tmp_path):
    write(tmp_path, {"outside": "old\n"})
    (project / "link").symlink_to("../outside")
    assert "the link link; the file outside the project is unchanged" in run("--", "echo new >>link").stderr
    assert ((project / "link").read_text(), (tmp_path / "outside").read_text()) == ("old\nnew\n", "old\n")


def test_a_link_to_an_outside_folder_is_named_once_and_after_failures(run, project, tmp_path):
    write(tmp_path, {"outside/file": ""})
    (project / "link").symlink_to("../outside")
    (project / "inside").symlink_to(project / "sub")
    note = "links to folders outside the project go without their files: link; to send those: --data link"
    assert [note in run("--", command).stderr for command in ("true", "true", "false")] == [True, False, True]
    assert "links to folders" not in run("--data", "link", "--", "false").stderr


def test_a_note_on_another_projects_job_names_that_project(run, program, project, tmp_path):
    write(tmp_path, {"other/input": "", "top/.gitignore": "result", "top/result": "old"})
    command = f"until [ -e {tmp_path}/go ]; do sleep 0.1; done; echo new >result"
    assert run("--detach", "--", command).status == 0
    command = f"touch {tmp_path}/go; until [ -e {tmp_path}/end ]; do sleep 0.1; done"
    other = program.start("run", "--input", "input", "--", command, cwd=tmp_path / "other")
    until(lambda: "succeeded" in program.run("job", "show", "1").stdout and (tmp_path / "go").exists(), timeout=60)
    (tmp_path / "end").touch()
    assert f"in {project}, job 1: moved the previous result" in other.wait().stderr


def test_job_wait_names_the_project_unless_it_is_the_current_folder(run, program, project, tmp_path):
    write(project, {".gitignore": "result*\n"})
    for number, folder, prefix in (1, project, "1"), (2, tmp_path, f"in {project}, job 2"):
        write(project, {f"result{number}": "mine"})
        assert run("--detach", "--hold", "--", f"echo new >result{number}").status == 0
        program.run("job", "release", str(number))
        assert f"\n{prefix}: moved" in program.run("job", "wait", str(number), cwd=folder).stderr


@pytest.mark.parametrize("busy_cpus", ["1", "4"])
def test_a_job_whose_large_input_has_changed_fails_when_it_is_released(run, program, project, tmp_path, busy_cpus):
    assert run("--detach", "--cpus", busy_cpus, "--", f"until [ -e {tmp_path}/go ]; do sleep 0.1; done").status == 0
    with (project / "large").open("wb") as stream:
        stream.truncate(65 << 20)
    assert run("--detach", "--hold", "--", "true").status == 0
    write(project, {"large": "other"})
    released = program.run("job", "release", "2")
    (tmp_path / "go").touch()
    assert "can start" not in released.stderr
    assert "meanwhile failed: 2 on n1: input " in released.stderr
    assert "large was changed after the job was submitted" in released.stderr
    assert program.run("job", "retry", "--update", "2").status == 0
    assert program.run("job", "wait").status == 0


def test_a_deletion_suggests_delete_only_if_that_would_apply_it(run, project):
    write(project, {"same": "1", "edited": "1"})
    notes = run("--", f"rm same edited; echo 2 >{project}/edited").stderr
    assert "deleted same, which you still have (--delete applies" in notes
    assert "deleted edited, which you still have (changed here)" in notes


def test_a_job_that_gets_its_files_later_shows_their_commit(run, program, project):
    def commit():
        git(project, "-c", "user.name=t", "-c", "user.email=t@example.net", "commit", "--allow-empty", "-qm", "next")
        return subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=project, text=True).strip()

    first = commit()
    assert run("--detach", "--hold", "--", "true").status == 0
    assert run("--detach", "--after", "1", "--", "true").status == 0
    assert run("--detach", "--hold", "--late-inputs", "--", "true").status == 0
    second = commit()
    program.run("job", "release", "1")
    assert program.run("job", "wait", "2").status == 0
    assert f"{first}, tracked files unchanged\n" in program.run("job", "show", "1").stdout
    assert f"{second}, tracked files unchanged\n" in program.run("job", "show", "2").stdout
    assert f"{first}, tracked files unchanged at submission; " in program.run("job", "show", "3").stdout


@pytest.mark.invariant
@pytest.mark.parametrize(("edit", "place"), [("true", "data"), ("ln -sfn ../disk/. data", "data-1")])
def test_a_folder_that_replaces_a_link_is_not_written_through_it(run, project, tmp_path, edit, place):
    write(tmp_path, {"disk/a": "raw\n"})
    (project / "data").symlink_to("../disk")
    done = run("--", f"rm data; mkdir data; echo new >data/a; cd {project}; {edit}")
    assert done.status == 0, done
    assert ((tmp_path / "disk/a").read_text(), (project / place / "a").read_text()) == ("raw\n", "new\n")


def test_a_file_that_an_interrupted_delivery_has_set_aside_is_named(run, program, project):
    write(project, {".gitignore": "a.csv\n", "a.csv": "mine\n"})
    command = "echo job >a.csv; seq 3000 | sed s/^/z/ | xargs touch"
    running = program.start("run", "--input", "input", "--", command, cwd=project)
    until((project / "z1").exists, timeout=100)
    running.send(signal.SIGKILL)
    running.wait()
    assert "1: moved the previous a.csv to .gridtui/replaced/1/" in run("--", "true").stderr
    assert (project / ".gridtui/replaced/1/a.csv").read_text() == "mine\n"


def test_a_hard_link_that_a_result_has_separated_is_named(run, project):
    write(project, {"first": "old\n"})
    (project / "second").hardlink_to(project / "first")
    assert run("--", "cat first").stderr == ""
    assert "hard links were separated: the change of first has" in run("--", "echo new >first").stderr
    assert (project / "second").read_text() == "old\n"


def test_a_file_that_a_job_makes_private_becomes_private(run, project):
    write(project, {"key": "secret"})
    (project / "key").chmod(0o644)
    assert run("--", "chmod 600 key").stderr == ""
    assert (project / "key").stat().st_mode & 0o777 == 0o600


def test_a_folder_whose_name_a_file_has_taken_meanwhile_is_renamed(run, project):
    write(project, {"out/deep/old": "", "out-1": "mine"})
    change_here = f"rm -r {project}/out; echo file >{project}/out"
    done = run("--", f"echo job >out/deep/new; mkdir out/empty; {change_here}")
    assert done.status == 0 and "out renamed to out-1-1: the name was taken" in done.stderr, done
    assert (project / "out-1-1/deep/new").read_text() == "job\n" and (project / "out-1-1/empty").is_dir()
    assert ((project / "out").read_text(), (project / "out-1").read_text()) == ("file\n", "mine")


def test_a_project_that_cannot_fit_leaves_the_transfers_of_others(run_on_small_disk, program, project):
    assert run_on_small_disk("true").status == 0
    inbox = "~/.local/state/gridtui/jobs/cache/inbox/other/objects"
    assert program.run("exec", "--", f"mkdir -p {inbox}; echo content >{inbox}/{'0' * 64}").status == 0
    (project / "big").write_bytes(os.urandom(10_000_000))
    assert "MB needed" in program.run("run", "--detach", "--input", "input", "--", "true", cwd=project).stderr
    assert "content" in program.run("exec", "--", f"cat {inbox}/*").stdout


@pytest.mark.parametrize("later", [("run", "--input", "input", "--", "true"), ("job", "wait")], ids=["run", "wait"])
def test_a_detached_job_is_reported_once_although_another_process_has_fetched_it(
    run, program, project, tmp_path, later
):
    write(tmp_path, {"other/input": "", "top/.gitignore": "result", "top/result": "old"})
    command = f"touch {tmp_path}/began; until [ -e {tmp_path}/go ]; do sleep 0.1; done"
    other = program.start("run", "--input", "input", "--", command, cwd=tmp_path / "other")
    until((tmp_path / "began").exists, timeout=60)
    assert run("--detach", "--", "echo new >result").status == 0
    until(lambda: "succeeded" in program.run("job", "show", "2").stdout, timeout=60)
    (tmp_path / "go").touch()
    other.wait()
    assert "2: moved the previous result" in program.run(*later, cwd=project).stderr
    assert "moved" not in program.run(*later, cwd=project).stderr


@pytest.mark.parametrize("ending", [signal.SIGHUP, signal.SIGKILL])
def test_a_job_that_has_lost_its_terminal_is_reported_although_another_process_has_fetched_it(
    run, program, project, tmp_path, ending
):
    def start_until(name, then, folder):
        command = f"touch {tmp_path}/{name}.began; until [ -e {tmp_path}/{name} ]; do sleep 0.1; done; {then}"
        running = program.start("run", "--input", "input", "--", command, cwd=folder)
        until((tmp_path / f"{name}.began").exists, timeout=60)
        return running

    write(tmp_path, {"other/input": ""})
    other = start_until("end", "true", tmp_path / "other")
    left = start_until("fail", "exit 3", project)
    left.send(ending)
    left.wait()
    (tmp_path / "fail").touch()
    until(lambda: "failed" in program.run("job", "show", "2").stdout, timeout=60)
    (tmp_path / "end").touch()
    other.wait()
    assert "meanwhile failed: 2 on n1: exit status 3" in run("--", "false").stderr
    assert run("--", "true").stderr == ""


class SteppedJob:
    """Job 1, which runs each command that it is given."""

    def __init__(self, program, project, steps):
        self._program = program
        self._project = project
        self._steps = steps
        loop = f"while :; do if [ -e {steps} ]; then . {steps}; rm {steps}; fi; sleep 0.1; done"
        self._running = program.start("run", "--input", "input", "--", loop, cwd=project)
        self.run("true")

    def _send(self, command):
        draft = self._steps.with_suffix(".draft")
        draft.write_text(command)
        draft.rename(self._steps)

    def run(self, command):
        self._send(command)
        until(lambda: not self._steps.exists(), timeout=60)

    def fetch(self):
        done = self._program.run("job", "fetch", "1", cwd=self._project)
        assert done.status == 0, done
        return done.stderr

    def end(self):
        self._send("exit")
        done = self._running.wait()
        assert done.status == 0, done
        return done.stderr


@pytest.fixture
def start_job(run, program, project, tmp_path):
    return partial(SteppedJob, program, project, tmp_path / "step")


def list_expiring(program):
    """Return the files that gridtui will delete from .gridtui/replaced/."""
    records = [json.loads(path.read_text()) for path in program.state.rglob("state.json")]
    return [Path(path).name for record in records for _, path, _ in record.get("discarded", ())]


@pytest.mark.invariant
def test_a_file_that_was_put_back_after_a_fetch_is_not_lost(start_job, project):
    write(project, {"eval.py": "good"})
    job = start_job()
    job.run("echo cut >eval.py")
    job.fetch()
    (project / ".gridtui/replaced/1/eval.py").rename(project / "eval.py")
    assert "moved the previous eval.py" in job.end()
    assert (project / ".gridtui/replaced/1/eval.py").read_text() == "good"


@pytest.mark.invariant
@pytest.mark.parametrize("is_fetched_again", [False, True])
def test_a_file_that_the_user_has_copied_into_the_job_is_set_aside_once(start_job, project, is_fetched_again):
    write(project, {".gitignore": "longer\n", "longer": "own"})
    job = start_job()
    write(project, {"same": "own"})
    job.run(f"cp {project}/same {project}/longer .; echo more >>longer")
    assert "moved" not in job.fetch()

    job.run(": >same; : >longer")
    messages = ""
    if is_fetched_again:
        messages = job.fetch()
        job.run("echo 1 | tee same longer")
        job.fetch()
        job.run("echo 2 | tee same longer")
    assert "moved the previous" in messages + job.end()
    kept = {path.name: path.read_text() for path in (project / ".gridtui/replaced/1").iterdir()}
    assert kept == {"same": "own", "longer": "ownmore\n"}


@pytest.mark.invariant
def test_a_file_that_the_user_has_copied_into_the_job_outlasts_its_deletion(start_job, run, project):
    job = start_job()
    write(project, {"fetched": "own", "later": "own", "unfetched": "own"})
    job.run(f"cp {project}/fetched {project}/later .")
    job.fetch()
    job.run(f"rm fetched; cp {project}/unfetched .")
    assert "deleted fetched, which you still have" in job.end()
    assert "deleted later, unfetched, which you still have" in run("--", "rm later unfetched").stderr
    assert not (project / ".gridtui/replaced").exists()


@pytest.mark.invariant
def test_the_copy_of_a_log_replaces_only_that_of_an_earlier_attempt(run, program, project):
    def retry():
        program.run("job", "retry", "1")
        assert program.run("job", "wait", "1").status == 1

    write(project, {"log": "mine\n"})
    assert run("--log", "log", "--", "echo $GRIDTUI_ATTEMPT; exit 1").status == 1
    retry()
    write(project, {"log": "2\nmy note\n"})
    retry()
    assert (project / "log").read_text() == "3\n"
    assert sorted(path.read_text() for path in project.glob(".gridtui/replaced/1/*")) == ["2\nmy note\n", "mine\n"]


def test_a_fetch_sees_a_change_within_the_same_second(start_job, project):
    job = start_job()
    for step in "12":
        job.run(f"echo {step} >status; touch -d @1700000000.{step} status")
        job.fetch()
        assert (project / "status").read_text() == f"{step}\n"
    job.end()


@pytest.mark.invariant
def test_a_fetched_file_that_comes_back_shorter_is_set_aside_a_few_times(start_job, project):
    def read_backups():
        return sorted(path.read_text() for path in project.glob(".gridtui/replaced/1/*"))

    job = start_job()
    for content in "epoch 1", "epoch 2":
        job.run(f"printf '{content}' >last.pt")
        assert "moved" not in job.fetch()
    for content in "epoch", "epoc", "epo", "ep":
        job.run(f"printf {content} >last.pt")
        assert "moved the previous last.pt to .gridtui/replaced/1/, because the new one is shorter" in job.fetch()
        if content == "epo":
            assert read_backups() == ["epoc", "epoch", "epoch 2"]
            (project / ".gridtui/replaced/1/last-2.pt").write_text("edited")
    assert read_backups() == ["edited", "epo", "epoc"]

    job.run(": >last.pt")
    assert "the new one is shorter" in job.end()
    assert read_backups() == ["edited", "ep", "epo", "epoc"]


@pytest.mark.invariant
def test_a_result_that_was_fetched_and_then_deleted_is_named_and_does_not_expire(start_job, run, program, project):
    job = start_job()
    job.run("echo 1 >epoch1.pt; touch main.o")
    job.fetch()
    job.run("rm epoch1.pt")
    assert "deleted epoch1.pt: moved to .gridtui/replaced/1/" in job.end()
    assert (project / ".gridtui/replaced/1/epoch1.pt").read_text() == "1\n"
    assert run("--", "rm main.o").stderr == ""
    assert list_expiring(program) == ["main.o"]


def test_an_excluded_result_stays_in_its_workspace_and_is_sent_as_an_input(run, project, program, tmp_path):
    write(project, {"sub/.gridtuiignore": "ckpt/\n"})
    assert run("--", "mkdir sub/ckpt; echo 42 >sub/ckpt/a").status == 0
    assert run("--", "cat sub/ckpt/a").stdout == "42\n"

    with Sshd(tmp_path / "other") as other:
        use_node(program, other, "other")
        done = run("--", "cat sub/ckpt/a")
        assert done.status == 1 and ".gridtuiignore" in done.stderr, done
        assert program.run("run", "--input", "ckpt", "--", "cat ckpt/a", cwd=project / "sub").stdout == "42\n"
    leftovers.end(tmp_path / "other")
    assert (project / "sub/ckpt/a").read_text() == "42\n"


def test_an_environment_that_a_full_disk_has_cost_is_named(run_on_small_disk, project):
    """This one is the project's folder itself, so it cannot stay behind."""
    done = run_on_small_disk(f"{CREATE_VENV('.')}; {WRITE_MOST}")
    assert "cannot keep the environment top" in done.stderr, done
    assert (project / "big").exists() and not (project / "lib").exists()


def test_a_job_without_a_project_is_warned_of_a_path_in_the_current_folder(program, sshd, project):
    def submit(*words):
        done = program.run("job", "submit", *words, cwd=project)
        assert done.status == 0, done
        return done.stderr

    hosts = f"{sshd.inventory_line('n1').strip()}\nhere ansible_connection=local\n"
    program.env["GRIDTUI_INVENTORY"] = str(program.inventory(hosts, "hosts.ini"))
    command = f"echo 3 >{project}/sub/r3.txt"
    assert "fix: write sub/r3.txt, and add --project ." in submit("--", command)
    assert "fix:" not in submit("-w", "here", "--", command)
    assert "fix:" not in submit("--", "/bin/echo 3 >r3.txt 2>/dev/null; ls $PWD/sub ~/x /tmp")


def find_free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def damage(folder, pattern):
    """Change the matching files without changing their sizes."""
    paths = list(folder.glob(pattern))
    assert paths
    for path in paths:
        size = path.stat().st_size
        path.unlink()
        path.write_bytes(bytes(size))


@pytest.mark.parametrize("options", [["--project", "."], []], ids=["workspace", "inputs"])
@pytest.mark.usefixtures("run")
def test_the_damaged_copies_of_a_waiting_job_are_replaced(program, project, options):
    content = os.urandom(8).hex()
    write(project, {"sub/a": content, "b": content[::-1]})
    inputs = "--input", "sub", "--input", "b"
    assert program.run("job", "submit", *options, *inputs, "--", "cat sub/a b", cwd=project).status == 0
    damage(Path(program.env["XDG_STATE_HOME"]), "gridtui/jobs/inputs/objects/*")
    done = program.run("job", "wait")
    assert done.status == 0 and program.run("job", "logs", "1").stdout.strip() == content + content[::-1], done


def test_a_cache_with_many_damaged_files_is_repaired_at_once(program, run, project, sshd):
    write(project, {f"many/{number}": f"{number}\n" for number in range(20)})
    assert run("--", "true").status == 0
    for content in (f"{number}\n".encode() for number in range(20)):
        damage(sshd.home, f".local/state/gridtui/jobs/cache/objects/{hashlib.sha256(content).hexdigest()}")
    done = run("--fresh", "--", "cat many/* | sort -n")
    assert done.stdout.split() == [str(number) for number in range(20)], done
    assert len(program.run("job", "show", "--json", "2").json["attempts"]) == 2


@pytest.mark.parametrize(("is_open", "warns"), [(True, True), (False, False)])
def test_a_pipe_that_may_still_bring_input_gets_a_warning(run, is_open, warns):
    reader, writer = os.pipe()
    with open(reader, "rb") as stream, open(writer, "wb") as source:
        if not is_open:
            source.close()
        assert ("no standard input" in run("--", "wc -l", stdin=stream).stderr) == warns


def test_stored_input_stays_while_its_job_waits(program, run, tmp_path):
    write(tmp_path, {"rows": "1\n2\n"})
    with open(tmp_path / "rows", "rb") as stream:
        assert run("--stdin", "--detach", "--hold", "--late-inputs", "--", "wc -l", stdin=stream).status == 0
    (stored,) = Path(program.env["XDG_STATE_HOME"]).glob("gridtui/jobs/stdin/*")
    write(stored.parent, {"unused": ""})
    for path in stored.parent.iterdir():
        os.utime(path, (0, 0))
    assert run("--stdin", "--detach", "--hold", "--", "true").status == 0
    assert stored.exists() and not stored.with_name("unused").exists()


def test_changed_data_is_named_and_kept(run, project):
    write(project, {"data/old": "1", "data/same": "2"})
    in_own_set = '"$GRIDTUI_DIR"/../../../workspaces/data/sets/*/data/same'  # the node has those of other tests too
    change = f'cd "$(dirname {in_own_set})"; chmod u+w . old; echo 3 | tee old new'
    done = run("--data", "data", "--", change)
    match = re.search(r"new, old changed on n1, and stays there for 14 days, in (.*)", done.stderr)
    assert match, done
    done = run("--data", "data", "--", "cat data/*")
    assert done.stdout == "12" and "not fetched" not in done.stderr
    assert {path.name: path.read_text() for path in Path(match[1]).glob("data/*")} == {"old": "3\n", "new": "3\n"}


def test_a_moved_cmake_folder_loses_only_generated_files_and_names_them(run, project):
    files = {
        "b/CMakeCache.txt": "CMAKE_HOME_DIRECTORY:INTERNAL=/x/gridtui/workspaces/other/2/root\n",
        "b/Makefile": "# CMAKE generated file: DO NOT EDIT!\n",
        "b/own/Makefile": "all:\n",
    }
    write(project, files | {"b/CMakeFiles/x": "", "b/own/CMakeFiles/x": ""})
    done = run("--", "find b -type f")
    assert done.stdout == "b/own/Makefile\n" and "each generated Makefile" in done.stderr


def test_a_job_that_a_closed_pipe_has_cancelled_is_no_success(run):
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as pipe:
        assert run("--", "echo 1; sleep 600", stdout=pipe).status == 141


def test_options_that_would_do_nothing_are_refused(program, run, project):
    with socket.create_server(("127.0.0.1", 0)) as server:
        done = run("--port", f"{server.getsockname()[1]}:80", "--", "true")
    assert done.status == 2 and "address already in use" in done.stderr
    code = """if True:
        from gridtui.jobs.model import Spec
        from gridtui.jobs.queue import Queue
        from gridtui.jobs.spec.submission import Submission
        print(*Queue.open().submit_all([Submission(Spec("true", engine="slurm"), held=True)]))"""
    assert subprocess.check_output([sys.executable, "-c", code], env=program.env) == b"1\n"
    done = program.run("run", "--attach", "1", "--sync", "*.log", cwd=project, timeout=30)
    assert done.status == 2 and "cannot use --sync with the engine slurm" in done.stderr


def test_an_error_of_git_is_shown(run, project):
    git(project, "config", "status.showUntrackedFiles", "invalid")
    done = run("--detach", "--hold", "--", "true")
    assert (
        done.status == 0
        and "commit is not recorded" in done.stderr
        and "status.showuntrackedfiles" in done.stderr.lower()
    )


def test_data_beside_the_project_is_not_inside_it(program, run, project):
    write(project, {"../top2/set/x": "1"})
    assert program.run("run", "--data", "../top2/set", "--", "cat set/x", cwd=project).stdout == "1"


def test_braces_in_the_folders_name_are_no_placeholders(run, tmp_path):
    folder = tmp_path / "{{template}}"
    write(folder, {"input": ""})
    assert run("--into", "out/{number}", "--", "echo 1 >r", cwd=folder).status == 0
    assert (folder / "out/1/r").exists()


def test_a_file_can_become_a_folder(run, project):
    write(project, {"result": "old"})
    done = run("--", "rm result; mkdir result; echo 1 >result/r")
    assert done.status == 0 and (project / "result/r").exists() and (project / ".gridtui/replaced/1/result").exists()
