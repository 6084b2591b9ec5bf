"""Runs in a workspace give what local runs give. The nodes are two servers on this machine, with homes of their own."""

import os
import random
import re
import shutil
import subprocess
from functools import partial

import pytest

from tests import leftovers
from tests.jobs.test_projects import write
from tests.ssh.openssh import Sshd

pytestmark = [
    pytest.mark.slow,
    pytest.mark.invariant,
    pytest.mark.needs("sshd", "rsync", "git", "make"),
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


def git(folder, *words):
    identity = "-c", "user.name=t", "-c", "user.email=t@example.net"
    return subprocess.check_output(["git", *identity, *words], cwd=folder, text=True)


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    folder = tmp_path_factory.mktemp("nodes")
    with Sshd(folder / "n1") as first, Sshd(folder / "n2") as second:
        yield first, second
    leftovers.end(folder)


@pytest.fixture
def project(tmp_path):
    write(tmp_path / "top", {"input": "", "src/1.in": "1", "Makefile": MAKEFILE, ".gitignore": "out/\n*.log\ndata/\n"})
    git(tmp_path / "top", "init", "-q")
    return tmp_path / "top"


@pytest.fixture
def start(program, servers, project):
    """With an input, the job gets a workspace although the node sees the project."""
    lines = (f"{server.inventory_line(f'n{at}').strip()} gridtui_slots=4\n" for at, server in enumerate(servers, 1))
    program.env["GRIDTUI_INVENTORY"] = str(program.inventory("".join(lines), "hosts.ini"))
    return partial(program.start, "run", "--input", "input", cwd=project)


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
        "make -s -C ..", "make -s -C ..", f"make -s -C ..; exit {number}",
    ])  # fmt: skip


@pytest.mark.parametrize("seed", range(int(os.environ.get("GRIDTUI_TEST_SEEDS", "3"))))
def test_edits_and_commands_give_the_local_results(start, project, tmp_path, seed):
    pick, local = random.Random(seed), tmp_path / "local"
    write(project, {"src/input": "", "line\nbreak": "0"})
    shutil.copytree(project, local)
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
            "--raw", "--delete", "-w", pick.choice(["n1", "n1", "n2"]), "--", "sh", "-c", command, cwd=project / "src"
        ).wait()
        assert (done.status, done.out) == (expected.returncode, expected.stdout), (command, done)
        assert read_tree(project) == read_tree(local), (command, done)
        assert "job fetch" not in done.stderr and "queued again" not in done.stderr
