"""Real tools in workspaces: three rounds of edit and run give what they give in a plain directory, which node3 has."""

import json
import shlex
import signal
import subprocess
import sys

import pytest
import yaml

from gridtui.jobs.spec.parsers import read_requirements

from ..cli.test_workspace import git
from ..jobs.test_projects import write
from ..program import Program
from ..waiting import until
from . import image

TOOLS = ("bubblewrap", "cmake", "gcc", "git", "libc6-dev", "make", "npm", "snakemake")
IMAGES = {12: image.Recipe("tools", image.NODE, TOOLS, "true")}
MAIN = '#include <stdio.h>\nint part(void);\nint main(void) { printf("%d\\n", part()); }\n'
C_FILES = {"main.c": MAIN, "part.c": "int part(void) { return 100; }\n"}
PYPROJECT = """
[project]
name = "demo"
dynamic = ["version"]
requires-python = "==3.11.*"
dependencies = [{}]
[build-system]
requires = ["setuptools", "setuptools-scm"]
build-backend = "setuptools.build_meta"
[tool.setuptools_scm]
[tool.uv]
no-index = true
environments = ["sys_platform == 'linux'"]
find-links = ["../wheels"]
cache-keys = [{{ git = true }}]
"""
STUDY = """
import optuna
optuna.logging.disable_default_handler()
study = optuna.create_study(storage="sqlite:///study.db", study_name="s", load_if_exists=True, \
sampler=optuna.samplers.RandomSampler(100))
study.optimize(lambda trial: trial.suggest_int("x", 0, 999), n_trials=2)
print([trial.value for trial in study.trials])
"""
# Files, the one in which each round changes the number 100, and the command.
PROJECTS = {
    "make": (C_FILES | {"Makefile": "main: main.o part.o\n", ".gitignore": "*.o\nmain\n"}, "part.c", "make && ./main"),
    "cmake": (
        C_FILES
        | {
            "CMakeLists.txt": (
                "cmake_minimum_required(VERSION 3.20)\nproject(p C)\nadd_executable(main main.c part.c)\n"
            ),
            ".gitignore": "build\n",
        },
        "part.c",
        "{ [ -d build ] || cmake -B build >/dev/null; } && cmake --build build && build/main",
    ),
    "uv": (
        {
            "pyproject.toml": PYPROJECT.format('"pytest"'),
            "src/demo/__init__.py": "N = 100\n",
            ".gitignore": "*.egg-info\n.venv\nuv.lock\n",
            "test_demo.py": (
                "import demo, importlib.metadata as m\ndef test(): print(demo.N, m.version('demo').partition('+')[0])\n"
            ),
        },
        "src/demo/__init__.py",
        "uv run pytest -sq 2>err.egg-info | head -n 1; grep -c Installed err.egg-info; :",
    ),
    "npm": (
        {
            "package.json": '{"dependencies": {"tool": "file:tool"}}',
            "tool/cli.js": "#!/usr/bin/env node\nconsole.log(100)\n",
            "tool/package.json": '{"name": "tool", "version": "1.0.0", "bin": "cli.js"}',
            ".gitignore": "node_modules\n",
        },
        "tool/cli.js",
        "[ -d node_modules ] || npm install --offline --no-audit --install-links=false | cut -c 1-15; "
        "npx --offline tool",
    ),
    "snakemake": (
        {
            "Snakefile": (
                "rule all:\n input: 'out/a', 'out/b'\nrule one:\n input: '{n}.in'\n output: 'out/{n}'\n"
                " shell: 'echo {output}; cp {input} {output}'\n"
            ),
            "a.in": "100\n",
            "b.in": "b\n",
            ".gitignore": "out\n.snakemake\n",
        },
        "a.in",
        "snakemake -c 1 2>/dev/null | sort; cat out/a",
    ),
    "optuna": (
        {"pyproject.toml": PYPROJECT.format('"optuna"'), "study.py": STUDY, ".gitignore": "*.db\n*.egg-info\n.venv\n"},
        "study.py",
        "uv run -q study.py",
    ),
}

pytestmark = pytest.mark.timeout(120)


@pytest.fixture(scope="module")
def wheels(lab, tmp_path_factory):
    """The nodes need no index. node3 has the wheels beside its projects, and a uv of its own."""
    folder = tmp_path_factory.mktemp("wheels") / "wheels"
    options = "-q", "--only-binary=:all:", "--python-version=3.11", "-d", folder
    subprocess.run(
        [sys.executable, "-m", "pip", "download", *options, "pytest", "setuptools-scm", "setuptools", "optuna", "uv"],
        check=True,
    )
    copy_to_oracle(lab, folder)
    lab.ssh(
        "node3", "python3 -m zipfile -e wheels/uv-* .uv; sudo install .uv/*.data/scripts/uv /usr/local/bin", user="lab"
    )
    return folder


def copy_to_oracle(lab, folder):
    subprocess.run(
        ["rsync", "-a", "-e", f"ssh -F {lab.inventory.with_name('ssh_config')} -l lab", folder, "node3:"], check=True
    )


@pytest.fixture
def program(lab, tmp_path):
    with Program(tmp_path) as program:
        log_in(program, lab)
        yield program


def log_in(program, lab, **variables):
    group = yaml.safe_load(lab.inventory.read_text())["lab"]
    group["vars"] |= {"gridtui_slots": 4, **variables}
    program.env["GRIDTUI_INVENTORY"] = str(program.inventory(json.dumps({"lab": group})))


@pytest.mark.parametrize("name", PROJECTS)
def test_three_rounds_give_the_local_results(lab, program, wheels, tmp_path, name):
    files, edited, command = PROJECTS[name]
    project = tmp_path / name
    write(project, files)
    for words in ("init -q", "add .", "commit -qm 1", "tag v1.2"):
        git(project, *words.split())
    copy_to_oracle(lab, project)
    (tmp_path / "wheels").symlink_to(wheels)
    data = ["--data", "../wheels"] * command.startswith("uv")
    # The last round changes the node. A new environment reports its installation.
    for number, node in enumerate(["node1", "node1", "node1", "node2"][: 3 if name == "uv" else 4]):
        edit = f"sed -i s/10[0-9]/10{number}/ {edited}" if number != 2 else ":"
        subprocess.run(edit, shell=True, cwd=project, check=True)
        expected = lab.ssh("node3", f"cd {name}; {edit}; bash -lc {shlex.quote(command)}; :", user="lab", timeout=200)
        done = program.run("run", "-w", node, *data, "--", command, cwd=project)
        assert done.stdout.strip() == expected.strip() != "" and "job fetch" not in done.stderr, (number, done)
        assert name == "optuna" or f"10{1 if number == 2 else number}" in expected
        assert "moved the previous" not in done.stderr and done.status == 0, done


def test_cmake_never_builds_the_sources_of_another_workspace(program, tmp_path):
    def run(command):
        return program.run("run", "-w", "node1", "--", command, cwd=project)

    project = tmp_path / "p"
    build = "cmake -B build >/dev/null && make -sC build >/dev/null && build/main"
    write(
        project, PROJECTS["cmake"][0] | {"part.c": '#include "v.h"\nint part(void) { return V; }', "v.h": "#define V 1"}
    )
    assert run(build).stdout == "1\n"
    other = program.start("run", "-w", "node1", "--", "echo ready; sleep 600", cwd=project)
    until(other.so_far, timeout=60)
    write(project, {"v.h": "#define V 2"})
    done = run("build/main; make -sC build")
    assert (done.status, done.stdout) == (2, "1\n") and "run cmake again" in done.stderr
    assert (project / "build/CMakeCache.txt").exists() and run("cmake -B build").status == 0
    assert run(build).stdout == "2\n"
    other.send(signal.SIGINT)
    other.wait()
    write(project, {"v.h": "#define V 3"})
    assert run(build).stdout == "3\n"


def test_requirements_need_neither_uv_nor_venv(lab, program, tmp_path):
    write(tmp_path / "p", {"requirements.txt": "# none\n"})
    lab.run("node2", ["sh", "-c", "rm -rf /usr/lib/python3.11/ensurepip"])
    command = "python -c 'import sys; print(sys.prefix)'"
    done = program.run("run", "-w", "node2", "--requirements", "requirements.txt", "--", command, cwd=tmp_path / "p")
    assert done.stdout.startswith("/var/tmp/gridtui-python-"), done


def test_a_failed_import_names_the_command_that_works(lab, program, wheels, tmp_path):
    project = tmp_path / "hint"
    write(
        project,
        {
            "pyproject.toml": PYPROJECT.format('"iniconfig"'),
            "main.py": "import iniconfig, demo\nprint('ok')",
            "demo.py": "",
        },
    )
    git(project, "init", "-q")
    (tmp_path / "wheels").symlink_to(wheels)
    options = "run", "-w", "node2", "--data", "../wheels", "--env", "SETUPTOOLS_SCM_PRETEND_VERSION=1"
    write(
        project,
        {"pyproject.toml": (project / "pyproject.toml").read_text() + "[tool.setuptools]\npy-modules = ['demo']"},
    )
    assert program.run(*options, "--", "uv lock", cwd=project).status == 0
    command = program.run(*options, "--", "python3", "main.py", cwd=project).stderr.partition("fix: gridtui run ")[2]
    assert program.run(*options, *shlex.split(command.splitlines()[0]), cwd=project).stdout == "ok\n"


@pytest.mark.parametrize(("user", "level"), [("lab", "bwrap"), ("root", "bwrap"), ("root", "systemd")])
def test_a_sandbox_has_a_workspace_with_data_secrets_and_uv(lab, program, tmp_path, user, level):
    project = tmp_path / "top"
    write(project, {"sub dir/x": "", "data/d": "data\n", ".gitignore": "data\nmade\n"})
    git(project, "init", "-q")
    log_in(program, lab, ansible_user=user)
    program.env["TOKEN"] = "token"
    options = "run", "-w", "node1", "--sandbox", level, "--data", "../data", "--secret", "TOKEN", "--"
    command = (
        "echo $PWD; cat ../data/d; echo $TOKEN >>../made; cat ../made; uv --version >&2; ! touch ../data/d 2>/dev/null"
    )
    first, second = (program.run(*options, command, cwd=project / "sub dir") for _ in range(2))
    assert first.stdout.endswith("/sub dir\ndata\ntoken\n") and second.stdout == f"{first.stdout}token\n", (
        first,
        second,
    )
    assert second.status == 0 and second.stderr.startswith("uv ")
    done = program.run(*options, "cd ..; rm -r sub*; ln -s /etc 'sub dir'", cwd=project / "sub dir")
    assert not list(project.rglob("passwd")), done
    assert program.run("clean", "--force", "node1").status == 0
    assert lab.ssh("node1", "ls -A ~/.local/state/gridtui ~/.cache/uv 2>/dev/null; :", user=user) == ""


def test_run_says_who_runs_the_job_and_can_choose(lab, program, tmp_path):
    write(tmp_path / "p", {"x": ""})
    log_in(program, lab, gridtui_job_user="grid")
    done = program.run("run", "--", "id -un", cwd=tmp_path / "p")
    assert done.stdout == "grid\n" and "as grid; for your own home, add --user lab" in done.stderr
    for user in ("lab", "root"):
        assert program.run("run", "-d", "--user", user, "--", "sleep 2; id -un >x", cwd=tmp_path / "p").status == 0
        assert program.run("job", "wait").status == 0 and (tmp_path / "p/x").read_text() == f"{user}\n"


def test_requirements_come_from_pyproject_or_its_lock_file(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    write(tmp_path, {"pyproject.toml": '[project]\nname = "p"\nversion = "1"\ndependencies = ["six>=1"]'})
    assert read_requirements("pyproject.toml", tmp_path) == "six>=1\n"
    package = '[[package]]\nname = "{}"\nversion = "{}"\nsource = {{ {} }}\n'.format
    lock = package("p", 1, 'virtual = "."') + 'dependencies = [{ name = "six" }]\n'
    lock += package("six", "1.16.0", 'registry = "https://pypi.org/simple"')
    write(tmp_path, {"uv.lock": f'version = 1\nrequires-python = ">=3.9"\n{lock}'})
    assert {read_requirements(name, tmp_path) for name in ("pyproject.toml", "uv.lock")} == {"six==1.16.0\n"}


def test_all_that_an_ordinary_login_changes_in_its_data_stays_on_the_node(lab, tmp_path):
    project = tmp_path / "project"
    (project / "data/inner").mkdir(parents=True)
    names = ("data/a", "data/b", "data/inner/c", "data/inner/d", "table")
    for name in names:
        (project / name).write_text("old ")
    change = (
        "chmod -R u+w data; for f in a b inner/c; do echo NEW >>data/$f; done; sed -i s/old/NEW/ data/inner/d table"
    )
    with Program(tmp_path) as user:
        inventory = user.inventory(lab.inventory_as("lab") + "    gridtui_slots: 2\n")
        words = "-i", inventory, "run", "-w", "node1", "--data", "data", "--data", "table", "--"
        done = user.start(*words, change, cwd=project).wait(120)
        assert "a, b, inner/c changed on node1" in done.stderr and "inner/d changed on node1" in done.stderr, done
        assert user.start(*words, "cat", *names, cwd=project).wait(120).stdout == "old " * 5
    assert [(project / name).read_text() for name in names] == ["old "] * 5
    kept = lab.run("node1", ["grep", "-rl", "NEW", "/home/lab/.local/state/gridtui/workspaces/data/changed"]).stdout
    assert len(kept.split()) == 5
