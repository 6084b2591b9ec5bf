"""Runs in a workspace give what local runs give.

The nodes are servers on this machine, with homes and clocks of their own.
"""

import os
import random
import re
import shutil
import sqlite3
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import pytest

from tests import leftovers
from tests.cli.terminal import Terminal
from tests.jobs.runner.imitations import imitate_rust_stat
from tests.jobs.test_projects import write
from tests.ssh.openssh import Sshd
from tests.waiting import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.needs("sshd", "rsync", "git", "make", "gcc", "busybox"),
    pytest.mark.timeout(240),
]
MAKEFILE = """
out/all: $(patsubst src/%.in,out/%.o,$(sort $(wildcard src/*.in)))
\t@cat /dev/null $^ >$@; echo link
out/%.o: src/%.in
\t@mkdir -p out; cp $< $@; echo $@
"""
NAMES = ("a", "b c", "d/e", "d/f/g", "out/x", "src/n.log", "-r\\x", "ü\udcff", "line\nbreak", "d")
SHOW = r"find .. -name .git -prune -o -name .gridtui -prune -o -type f -exec cksum {} + -o -type l -print | sort"
FIRST_SEED = int(os.environ.get("GRIDTUI_TEST_FIRST_SEED", "0"))
SEEDS = range(FIRST_SEED, FIRST_SEED + int(os.environ.get("GRIDTUI_TEST_SEEDS", "3")))


def git(folder, *words):
    identity = "-c", "user.name=t", "-c", "user.email=t@example.net"
    return subprocess.check_output(["git", *identity, *words], cwd=folder, text=True)


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    folder = tmp_path_factory.mktemp("nodes")
    subprocess.run(
        ["gcc", "-shared", "-fPIC", "-o", folder / "skew.so", Path(__file__).with_name("skew.c")], check=True
    )
    (folder / "bin").mkdir()
    subprocess.run(["busybox", "--install", "-s", folder / "bin"], check=True)
    for name in ("rsync", "make", "git"):
        (folder / "bin" / name).symlink_to(shutil.which(name))
    skew = f"LD_PRELOAD={folder}/skew.so SKEW="
    write(folder / "bin", {"python3": "#!/bin/sh\nexit 127"})
    (folder / "bin/python3").chmod(0o755)
    variables = {"n1": "", "ahead": f"{skew}3600", "behind": f"{skew}-3600", "busybox": f"PATH={folder}/bin"}
    variables["rounding"] = f"PATH={imitate_rust_stat(folder / 'rust')}:/usr/bin:/bin"
    with ExitStack() as stack:
        yield {
            name: stack.enter_context(
                Sshd(
                    folder / name,
                    options=[f"SetEnv HOME={folder}/{name}/home GRIDTUI_CLAIMS={folder}/{name}/claims {more}"],
                )
            )
            for name, more in variables.items()
        }
    leftovers.end(folder)


@pytest.fixture
def project(tmp_path):
    write(tmp_path / "top", {"input": "", "src/1.in": "1", "Makefile": MAKEFILE, ".gitignore": "out/\n*.log\ndata/\n"})
    git(tmp_path / "top", "init", "-q")
    return tmp_path / "top"


@pytest.fixture
def start(program, servers, project):
    """With an input, the job gets a workspace although the node sees the project."""
    lines = (f"{server.inventory_line(name).strip()} gridtui_slots=4\n" for name, server in servers.items())
    program.env["GRIDTUI_INVENTORY"] = str(program.inventory("".join(lines), "hosts.ini"))
    return partial(program.start, "run", "--input", "input", cwd=project)


@pytest.fixture
def run(start):
    return lambda *words, **options: start("-w", "n1", *words, **options).wait()


def read_tree(top):
    paths = (path for path in top.rglob("*") if not {".git", ".gridtui"} & set(path.parts))
    return {
        str(path.relative_to(top)): os.path.relpath(path.resolve(), top)
        if path.is_symlink()
        else path.is_file() and (path.read_bytes(), os.access(path, os.X_OK))
        for path in paths
    }


def choose_command(pick, number):
    one, other = (f"'../{name}'" for name in pick.sample(NAMES, 2))
    make_parent = f'mkdir -p "$(dirname {one})" &&'
    return pick.choice([
        f"{make_parent} echo {number} >{one}", f"{make_parent} echo {number} >>{one}", f"rm -r {one}", "rm -rf ../out",
        f"{make_parent} mv {other} {one}", f"chmod +x {one}", f"mkdir -p {one}", f"cp -p {one} {other}",
        f"rm -rf {one}; {make_parent} ln -sr 1.in {one}", f"rm -rf {one}; mkdir -p {one} && echo {number} >{one}/in",
        f"[ -d {one} ] && mv {one} ../v{number} && ln -sr ../v{number} {one}",
        "make -s -C ..", "make -s -C ..", f"make -s -C ..; exit {number}",
    ])  # fmt: skip


@pytest.mark.invariant
@pytest.mark.parametrize("seed", SEEDS)
def test_edits_and_commands_give_the_local_results(start, project, tmp_path, seed):
    pick = random.Random(seed)
    local = tmp_path / "local"
    write(project, {"src/input": "", "line\nbreak": "0"})
    shutil.copytree(project, local)
    nodes = [["n1", "behind"], ["ahead", "behind"], ["n1", "busybox"]][seed % 3]
    for number in range(1, 11):
        for _ in range(pick.randrange(3)):
            name = pick.choice([name for name in NAMES if not re.match("out|src", name)])
            edit = pick.choice([
                f"echo {number} >src/{pick.randrange(3)}.in", f"echo {number} >src/{pick.randrange(3)}.in",
                f"echo e{number} >>'./{name}'", f"rm -r './{name}'", "rm -r out", f"mv './{name}' moved",
            ])  # fmt: skip
            for top in (local, project):
                subprocess.run(["sh", "-c", edit], cwd=top, capture_output=True, check=False)
        command = f"export LC_ALL=C; ({choose_command(pick, number)}) 2>/dev/null; s=$?; {SHOW}; exit $s"
        expected = subprocess.run(["sh", "-c", command], cwd=local / "src", capture_output=True, check=False)
        done = start(
            "--raw", "--delete", "-w", pick.choice(nodes), "--", "sh", "-c", command, cwd=project / "src"
        ).wait()
        assert (done.status, done.out) == (expected.returncode, expected.stdout), (command, done)
        assert read_tree(project) == read_tree(local), (command, done)
        assert "job fetch" not in done.stderr and "queued again" not in done.stderr


@pytest.mark.parametrize("node", ["ahead", "behind", "rounding"])
def test_make_sees_each_new_content_and_nothing_else(start, project, tmp_path, node):
    def make(command=""):
        return start("-w", node, "--", f"make -s 2>&1; {command}")

    write(project, {"src/2.in": "2", "old": "3"})
    assert make().wait().stdout == "out/1.o\nout/2.o\nlink\n" and make().wait().stdout == ""
    (project / "old").rename(project / "src/2.in")
    # The products are a second newer than the edit, so that the order also shows in whole seconds.
    running = make(f"until [ -e {tmp_path}/go ]; do sleep 0.1; done; sleep 1; touch out/1.o out/all")
    until(lambda: b"link" in running.so_far(), timeout=60)
    write(tmp_path, {"top/src/1.in": "edited meanwhile", "go": ""})
    assert running.wait().stdout == "out/2.o\nlink\n" and make().wait().stdout == "out/1.o\nlink\n"
    assert subprocess.check_output(["make", "-s"], cwd=project, stderr=subprocess.STDOUT) == b""


def test_each_run_gets_what_the_last_one_has_built(start, project):
    """The versions have the same size, and even the same time. The node's stat rounds the ctime."""
    command = "mkdir -p out; cat out/x src/1.in; echo $0 >out/x; touch -r src/1.in was; echo $0 >src/1.in"
    command += "; touch -r was src/1.in; rm was"
    write(project, {"src/1.in": "0\n"})
    printed = [start("--raw", "-w", "rounding", "--", "sh", "-c", command, number).wait().stdout for number in "123"]
    assert printed == ["0\n", "1\n1\n", "2\n2\n"]
    assert (project / "src/1.in").read_text() == "3\n"


def test_the_next_run_finds_the_same_files_and_reads_none(program, start, run, project, tmp_path):
    far = tmp_path / "far"  # no file of the system: a faulty cp may change the target of a link
    far.touch()
    command = "pwd; python3 -m venv --without-pip v; ls -i v/bin/activate; stat -c '%i %z' Makefile out/1.o"
    assert run("--", f"make; python3 -m venv --without-pip v; ln -s $PWD/out latest; ln -s {far} far").status == 0
    first = run("--", command.replace("python3 -m", ": "))
    assert start("--", command.replace("python3 -m", ": ")).wait().stdout == first.stdout and first.status == 0
    assert os.readlink(project / "latest") == "out" and not os.path.lexists(project / "far")
    assert run("--", "readlink far").stdout == f"{far}\n"
    assert [row["node"] for row in program.run("job", "nodes", "--json").json["nodes"] if row["workspace_bytes"]] == [
        "n1"
    ]
    assert re.search(r"would remove \S+/workspaces \(\d", program.run("clean", "-n", "--force", "n1").stdout)
    done = run("--fresh", "--", "ls")
    assert done.stdout.split() == ["Makefile", "input", "latest", "src"] and "stay here: out/" in done.stderr


def test_a_running_job_keeps_its_workspace(start, run, project, tmp_path):
    first = start("-w", "n1", "--", f"pwd; until [ -e {tmp_path}/go ]; do sleep 0.1; done; cat src/1.in")
    until(first.so_far, timeout=60)
    write(project, {"src/1.in": "new"})
    second = run("--", "pwd; cat src/1.in").stdout
    (tmp_path / "go").touch()
    assert re.fullmatch(r".*/1/root/.*\n1", first.wait().stdout) and re.fullmatch(r".*/2/root/.*\nnew", second)


def test_a_deletion_loses_nothing(run, project):
    assert run("--", "make; echo 1 | tee out/edited added").status == 0
    git(project, "add", "added")
    write(project, {"out/edited": "mine"})
    done = run("--", "rm -r added out src")
    assert "deleted added, out/edited, src/1.in, which you still have" in done.stderr and os.listdir(
        project / "out"
    ) == ["edited"]
    assert run("--delete", "--", "rm -r out src").status == 0 and not (project / "src").exists()
    kept = {str(path.relative_to(project / ".gridtui/replaced")) for path in project.glob(".gridtui/*/*/*/*")}
    assert kept == {"2/out/1.o", "2/out/all", "3/out/edited", "3/src/1.in"}


def test_a_damaged_workspace_or_cache_is_repaired(run, servers):
    folder = Path(run("--", "make >&2; pwd").stdout.strip())
    shutil.rmtree(folder / "src")
    write(folder, {"src": "", "out/1.o": "2", "stray": ""})
    for path in servers["n1"].home.glob(".local/state/gridtui/jobs/cache/objects/*"):
        if path.read_bytes() == b"1":
            path.unlink()
            path.write_text("2")
    assert run("--", "cat src/1.in out/1.o; [ ! -e stray ]").stdout == "11"


def test_only_unused_workspaces_expire(program, run, servers, project, tmp_path):
    folder = Path(run("--data", "src", "--", "pwd").stdout.partition("/root/")[0])
    for path in (folder, *folder.iterdir(), folder.parents[1] / "expired", *folder.parents[1].glob("data/sets/*.used")):
        os.utime(path, (0, time.time() - 15 * 86400))
    write(tmp_path, {"other/input": ""})
    assert run("--", "true", cwd=tmp_path / "other").status == 0
    until(lambda: not folder.parent.exists() and not list(folder.parents[1].glob("data/sets/*")), timeout=20)
    assert len(list(folder.parents[1].glob(f"{folder.parent.name[:9]}*/1"))) == 1


def test_data_is_shared_and_follows_changes(run, project):
    write(project, {"data/a/x": "1", "data/y": "2", "../far/z": "3"})
    options = "--data", "data", "--data", "../far", "--"
    command = "find data -type f | sort; cat data/y far/z ../far/z; stat -c ' %a %i' data/a/x"
    first = run(*options, command)
    assert first.stdout.startswith("data/a/x\ndata/y\n233 444 ") and first.stderr == ""
    write(project, {"data/y": "4"})
    assert run(*options, command).stdout == first.stdout.replace("233", "433")
    assert run(*options, "chmod u+w data/y; echo damage >data/y").status == 0
    write(project, {"data/a/new": ""})
    assert "433" in run(*options, command).stdout and (project / "data/y").read_text() == "4"


def test_a_change_of_data_that_keeps_an_old_time_is_noticed(run, project):
    write(project, {"data/a": "1", "data/b": "2", "other": "3"})
    os.utime(project / "other", (0, 1_000_000))
    done = run("--data", "data", "--", "chmod u+w data/*; cp -p other data/a")
    assert "--data: a changed on n1" in done.stderr
    assert run("--data", "data", "--", "cat data/*").stdout == "12"


@pytest.mark.parametrize("damage", ["chmod u+w data/e; echo $s >>data/e", "chmod u+w {sets}; rm {sets}/e"])
def test_each_job_of_a_sweep_gets_the_original_data(run, project, damage):
    write(project, {"data/e": "original"})
    command = "cat data/e >r$s; " + damage.format(sets='"$GRIDTUI_DIR"/../../../workspaces/data/sets/*/data')
    done = run("--cpus", "4", "--data", "data", "--grid", "s=1-3", "--", command)
    assert done.status == 0, done
    assert [(project / f"r{number}").read_text() for number in "123"] == ["original"] * 3


@pytest.mark.parametrize("removed", ['"$(readlink -f "$GRIDTUI_DIR/workspace")"', '"$PWD"'])
def test_a_job_fails_if_its_workspace_is_removed(run, project, removed):
    before = read_tree(project)
    done = run("--delete", "--", f"echo 1 >result; rm -rf {removed}")
    assert done.status == 74 and "its workspace was removed on the node" in done.stderr, done
    assert read_tree(project) == before
    assert run("--", "cat src/1.in").stdout == "1"


@pytest.mark.parametrize("damage", ["rm", "truncate -s0", "cat"])
def test_a_result_that_was_damaged_on_the_node_comes_with_a_warning(program, run, project, tmp_path, damage):
    command = f"echo $GRIDTUI_DIR >{tmp_path}/new; mv {tmp_path}/new {tmp_path}/attempt; echo 1 | tee model metrics"
    assert run("--detach", "--", f"{command}; touch -d tomorrow metrics; sleep 3").status == 0
    until((tmp_path / "attempt").exists, timeout=60)
    attempt = Path((tmp_path / "attempt").read_text().strip())
    until((attempt / "ended").exists, timeout=60)
    time.sleep(0.05)  # for the clock of the file system
    subprocess.run([*damage.split(), attempt / "work/model"], check=True)
    done = program.run("job", "wait", cwd=project)
    assert ("changed or removed on the node" in done.stdout + done.stderr) == (damage != "cat"), done
    assert (project / "metrics").read_text() == "1\n"


def test_a_job_whose_workspace_was_removed_leaves_the_new_one_alone(start, project, tmp_path):
    def start_writing(name):
        running = start("-w", "n1", "--", f"touch {name}; pwd; until [ -e {tmp_path}/{name} ]; do sleep 0.1; done")
        until(lambda: b"/root/" in running.so_far(), timeout=60)
        return running

    first = start_writing("first")
    shutil.rmtree(first.so_far().decode().partition("/root/")[0])
    second = start_writing("second")
    (tmp_path / "first").touch()
    assert first.wait().status == 74 and not (project / "second").exists()
    (tmp_path / "second").touch()
    assert second.wait().status == 0 and (project / "second").exists()


def test_a_hard_link_to_a_data_set_does_not_outlast_its_job(run, project):
    write(project, {"data/e": "original"})
    assert run("--data", "data", "--", "ln data/e mine").status == 0
    done = run("--data", "data", "--", "cat mine; echo junk >mine; cat data/e")
    assert (done.stdout, done.stderr) == ("original" * 2, "")


@pytest.mark.parametrize(
    ("other", "error"),
    [("data/sub", "/data contains /"), ("../far/data", "both need the name data"), ("./data/", ""), ("data2", "")],
)
def test_data_sets_cannot_overlap(run, project, other, error):
    write(project, {"data/sub/a": "1", "../far/data/a": "2", "data2/a": "3"})
    done = run("--data", "data", "--data", other, "--", "cat data/sub/a")
    assert (done.status, done.stdout) == ((2, "") if error else (0, "1")), done
    assert error in done.stderr


def test_equal_data_files_stay_separate_files(run, project):
    write(project, {"data/a": "same", "data/b": "same", "data/tool": "same", "../far/c": "same"})
    (project / "data/tool").chmod(0o755)
    options = "--data", "data", "--data", "../far", "--"
    change_one = "chmod u+w data/a; echo new >data/a; cat data/b far/c; stat -c ' %a' data/b data/tool"
    assert run(*options, change_one).stdout == "samesame 444\n 555\n"

    # A file that is renamed is not sent again.
    inode = run(*options, "stat -c %i far/c").stdout
    (project / "../far/c").rename(project / "../far/d")
    assert run(*options, "cat data/a; stat -c %i far/d").stdout == f"same{inode}"


def test_results_arrive_through_an_ignored_link(run, project, tmp_path):
    (tmp_path / "store").mkdir()
    (project / "out.log").symlink_to("../store")
    assert "job fetch" not in run("--", "mkdir out.log; echo 1 >out.log/r").stderr
    assert run("--", "echo 2 >>out.log/r").status == 0 and (tmp_path / "store/r").read_text() == "1\n2\n"


def test_a_folder_that_has_become_a_link_is_named(start, project, tmp_path):
    running = start("-w", "n1", "--", f"echo began; until [ -e {tmp_path}/go ]; do sleep 0.1; done; echo 1 >src/r")
    until(running.so_far, timeout=60)
    (project / "src").rename(tmp_path / "store")
    (project / "src").symlink_to(tmp_path / "store")
    (tmp_path / "go").touch()
    assert f"src has become a link, so its results went to {tmp_path}/store/" in running.wait().stderr
    assert (tmp_path / "store/r").read_text() == "1\n"


@pytest.mark.parametrize("size", [2 << 20, 70 << 20])
def test_a_growing_log_goes_along_as_it_was(run, project, size):
    write(project, {"growing": bytes(size)})
    with subprocess.Popen(["sh", "-c", "while :; do echo 1; sleep 0.001; done >>growing"], cwd=project) as writer:
        done = run("--", "wc -c <growing")
        writer.kill()
    assert size <= int(done.stdout) < (project / "growing").stat().st_size


def test_git_gives_the_local_answers(program, run, project, tmp_path):
    def compare():
        command = "git rev-parse HEAD --abbrev-ref HEAD; git describe --dirty --long"
        command += "; git status -suno; git diff HEAD; git log --oneline"
        command += "; git -C lib describe --always --dirty; git submodule status | cut -c 1-45"
        assert run("--", command).stdout == subprocess.check_output(command, shell=True, cwd=project, text=True)

    write(project, {".gridtuiignore": "private", "private": "unsent", ".git/hooks/pre-push": "hook"})
    write(tmp_path, {"lib/x": ""})
    for words in ("init -q", "add .", "commit -qm 1"):
        git(tmp_path / "lib", *words.split())
    git(project, "-c", "protocol.file.allow=always", "submodule", "-q", "add", tmp_path / "lib")
    for words in ("add .", "commit -qm 1", "tag -am 1 v1.0", "remote add origin https://ann:token@example.net/r"):
        git(project, *words.split())
    compare()
    git(project, "commit", "-qm", "2", "--allow-empty")
    write(project, {"src/1.in": "changed", "new": "staged"})
    git(project, "add", "new")
    compare()
    repository = program.run("job", "show", "--json", "2").json["repository"]
    assert (repository["commit"], repository["dirty"]) == (git(project, "rev-parse", "HEAD").strip(), True)
    done = run("--", "grep -rl -e token -e hook .git; git cat-file --batch-all-objects --batch | grep -ac unsent")
    assert done.stdout == "0\n" and "job fetch" not in done.stderr


def test_secrets_reach_only_the_job(program, start, run, project, servers, tmp_path):
    value = f"s{os.urandom(8).hex()}"
    write(project, {"keys": f"export FILED=\"{value} 'a'\\nb\" # note\r\n"})
    program.env["TOKEN"] = value
    options = "--secret", "TOKEN", "--secret-file", "keys"
    command = f'printf %s "$TOKEN$FILED" | rev; ls keys; until [ -e {tmp_path}/go ]; do sleep 0.1; done'
    running = start("-w", "n1", *options, "--", command)
    until(lambda: b"keys" in running.so_far(), timeout=60)
    places = tmp_path, servers["n1"].folder, *Path("/tmp").glob("gridtui-job.*")
    search = subprocess.run(["grep", "-rlD", "skip", "-f", "-", *places], input=value, capture_output=True, text=True)
    assert search.stdout.split() == [str(project / "keys")] and value not in subprocess.getoutput("ps -eww -o args")
    assert run(*options, "--", '[ "$TOKEN" ]').status == 0, "through another dispatcher"
    (tmp_path / "go").touch()
    assert running.wait().stdout == f"{value}{value} 'a'"[::-1] + "\nb"
    assert program.run("job", "submit", "--secret", "TOKEN", "--", '[ "$TOKEN" ]').status == 0
    del program.env["TOKEN"]
    waiting = program.start("job", "wait")
    until(lambda: b"secret TOKEN was lost" in waiting.so_far(), timeout=60)
    program.env["TOKEN"] = value
    assert program.run("job", "wait", "3").status == 0 == waiting.wait().status


def test_standard_input_arrives(run, project, tmp_path):
    write(tmp_path, {"content": bytes(range(256))})
    with open(tmp_path / "content", "rb") as stream:
        done = run("--stdin", "--", "ls -A; cat >copy", stdin=stream)
    assert (project / "copy").read_bytes() == bytes(range(256)) and "stdin" not in done.stdout + done.stderr


@pytest.mark.parametrize("options", [["--sync", "out/*"], []])
def test_growing_results_are_continued_in_place(program, start, project, tmp_path, options):
    steps = (f"echo {at} >>out/events; echo {at}; until [ -e {tmp_path}/{at} ]; do sleep 0.1; done; " for at in (1, 2))
    running = start(*options, "--", f"mkdir out; : >out/tmp; {''.join(steps)} rm out/tmp; echo 3 >>out/events")
    with ExitStack() as stack:
        for at in (1, 2):
            until(lambda at=at: b"%d\n" % at in running.so_far(), timeout=60)
            assert options or program.run("job", "fetch", "1").status == 0
            until((project / "out/events").exists, timeout=60)
            stream = stack.enter_context(open(project / "out/events")) if at == 1 else stream  # noqa: F821
            until(lambda at=at, stream=stream: stream.read() == f"{at}\n", timeout=60)
            (tmp_path / str(at)).touch()
        assert running.wait().stderr == "1: the job deleted out/tmp: moved to .gridtui/replaced/1/\n"
        assert stream.read() == "3\n" and os.listdir(project / "out") == ["events"]


def test_a_terminal_enters_a_job(program, start, project, tmp_path):
    write(project, {"halt.py": "x = 41\nbreakpoint()\nopen('made', 'w')\nexit(3)"})
    program.env["TOKEN"] = "one"
    with Terminal(tmp_path, env=program.env) as terminal:

        def answer(line, expected):
            terminal.type(line)
            terminal.until(lambda: expected in terminal.screen(), 60)

        gridtui = f"cd {project}; {sys.executable} -m gridtui"
        answer(f"{gridtui} run -w n1 --input input --tty --secret TOKEN -- python3 halt.py; echo status $?", "(Pdb)")
        terminal.press("C-z")
        answer("import os; x + 1, os.environ['TOKEN']", "(42, 'one')")
        answer("continue", "status 3")
        assert (project / "made").exists()
        running = start("--env", "SIDE=inner", "--", "echo ready; until [ -e go ]; do sleep 0.1; done")
        until(running.so_far, timeout=60)
        answer(f"{gridtui} job shell 2; echo left $?", "in job 2")
        answer("echo $SIDE $GRIDTUI_JOB $CUDA_VISIBLE_DEVICES; exit 4", "left 4")
        assert "inner 2 -1" in terminal.screen()
        answer(f"{gridtui} job shell 2 -- touch go; echo touched $((1 + 1))", "touched 2")
        assert running.wait().status == 0 and (project / "go").exists()
        answer(f"{gridtui} run -w n1 --tty -- 'echo $((6 * 7))nd; sleep 99'; echo status $?", "42nd")
        terminal.press("C-c")
        terminal.until(lambda: "status 130" in terminal.screen(), 60)


def test_an_editable_install_of_another_checkout_is_named(run, project, servers):
    record = "venv/lib/python3.9/site-packages/{}-1.0.dist-info/direct_url.json"
    origin = '{"dir_info": {"editable": true}, "url": "file:///old"}'
    write(
        servers["n1"].home, {record.format("my_tool"): origin, record.format("other"): origin, "venv/bin/activate": ""}
    )
    write(project, {"pyproject.toml": '[project]\nname = "My-Tool"\n'})
    assert re.fullmatch(r"gridtui: \S+/venv imports my_tool from /old, .*\n", run("--", ". ~/venv/bin/activate").stderr)


def test_results_for_another_state_of_the_project_are_named(program, run, project, tmp_path):
    git(project, "add", ".")
    git(project, "commit", "-qm", "1")
    assert run("-d", "--", f"until [ -e {tmp_path}/go ]; do sleep 0.1; done; echo 2 >src/1.in").status == 0
    git(project, "rm", "-q", "src/1.in")
    git(project, "commit", "-qm", "2")
    (tmp_path / "go").touch()
    notes = program.run("job", "wait").stderr
    assert "src/1.in came back, although deleted" in notes and "at another commit" in notes


def test_a_project_that_an_earlier_release_has_queued_finishes(program, start, project):
    """Its specification has no root, and its snapshot has version 1."""
    code = """if True:
        import asyncio, os
        from gridtui.jobs.files.projects import prepare_project
        from gridtui.jobs.model import Input, Spec
        from gridtui.jobs.queue import Queue
        from gridtui.jobs.spec.submission import Submission
        from gridtui.jobs.staging.snapshots import attach_snapshots
        async def submit():
            spec = Spec("make", where="n1", project=os.getcwd(), inputs=(Input(os.path.abspath("input"), "input"),))
            async with attach_snapshots([Submission(prepare_project(spec, False))]) as ready:
                Queue.open().submit_all(ready)
        asyncio.run(submit())"""
    subprocess.run([sys.executable, "-c", code], cwd=project, env=program.env, check=True)
    write(project, {"src/1.in": "later"})
    assert program.run("job", "wait").status == 0 and (project / "out/all").read_text() == "1"


def test_reading_the_database_of_a_running_job_does_not_displace_its_result(program, start, project, tmp_path):
    code = f"""import os, sqlite3, time
c = sqlite3.connect("m.db", isolation_level=None)
c.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t (x); INSERT INTO t VALUES (1)")
print("ready")
while not os.path.exists("{tmp_path}/go"): time.sleep(0.1)
c.execute("INSERT INTO t VALUES (2)"); c.close()"""

    def count(path):
        with closing(sqlite3.connect(path)) as database:
            return len(database.execute("SELECT * FROM t").fetchall())

    running = start("-w", "n1", "--", sys.executable, "-c", code)
    until(running.so_far, timeout=60)
    assert "read m.db in .gridtui/running/1/" in program.run("job", "fetch", "1").stderr
    assert count(project / ".gridtui/running/1/m.db") == 1
    (tmp_path / "go").touch()
    assert (
        running.wait().stderr == "" and count(project / "m.db") == 2 and not (project / ".gridtui/running/1").exists()
    )


@pytest.mark.parametrize("options", [(), ("--fresh",)])
def test_a_conflict_copy_from_a_running_job_does_not_count_as_deleted(program, start, run, project, tmp_path, options):
    wait = f"echo ready; until [ -e {tmp_path}/go ]; do sleep 0.1; done"
    running = start("-w", "n1", "--delete", "--", f"echo node >>src/1.in; {wait}")
    until(running.so_far, timeout=60)
    write(project, {"src/1.in": "laptop"})
    assert program.run("job", "fetch", "1").status == run(*options, "--", "true").status == 0
    (tmp_path / "go").touch()
    assert "deleted" not in running.wait().stderr
    assert {path.name: path.read_text() for path in project.glob("src/*")} == {"1.in": "laptop", "1-1.in": "1node\n"}
    assert not (project / ".gridtui/replaced").exists()


def test_the_fetched_copy_of_a_database_stays_if_the_database_does_not_arrive(program, start, project, tmp_path):
    create = f"{sys.executable} -c \"import sqlite3; sqlite3.connect('m.db').execute('CREATE TABLE t (x)')\""
    wait = f"echo ready; until [ -e {tmp_path}/go ]; do sleep 0.1; done"
    running = start("-w", "n1", "--", f"{create}; {wait}; rm m.db; : >other")
    until(running.so_far, timeout=60)
    assert program.run("job", "fetch", "1").status == 0
    (tmp_path / "go").touch()
    assert running.wait().status == 0 and (project / "other").exists()
    assert (project / ".gridtui/running/1/m.db").exists()


@pytest.mark.usefixtures("start")
def test_a_job_without_a_workspace_keeps_what_it_writes_above_itself(program, project):
    names = "changes data linked secrets unconfigured"
    options = "--wait", "-w", "n1", "--sandbox", "plain", "--output", "a"
    assert program.run("job", "submit", *options, "--", f": >a; cd ..; touch {names}", cwd=project).status == 0
    assert program.run("job", "fetch", "1", cwd=project).status == 0
    assert sorted(os.listdir(project / "job-1/.gridtui-parent")) == names.split()


def test_git_commands_of_a_job_lose_nothing(run, project):
    commit = "git add . && git -c user.name=t -c user.email=t@example.net commit -qm 1"
    for name in "ab":
        assert run("--", f"git init -q out; cd out; : >{name}; {commit}").stderr == ""
    assert git(project / "out", "status", "-s") == "" and git(project / "out", "ls-files") == "a\nb\n"
    subprocess.run(commit, shell=True, cwd=project, check=True)
    write(project, {"src/1.in": "precious"})
    assert "stashes are not applied" in run("--", "git -c user.name=t -c user.email=t@example.net stash").stderr
    assert (project / ".gridtui/replaced/3/src/1.in").read_text() == "precious"


def test_a_link_can_replace_a_folder(run, project):
    assert run("--", "mkdir -p out/latest; echo 1 >out/latest/r").status == 0
    assert run("--", "mv out/latest out/v1; ln -s v1 out/latest").stderr == ""
    assert os.readlink(project / "out/latest") == "v1" and run("--", "cat out/latest/r").stdout == "1\n"
