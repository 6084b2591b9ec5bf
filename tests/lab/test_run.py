"""`gridtui run`, checkpoints and the environment of jobs, with an ordinary login."""

import json
import re
import signal
import urllib.request
from contextlib import suppress

import pytest
import yaml

from ..program import Program
from ..waiting import until
from . import image

IMAGES = {12: image.Recipe("run", image.NODE, ("bubblewrap",), "true")}
SETUP = """
python3 -m venv --without-pip venv; echo 42 >data.txt
echo 'module() { echo "loaded $2"; }; export -f module; echo Welcome; export CUDA_VISIBLE_DEVICES=7' >>.profile
echo 'export FROM_CONDA=yes' >>.bashrc
"""
TRAINING = """
import os, pathlib, time
path = pathlib.Path("state/model.txt")
path.parent.mkdir(exist_ok=True)
steps = path.read_text().split() if path.exists() else []
attempt = os.environ["GRIDTUI_ATTEMPT"]
print("attempt", attempt, "has", *steps)
path.write_text(" ".join([*steps, attempt]))
if attempt != "3":
    if attempt == "2":  # evicted in the middle of a write, after a periodic save
        while not os.path.exists(os.environ["GRIDTUI_DIR"] + "/checkpoint.1"):
            time.sleep(0.1)
        stream = path.open("w")
        print("half", file=stream, flush=True)
    os.system("mkdir -p ~/.config/gridtui && touch ~/.config/gridtui/no-jobs")
    time.sleep(600)
"""

pytestmark = pytest.mark.timeout(120)


@pytest.fixture(scope="module")
def nodes(lab):
    for node in lab.nodes:
        lab.ssh(node.name, SETUP, user="lab")
    return lab


@pytest.fixture
def program(nodes, tmp_path):
    group = yaml.safe_load(nodes.inventory.read_text())["lab"]
    group["vars"]["gridtui_slots"] = 4
    with Program(tmp_path) as program:
        program.env["GRIDTUI_INVENTORY"] = str(program.inventory(json.dumps({"lab": group})))
        yield program
    for node in nodes.nodes:
        nodes.run(node.name, ["rm", "-f", "/home/lab/.config/gridtui/no-jobs", "/etc/gridtui/policy"])


@pytest.fixture
def project(tmp_path):
    (tmp_path / "project").mkdir()
    return tmp_path / "project"


def start(program, project, *words):
    return program.start("run", *words, cwd=project)


def write(folder, **files):
    for name, text in files.items():
        (folder / name).write_text(text)


def read(folder):
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


def test_a_project_runs_as_it_would_here(program, project):
    (project / "old").mkdir()
    write(project, secret="", edited="a", both="a", removed="a", **{".gitignore": "secret", "old/file": "moved"})
    running = start(
        program, project, "--",
        ". ~/venv/bin/activate; ls; python -c 'import sys; print(sys.prefix)'; cat ~/data.txt >new; module load gcc\n"
        "echo $FROM_CONDA $OMP_NUM_THREADS $CUDA_VISIBLE_DEVICES; echo node | tee edited >both; rm removed; "
        "mv old renamed\n"
        r"printf '1%%\r50%%' >&2; sleep 3; exit 3",
    )  # fmt: skip
    until(lambda: b"50%" in running.so_far(), timeout=60)
    write(project, both="local")
    done = running.wait()
    assert done.status == 3
    assert done.stdout == "both\nedited\nold\nremoved\n/home/lab/venv\nloaded gcc\nyes 1 -1\n"
    assert b"\n1%\r50%\n" in done.err and "both renamed to both-1" in done.stderr
    assert read(project) == {
        ".gitignore": "secret", "secret": "", "removed": "a", "old/file": "moved", "both": "local",
        "new": "42\n", "edited": "node\n", "both-1": "node\n", "renamed/file": "moved",
    }  # fmt: skip


def test_a_server_is_forwarded_survives_a_hangup_and_is_cancelled(program, project):
    def fetch(running):
        with suppress(OSError, TypeError):
            url = re.search(rb"forwarding (\S+)", running.so_far())[1].decode()
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url + "page", timeout=5) as reply:
                return reply.read() == b"hello"

    write(project, page="hello")
    running = start(
        program, project, "--port", "0:8888", "--", "python3", "-m", "http.server", "-b", "127.0.0.1", "8888"
    )
    until(lambda: fetch(running), timeout=60)
    running.send(signal.SIGHUP)
    assert running.wait().status == 129
    running = start(program, project, "--attach", "1", "--port", "0:8888")
    until(lambda: fetch(running), timeout=60)
    running.send(signal.SIGINT)
    done = running.wait()
    assert done.status == 130 and done.stderr.count("GET /page") == 2
    assert program.run("job", "list", "--json").json["jobs"][0]["state"] == "cancelled"


def test_training_continues_on_other_nodes_after_two_evictions(program, project):
    write(project, **{"train.py": TRAINING})
    done = start(program, project, "--checkpoint", "state/*.txt", "--", "python3", "train.py").wait()
    assert (done.status, done.stdout) == (0, "attempt 1 has\nattempt 2 has 1\nattempt 3 has 1 2\n"), done
    assert done.stderr.count("queued again") == 2
    assert read(project) == {
        "train.py": TRAINING,
        "state/model.txt": "1 2 3",
        "state/model.txt.gridtui-incomplete": "half\n",
    }
    attempts = program.run("job", "show", "--json", "1").json["attempts"]
    assert len({attempt["node"] for attempt in attempts}) == 3
    assert program.run("job", "logs", "--attempt", "2", "1").stdout == "attempt 2 has 1\n"


@pytest.mark.parametrize("level", ["plain", "bwrap"])
def test_what_a_program_saves_at_the_time_limit_is_resumed(program, project, level):
    code = "import signal, sys, time\ndef save(*_): time.sleep(1); open('saved', 'w').write('late'); sys.exit()\n"
    write(project, **{"wait.py": code + "signal.signal(signal.SIGTERM, save); time.sleep(600)"})
    options = "--wall", "3s", "--retries", "1", "--checkpoint", "saved", "--sandbox", level, "--input", "wait.py"
    done = program.run("job", "submit", "--wait", *options, "--", "cat saved || python3 wait.py", cwd=project)
    assert done.status == 0 and "time limit exceeded\nlate\n" in done.stderr, done


@pytest.mark.parametrize(
    ("user", "level"), [("lab", "plain"), ("lab", "bwrap"), ("root", "bwrap"), ("root", "systemd")]
)
def test_ctrl_c_reaches_python_in_each_sandbox(nodes, program, project, user, level):
    group = yaml.safe_load(nodes.inventory.read_text())["lab"]
    group["vars"] |= {"ansible_user": user, "gridtui_slots": 4}
    program.inventory(json.dumps({"lab": group}))
    code = (
        "import time\ntry: print('ready'); time.sleep(600)\nexcept KeyboardInterrupt: time.sleep(1); "
        "open('saved', 'w').write('1')"
    )
    write(project, code=code)
    running = start(program, project, "--sandbox", level, "--checkpoint", "saved", "--", "python3", "code")
    until(lambda: b"ready" in running.so_far(), timeout=60)
    running.send(signal.SIGINT)
    assert running.wait().status == 130 and read(project) == {"code": code, "saved": "1"}


def test_the_files_of_a_node_that_returns_late_survive_clean_and_can_be_fetched(nodes, program, project):
    program.settings("[jobs]\nlost_after = 8\n")
    running = start(
        program, project, "--", "[ $GRIDTUI_ATTEMPT = 2 ] || { echo 1 >rows; echo on $GRIDTUI_NODE; sleep 600; }"
    )
    until(lambda: b"on node" in running.so_far(), timeout=60)
    node = re.search(rb"on (node.)", running.so_far())[1].decode()
    nodes.stop(node)
    try:
        assert "gridtui job fetch 1" in running.wait().stderr
        assert program.run("job", "fetch", "1").status == 4
    finally:
        nodes.start(node)
    assert program.run("clean", node).status == 1
    assert program.run("job", "fetch", "1", cwd=project).status == 0 and read(project) == {"job-1/rows": "1\n"}


def test_the_renamed_file_of_a_rank_destroys_none_of_that_name(program, project):
    write(project, **{"r.rank1": "mine"})
    assert "see r.rank1" in start(program, project, "--nodes", "2", "--", "echo $RANK >r").wait().stderr
    assert read(project).items() >= {("r", "0\n"), ("r.rank1", "1\n"), (".gridtui/replaced/1/r.rank1", "mine")}


def test_results_without_permissions_or_above_the_job_are_not_lost(program, project):
    command = "mkdir -p a/b ../c; echo 1 | tee a/b/r ../c/r; chmod 0 a/b/r a/b"
    options = "--sandbox", "plain", "--output", "a"
    assert program.run("job", "submit", "--wait", *options, "--", command, cwd=project).status == 0
    assert program.run("job", "fetch", "1", cwd=project).status == 0
    assert set(read(project)) == {"job-1/a/b/r", "job-1/.gridtui-parent/c/r"}


def test_an_sbatch_script_gives_slurms_results(program, project):
    script = """#!/bin/bash
#SBATCH --array=2-6:2%2 --cpus-per-task=2 --mem-per-cpu=100M
cd "$SLURM_SUBMIT_DIR" || exit
module load gcc
source ~/venv/bin/activate
python -c 'import multiprocessing; multiprocessing.Manager().dict()' || exit
echo $SLURM_ARRAY_TASK_COUNT $SLURM_ARRAY_TASK_MIN $SLURM_ARRAY_TASK_MAX $SLURM_ARRAY_TASK_STEP $SLURM_MEM_PER_CPU \
$OMP_NUM_THREADS
srun -n 1 --mpi=none sed -n "${SLURM_ARRAY_TASK_ID}p" lines >"result-$SLURM_ARRAY_TASK_ID"
"""
    write(project, sweep=script, lines="a\nb\nc\nd\ne\nf\n")
    assert start(program, project, "--detach", "sweep").wait().stdout == "1\n"
    assert program.run("job", "wait").status == 0
    found = read(project)
    assert [found[f"result-{index}"] for index in (2, 4, 6)] == ["b\n", "d\n", "f\n"]
    assert {found[f"slurm-1_{index}.out"] for index in (2, 4, 6)} == {"loaded gcc\n3 2 6 2 100 2\n"}


def test_an_owner_can_require_a_sandbox(nodes, program, project):
    nodes.run("node1", ["sh", "-c", "mkdir -p /etc/gridtui; echo 'sandbox = yes' >/etc/gridtui/policy"])
    done = start(program, project, "-w", "node1", "--", "echo x >new; cat /home/lab/data.txt").wait()
    assert done.status == 1 and read(project) == {"new": "x\n"}
    assert "node1 requires a sandbox" in done.stderr and "fix: --mount DIR" in done.stderr


@pytest.mark.parametrize("mount", ["/home/lab", "/home/lab:rw", "/home:rw"])
def test_the_home_can_be_mounted_without_the_other_jobs(program, mount):
    command = "cat ~/data.txt; ls ~/.local/state/gridtui/jobs; touch ~/written 2>/dev/null; echo $?"
    done = program.run("job", "submit", "--wait", "--sandbox", "bwrap", "--mount", mount, "--", command)
    assert done.stderr.startswith(f"42\nspool\n{0 if mount.endswith('rw') else 1}\n"), done


@pytest.mark.parametrize(
    ("user", "level"), [("lab", "plain"), ("lab", "bwrap"), ("root", "plain"), ("root", "bwrap"), ("root", "systemd")]
)
def test_a_job_has_the_environment_of_exec(nodes, program, user, level):
    nodes.run("node2", ["sh", "-c", "printf 'LANG=C.UTF-8\\nTZ=UTC-3\\n' >/etc/environment"])
    group = yaml.safe_load(nodes.inventory.read_text())["lab"]
    group["vars"] |= {"ansible_user": user, "gridtui_slots": 4}
    program.inventory(json.dumps({"lab": group}))
    command = "; ".join([
        "printf Müller | wc -m", "umask", "date +%z", 'echo "$PATH ${LC_ALL-unset}"', "yes | head -n 1",
        "python3 -c 'import multiprocessing; print(multiprocessing.Manager().list())'",
    ])  # fmt: skip
    expected = program.run("exec", "-w", "node2", "--json", "--", command).json
    assert program.run("job", "submit", "--wait", "-w", "node2", "--sandbox", level, "--", command).status == 0
    found = program.run("job", "logs", "1").stdout
    assert found.startswith("6\n") and json.dumps(found) in json.dumps(expected), (found, expected)
    assert "gridtui-job" not in nodes.run("node2", ["ls", "/tmp"]).stdout
