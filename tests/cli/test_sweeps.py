"""A command that works as a single run works as a sweep. The nodes are servers on this machine."""

import csv
import io
import json
import os
import random
import re
import shutil
import sys
import time
from functools import partial
from pathlib import Path

import pytest

from tests import leftovers
from tests.cli.test_workspace import git
from tests.jobs.test_projects import write
from tests.ssh.openssh import Sshd
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.needs("sshd", "rsync", "git"), pytest.mark.timeout(180)]
CREATE = f"{os.path.realpath(sys.executable)} -m venv --without-pip .venv"
PACKAGES = "$(echo $PWD/.venv/lib/python*/site-packages)"


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    folder = tmp_path_factory.mktemp("nodes")
    with Sshd(folder / "n1") as first, Sshd(folder / "n2") as second:
        yield {"n1": first, "n2": second}
    leftovers.end(folder)


@pytest.fixture
def project(tmp_path):
    write(tmp_path / "top", {"input": "", ".gitignore": ".venv/\n"})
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
    return lambda *words: start("-w", "n1", *words).wait()


@pytest.fixture
def sweep(run, tmp_path):
    """Run a command in four jobs at the same time, and so in four workspaces."""

    def sweep(command):
        folder = tmp_path / f"barrier{len(list(tmp_path.glob('barrier*')))}"
        folder.mkdir()
        barrier = f"touch {folder}/$seed; until [ $(ls {folder} | wc -l) = 4 ]; do sleep 0.1; done"
        return run("--grid", "seed=1-4", "--", f"{command}; status=$?; {barrier}; exit $status")

    return sweep


def install(name, text):
    """Return a command that installs a package as pip does: it replaces the files, and writes RECORD last."""
    return (
        f"cd {PACKAGES} && rm -rf {name} {name}-1.dist-info && mkdir {name} {name}-1.dist-info"
        f" && echo '{text}' >{name}/__init__.py && : >{name}-1.dist-info/RECORD"
    )


def test_all_jobs_get_the_environment_as_it_was_last_changed(run, sweep, project):
    show = ".venv/bin/python -c 'import tool; print(tool.value)'"
    assert run("--", f"{CREATE} && {install('tool', 'value = 1')}").status == 0
    done = sweep(show)
    assert (done.status, done.stdout) == (0, "1\n" * 4), done
    assert done.stderr == "".join(f"--- 2.{seed} seed={seed}\n" for seed in range(1, 5))

    assert run("--", install("tool", "value = 22")).status == 0
    assert sweep(show).stdout == "22\n" * 4
    assert run("--", f"sed -i s/22/333/ {PACKAGES}/tool/__init__.py").status == 0
    assert sweep(show).stdout == "333\n" * 4
    assert sorted(os.listdir(project)) == [".git", ".gitignore", "input"]


def test_any_edit_of_an_environment_reaches_all_jobs(run, sweep):
    assert run("--", f"{CREATE} && {install('tool', '')}").status == sweep("true").status == 0
    folder = f"{PACKAGES}/tool"
    show = f"cat {folder}/*.so 2>/dev/null || echo none"
    for change, expected in [
        (f"echo new >{folder}/a.so", "new"),
        (f"rm {folder}/a.so; echo rebuilt >{folder}/a.so", "rebuilt"),
        (f"rm {folder}/a.so", "none"),
    ]:
        assert run("--", change).status == 0
        assert sweep(show).stdout == f"{expected}\n" * 4


def test_an_unchanged_environment_is_not_copied_again(run, sweep):
    script = "printf '#!%s\\n' $PWD/.venv/bin/python >.venv/bin/train"
    record = f"echo ../../../bin/train >{PACKAGES}/tool-1.dist-info/RECORD"
    assert run("--", f"{CREATE} && ({install('tool', '')}) && {script} && {record}").status == 0
    show = ".venv/bin/python -c 'import tool'; stat -c '%i %.Z' .venv/pyvenv.cfg"
    first, second = sweep(show), sweep(show)
    assert sorted(first.stdout.splitlines()) == sorted(second.stdout.splitlines())


def test_an_environment_that_is_moved_back_is_the_newest(run, sweep):
    show = ".venv/bin/python -c 'import tool; print(tool.value)'"
    assert run("--", f"{CREATE} && ({install('tool', 'value = 1')}) && cp -a .venv $HOME/saved").status == 0
    assert run("--", install("tool", "value = 22")).status == sweep(show).status == 0
    assert run("--", "rm -r .venv && mv $HOME/saved .venv").status == 0
    assert sweep(show).stdout == "1\n" * 4


def test_a_sweep_names_the_jobs_that_began_after_a_change_of_the_environment(program, run):
    assert run("--", CREATE).status == 0
    assert run("-d", "--hold", "--grid", "n=1-4", "--", ".venv/bin/python -V").status == 0
    assert program.run("job", "release", "2.1-2").status == program.run("job", "wait", "2.1-2").status == 0
    assert run("--", install("tool", "")).status == 0
    assert program.run("job", "release", "2.3-4").status == 0
    for done in program.run("job", "wait", "2"), program.run("job", "results", "2"):
        assert re.findall(r"(2\.\S+): started after a change of .venv", done.stderr) == ["2.3-4"], done


def test_a_write_of_the_sweep_itself_is_no_change_of_the_environment(program, run, sweep, tmp_path):
    assert run("--", CREATE).status == sweep("true").status == 0
    wait = f"until [ -e {tmp_path}/2 ]; do sleep 0.1; done"
    command = f"touch {PACKAGES}/cache {tmp_path}/$n; {wait}"
    assert run("-d", "--hold", "--grid", "n=1-2", "--", command).status == 0
    assert program.run("job", "release", "3.1").status == 0
    waiting = program.start("job", "wait", "3")
    until((tmp_path / "1").exists, timeout=60)
    assert program.run("job", "release", "3.2").status == 0
    done = waiting.wait()
    assert done.status == 0 and "after a change" not in done.stderr, done


@pytest.mark.parametrize(("folder", "link"), [(".", ".venv"), ("envs", "envs")])
def test_a_link_from_another_node_does_not_replace_an_environment(start, run, folder, link):
    assert run("--", f"mkdir -p {folder}; cd {folder}; {CREATE}").status == 0
    assert start("-w", "n2", "--", f"rm -rf {link}; ln -s /opt/elsewhere {link}").wait().status == 0
    done = run("--", f"{folder}/.venv/bin/python -V")
    assert done.status == 0 and ("has an environment in it" in done.stderr) == (link == "envs"), done


def test_a_link_to_an_environment_stays_a_link(run, sweep):
    assert run("--", f"(cd && {CREATE}) && ln -s ~/.venv .venv").status == 0
    assert sweep("[ -L .venv ] && .venv/bin/python -V").status == 0


def test_what_a_second_workspace_has_installed_reaches_the_first(program, start, run, tmp_path):
    """A running job, such as a shell, has the first workspace. Its environment counts before it has ended."""
    shell = start("-w", "n1", "--", f"{CREATE}; echo ready; until [ -e {tmp_path}/go ]; do sleep 0.1; done")
    until(lambda: b"ready" in shell.so_far(), timeout=60)
    assert run("--", install("tool", "value = 3")).status == 0
    (tmp_path / "go").touch()
    assert shell.wait().status == 0
    done = run("--", ".venv/bin/python -c 'import tool; print(tool.value, tool.__file__)'")
    assert re.match(r"3 \S+/1/root/", done.stdout), done


class Shell:
    """A running job that takes commands, one after the other."""

    def __init__(self, start, folder):
        self._input = folder / "commands"
        os.mkfifo(self._input)
        self._running = start("-w", "n1", "--", f"sh <{self._input}")
        self._stream = self._input.open("w", buffering=1)
        self._count = 0

    def run(self, command):
        self._count += 1
        self._stream.write(f"({command}) && echo done {self._count}\n")
        until(lambda: f"done {self._count}\n".encode() in self._running.so_far(), timeout=60)

    def exit(self):
        if not self._stream.closed:
            self._stream.close()
            self._done = self._running.wait()
        return self._done


@pytest.fixture
def open_shell(start, tmp_path_factory):
    return lambda: Shell(start, tmp_path_factory.mktemp("shell"))


LIST = f"cd {PACKAGES} && echo *.dist-info | sed s/.dist-info//g"


@pytest.mark.parametrize(("second", "lost"), [("other", ["tool-1"]), ("tool", [])])
def test_packages_that_a_concurrent_change_undoes_are_named(run, open_shell, second, lost):
    first = open_shell()
    first.run(CREATE)
    later = open_shell()
    later.run("true")
    first.run(install("tool", ""))
    later.run(install(second, ""))
    for done in later.exit(), first.exit():
        assert re.findall(r"has changed .venv at the same time.* lacks (\S+);", done.stderr) == lost, done
    assert run("--", LIST).stdout == f"{second}-1\n"


def test_an_upgrade_of_what_a_shell_has_installed_loses_nothing(run, open_shell):
    shell = open_shell()
    shell.run(f"{CREATE} && {install('tool', '')}")
    assert run("--", f"cd {PACKAGES} && mv tool-1.dist-info tool-2.dist-info").stderr == ""
    assert shell.exit().stderr == ""
    assert run("--", LIST).stdout == "tool-2\n"


def test_installing_the_same_packages_again_undoes_nothing(run, open_shell):
    first = open_shell()
    first.run(f"{CREATE} && {install('model', '')}")
    again = open_shell()
    again.run("true")
    first.run(install("tool", ""))
    again.run(install("model", ""))
    assert run("--", LIST).stdout == "model-1 tool-1\n"
    assert again.exit().stderr == first.exit().stderr == ""
    assert run("--", LIST).stdout == "model-1 tool-1\n"


def test_a_new_build_of_the_same_version_counts_as_an_installation(run, open_shell):
    def build(digest):
        record = f"echo {{}} >tool-1.dist-info/direct_url.json; echo tool,{digest} >tool-1.dist-info/RECORD"
        return f"{install('tool', digest)}; {record}"

    assert run("--", f"{CREATE} && ({install('model', '')}) && {build('old')}").status == 0
    shell = open_shell()
    shell.run("true")
    assert run("--", build("new")).status == 0
    shell.run(install("model", ""))
    assert shell.exit().status == 0
    assert run("--", f"cat {PACKAGES}/tool/__init__.py").stdout == "new\n"


def test_a_package_that_a_shell_installs_and_removes_again_is_gone(run, open_shell):
    assert run("--", f"{CREATE} && {install('model', '')}").status == 0
    shell = open_shell()
    shell.run(install("tool", ""))
    assert run("--", LIST).stdout == "model-1 tool-1\n"
    shell.run(f"rm -r {PACKAGES}/tool*")
    assert run("--", LIST).stdout == "model-1\n"
    assert shell.exit().status == 0


@pytest.mark.parametrize("history", ["created", "upgraded", "upgraded elsewhere"])
@pytest.mark.parametrize("is_open", [True, False], ids=["open", "closed"])
def test_an_environment_that_a_shell_removes_is_gone(run, open_shell, history, is_open):
    if history != "created":
        assert run("--", CREATE).status == 0
    shell = open_shell()
    shell.run(CREATE if history == "created" else install("tool", ""))
    assert run("--", install("other", "") if history == "upgraded elsewhere" else ".venv/bin/python -V").status == 0
    shell.run("rm -r .venv")
    if not is_open:
        assert shell.exit().status == 0
    assert run("--", ".venv/bin/python -V").status == 127
    assert shell.exit().status == 0
    assert run("--", ".venv/bin/python -V").status == 127


def test_a_removal_spares_what_an_open_shell_installs_afterwards(run, open_shell):
    assert run("--", CREATE).status == 0
    first, second = open_shell(), open_shell()
    first.run("true")
    second.run("true")
    # No other job starts, so only the keeper can notice the removal.
    first.run('rm -r .venv; until find "${PWD%%/root/*}/packages" | grep -q removed; do sleep 0.1; done')
    second.run(install("tool", ""))
    assert first.exit().status == second.exit().status == 0
    assert run("--", LIST).stdout == "tool-1\n"


def choose_change(rng, packages, step):
    """Return a command that changes an environment, and the packages after it. None stands for no environment."""
    if packages is None:
        return CREATE, {}
    name = rng.choice("abc")
    others = {other: text for other, text in packages.items() if other != name}
    changes = [
        ("rm -r .venv", None),
        (f"rm -r .venv && {CREATE}", {}),
        (f"rm -r .venv && {CREATE} && {install(name, step)}", {name: step}),
        *3 * [(install(name, step), others | {name: step})],
    ]
    if name in packages:
        changes.append((f"rm -r {PACKAGES}/{name} {PACKAGES}/{name}-1.dist-info", others))
        changes.append((f"sed -i s/.*/{step}/ {PACKAGES}/{name}/__init__.py", others | {name: step}))
    return rng.choice(changes)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.repeat) for seed in range(1, 8))])
def test_random_changes_in_runs_and_shells_act_like_those_of_one_environment(run, open_shell, seed):
    """Only a shell that has the latest version may make a change, because concurrent changes undo each other."""
    rng = random.Random(seed)
    show = f"if [ -e .venv ]; then cd {PACKAGES}; grep -sH . */__init__.py; else echo none; fi; true"
    packages = None
    shells = []
    current_shells = []
    log = []
    for step in range(40):
        action = rng.choice(["open", "exit", "change", "change", "change", "check", "check"])
        log.append(action)
        if action == "open" and len(shells) < 2:
            shell = open_shell()
            shell.run("true")
            shells.append(shell)
            current_shells.append(shell)
        elif action == "exit" and shells:
            shell = shells.pop(rng.randrange(len(shells)))
            current_shells = [other for other in current_shells if other is not shell]
            assert shell.exit().status == 0
        elif action == "change":
            command, packages = choose_change(rng, packages, step)
            if current_shells and rng.random() < 0.8:
                shell = rng.choice(current_shells)
                log.append(f"in shell {shells.index(shell)}: {command}")
                shell.run(command)
                current_shells = [shell]
            else:
                log.append(f"in a run: {command}")
                assert run("--", command).status == 0, log
                current_shells = []
        elif action == "check":
            lines = [f"{name}/__init__.py:{text}" for name, text in sorted((packages or {}).items())]
            assert run("--", show).stdout.split() == (["none"] if packages is None else lines), "\n".join(log)
    for shell in shells:
        assert shell.exit().status == 0


def test_a_further_workspace_stays_while_only_it_has_an_installation(start, run, sweep, open_shell, tmp_path):
    first = Path(run("--", f"{CREATE}; pwd").stdout.partition("/root/")[0])
    assert sweep("true").status == 0
    shell = open_shell()
    shell.run("true")
    assert run("--", install("tool", "")).status == shell.exit().status == 0

    for path in (*first.parent.glob("*"), *first.parent.glob("*/*"), first.parents[1] / "expired"):
        os.utime(path, (0, time.time() - 3 * 86400))
    write(tmp_path, {"other/input": ""})
    assert start("-w", "n1", "--", "true", cwd=tmp_path / "other").wait().status == 0
    until(lambda: sorted(os.listdir(first.parent)) == ["1", "2"], lambda: str(os.listdir(first.parent)), timeout=20)
    assert run("--", LIST).stdout == "tool-1\n"


def test_a_removal_spares_an_environment_that_was_made_afterwards(start, run, tmp_path):
    assert run("--", CREATE).status == 0
    shell = start("-w", "n1", "--", f"rm -r .venv; echo ready; until [ -e {tmp_path}/go ]; do sleep 0.1; done")
    until(lambda: b"ready" in shell.so_far(), timeout=60)
    assert run("--", CREATE).status == 0
    (tmp_path / "go").touch()
    assert shell.wait().status == run("--", ".venv/bin/python -V").status == 0


def test_an_editable_install_and_the_scripts_use_the_jobs_own_workspace(run, sweep, project):
    write(project, {"src/model.py": "print(__file__)"})
    script = "printf '#!%s\\nimport model' $PWD/.venv/bin/python >.venv/bin/train; chmod +x .venv/bin/train"
    record = f"mkdir {PACKAGES}/model-1.dist-info; echo ../../../bin/train >{PACKAGES}/model-1.dist-info/RECORD"
    assert run("--", f"{CREATE}; echo $PWD/src >{PACKAGES}/model.pth; {script}; {record}").status == 0
    done = sweep('[ "$(.venv/bin/train)" = $PWD/src/model.py ] && . .venv/bin/activate && echo $VIRTUAL_ENV')
    assert done.status == 0 and len(set(done.stdout.split())) == 4, done
    assert not (project / ".venv").exists()


@pytest.mark.parametrize(
    ("make", "show"),
    [
        ("echo $PWD/src >.venv/share/jupyter/kernels/a/kernel.json", "cat .venv/share/jupyter/kernels/a/kernel.json"),
        ("echo $PWD/src >.venv/bin/by-hand", "cat .venv/bin/by-hand"),
        ("echo $PWD/src >.venv/etc/tool/settings", "cat .venv/etc/tool/settings"),
        (f"ln -s $PWD/src {PACKAGES}/model", f"readlink {PACKAGES}/model"),
        ("ln -s $PWD/src .venv/bin/link", "readlink .venv/bin/link"),
    ],
    ids=["kernel", "script", "settings", "package link", "program link"],
)
def test_other_paths_in_an_environment_lead_to_the_jobs_own_workspace(run, sweep, project, make, show):
    folders = "mkdir -p .venv/share/jupyter/kernels/a .venv/etc/tool"
    assert run("--", f"{CREATE} && {folders} && {make}").status == 0
    for _ in range(2):
        done = sweep(f'[ "$({show})" = $PWD/src ]')
        assert done.status == 0, done
    assert not (project / ".venv").exists()


def test_a_command_may_create_its_environment_itself(sweep):
    for _ in range(2):
        done = sweep(f"{CREATE} && ({install('tool', '')}) && .venv/bin/python -c 'import tool'")
        assert done.status == 0 and "cannot" not in done.stderr, done


@pytest.mark.parametrize("words", [("--", "rm -r .venv"), ("--fresh", "--", "true")])
def test_a_removed_environment_does_not_come_back(run, sweep, words):
    assert run("--", CREATE).status == sweep(".venv/bin/python -V").status == run(*words).status == 0
    done = run("--", ".venv/bin/python -V")
    assert done.status == 127 and "the project has no .venv on n1; fix: create it there" in done.stderr
    assert sweep("[ ! -e .venv ]").status == 0


def test_a_node_without_the_environment_is_named_once_and_left_out(program, start, run, project):
    write(project, {".venv/data/result": "a job has written this beside the packages"})
    words = "--grid", "seed=1-8", "--", ".venv/bin/python", "-V"
    refused = start(*words).wait()
    assert refused.status == 2 and "cannot start the sweep: the project has no .venv on n[1-2]" in refused.stderr

    assert run("--", CREATE).status == 0
    done = start(*words).wait()
    assert done.status == 0 and done.stderr.count("the project has no .venv on n2") == 1, done
    assert {job["node"] for job in program.run("job", "list", "2", "--json").json["jobs"]} == {"n1"}


def test_an_editable_install_outside_the_project_is_named_once(program, sweep, project, servers):
    origin = '{"dir_info": {"editable": true}, "url": "file:///x/gridtui/workspaces/a.b/1/root/top"}'
    record = "venv/lib/python3.9/site-packages/tool-1.dist-info/direct_url.json"
    write(servers["n1"].home, {record: origin, "venv/bin/activate": ""})
    write(project, {"pyproject.toml": '[project]\nname = "tool"\n'})
    for done in sweep(". ~/venv/bin/activate"), program.run("job", "results", "1"):
        assert len(re.findall("1.1-4: .*imports tool from the workspace of another job.*fix:", done.stderr)) == 1, done


@pytest.fixture
def home(servers):
    """The home of n1, without what the test adds to it."""
    folder = servers["n1"].home
    yield folder
    for name in ".local/share", ".local/bin", "old":
        shutil.rmtree(folder / name, ignore_errors=True)
    for name in ".bash_profile", ".bashrc":
        (folder / name).unlink(missing_ok=True)


def register_kernel(python, folder="~/.local/share/jupyter"):
    """Return a command that does what `ipykernel install --user` does. tests/lab has the real one."""
    kernel = f"{folder}/kernels/model"
    text = json.dumps({"argv": [python, "-m", "ipykernel_launcher"]}, indent=1)
    return f"rm -rf {kernel}; mkdir -p {kernel}; cat >{kernel}/kernel.json <<END\n{text}\nEND\n"


SHOW_KERNEL = (
    "cat ${JUPYTER_PATH%%:*}/kernels/model/kernel.json ~/.local/share/jupyter/kernels/model/kernel.json 2>/dev/null"
    ' | grep -m 1 python | tr -d \'", \' | sed "s,^$PWD/,own/,"'
)


@pytest.mark.usefixtures("home")
def test_a_registered_kernel_uses_the_jobs_own_workspace(start, run, sweep, tmp_path):
    assert run("--", register_kernel("$PWD/.venv/bin/python")).status == 0
    assert sweep(SHOW_KERNEL).stdout == "own/.venv/bin/python\n" * 4

    # A job in the second workspace registers it again, while the first one is in use.
    wait = f"echo ready; until [ -e {tmp_path}/go ]; do sleep 0.1; done"
    await_copy = "until [ -e $JUPYTER_PATH/kernels/model/kernel.json ]; do sleep 0.1; done"
    shell = start("-w", "n1", "--", f"{wait}; {await_copy}; {SHOW_KERNEL}")
    until(lambda: b"ready" in shell.so_far(), timeout=60)
    assert run("--", register_kernel("$PWD/new/bin/python") + SHOW_KERNEL).stdout == "own/new/bin/python\n"
    (tmp_path / "go").touch()
    assert shell.wait().stdout == "ready\nown/new/bin/python\n"

    edit = "sed -i 's,/.*/new/,/opt/,' ~/.local/share/jupyter/kernels/model/kernel.json"
    assert run("--", edit).status == 0
    assert sweep(SHOW_KERNEL).stdout == "/opt/bin/python\n" * 4


@pytest.mark.usefixtures("home")
def test_a_kernel_of_another_project_is_named(start, run, tmp_path):
    assert run("--", register_kernel("$PWD/.venv/bin/python")).status == 0
    assert run("--", "echo jupyter").stderr == ""
    write(tmp_path, {"other/input": ""})
    for command, is_named in ("echo jupyter", True), ("bash", True), ("true", False):
        done = start("-w", "n1", "--", command, cwd=tmp_path / "other").wait()
        assert ("that an earlier job has left: model; fix:" in done.stderr) == is_named, done


@pytest.mark.usefixtures("home")
@pytest.mark.parametrize(
    "setting", ["XDG_DATA_HOME=~/old", "JUPYTER_DATA_DIR=~/old/jupyter", "JUPYTER_PATH=~/old/jupyter"]
)
def test_kernels_are_found_where_the_profile_puts_them(run, sweep, setting):
    register = register_kernel("$PWD/.venv/bin/python", "~/old/jupyter")
    assert run("--", f"echo '{setting}; export {setting.partition('=')[0]}' >~/.bash_profile; {register}").status == 0
    original = "~/old/jupyter/kernels/model/kernel.json"
    assert sweep(SHOW_KERNEL.replace(" 2>", f" {original} 2>")).stdout == "own/.venv/bin/python\n" * 4


@pytest.mark.parametrize(("value", "is_named"), [("/opt", True), ("/opt:$JUPYTER_PATH", False)])
def test_a_shell_that_would_lose_its_kernels_is_warned(run, home, value, is_named):
    write(home, {".bash_profile": ". ~/.bashrc", ".bashrc": f"export JUPYTER_PATH={value}"})
    assert (".bashrc replaces JUPYTER_PATH" in run("--", "bash").stderr) == is_named


def test_an_install_in_a_folder_with_a_space_is_the_jobs_own(start, project):
    folder = project.rename(project.with_name("my project ü"))
    write(folder, {"pyproject.toml": '[project]\nname = "tool"\n'})
    uri = f"$({sys.executable} -c 'import pathlib; print(pathlib.Path.cwd().as_uri())')"
    origin = f"""printf '{{"dir_info": {{"editable": true}}, "url": "%s"}}' {uri}"""
    record = ".venv/lib/python3.9/site-packages/tool-1.dist-info"
    assert (
        start("-w", "n1", "--", f"mkdir -p {record}; {origin} >{record}/direct_url.json", cwd=folder).wait().status == 0
    )
    assert start("-w", "n1", "--", "echo .venv/bin/tool", cwd=folder).wait().stderr == ""


@pytest.mark.parametrize(
    ("prepare", "command", "subject"),
    [
        (register_kernel("$HOME/old/bin/python3"), "echo papermill", "the Jupyter kernel model"),
        ("mkdir -p ~/.local/bin; ln -s ~/old/bin/train ~/.local/bin", "cd . && echo train --fast", r"\S+/old"),
    ],
    ids=["kernel", "link"],
)
def test_another_way_to_an_old_checkout_is_named(run, project, home, prepare, command, subject):
    origin = '{"dir_info": {"editable": true}, "url": "file:///clone"}'
    write(home / "old", {"lib/python3.9/site-packages/tool-1.dist-info/direct_url.json": origin, "bin/train": ""})
    write(project, {"pyproject.toml": '[project]\nname = "tool"\n'})
    assert run("--", prepare).status == 0
    assert re.fullmatch(rf"gridtui: {subject} imports tool from /clone, .*\n", run("--", command).stderr)
    assert run("--", "echo trainer").stderr == ""


@pytest.mark.parametrize("name", ["i", "lr", "OMP_NUM_THREADS"])
def test_nothing_replaces_the_value_of_a_parameter(run, home, project, name):
    write(home, {".bash_profile": "export lr=0.5; unset i"})
    command = f"printenv {name} >out$GRIDTUI_INDEX; ! env | grep -q ^GRIDTUI_SAVED"
    done = run("--grid", f"{name}=3,it's $HOME", "--", command)
    assert done.status == 0, done
    assert [(project / f"out{index}").read_text() for index in "12"] == ["3\n", "it's $HOME\n"]


@pytest.mark.usefixtures("home")
def test_a_profile_that_names_a_workspace_is_named_once(run, sweep):
    assert run("--", 'echo "export PYTHONPATH=/opt:$PWD/src" >~/.bash_profile').status == 0
    assert run("--", "true").stderr == ""
    (jobs,) = re.findall(r"(.*): PYTHONPATH names the workspace of another job.*fix:", sweep("true").stderr)
    assert "3." in jobs and "3.1-4" not in jobs


def test_results_have_a_row_for_each_job(program, run, project):
    script = r"""
        case $state in
            a) printf 'epoch 1\n\033[1mloss 0.5\033[0m\n\n'; echo warning >&2 ;;
            b) echo started; sleep 0.5; printf '10%%\r20%%\rout of memory\n' >&2; exit 1 ;;
            c) echo '=cmd|"x,y"' ;;
        esac"""
    write(project, {"train.sh": script})
    assert run("-d", "--grid", "state=a,b,c,d", "--grid", "lr=-0.1", "--", "sh", "train.sh").status == 0
    until(lambda: "not ended" not in program.run("job", "results", "1").stderr, timeout=60)

    results = program.run("job", "results", "1", "--json").json["results"]
    assert [(row["id"], row["state"], row["last_line"]) for row in results] == [
        ("1.1", "succeeded", "loss 0.5"),
        ("1.2", "failed", "out of memory"),
        ("1.3", "succeeded", '=cmd|"x,y"'),
        ("1.4", "succeeded", None),
    ]
    assert results[1]["parameters"] == {"state": "b", "lr": "-0.1"} and results[1]["seconds"] >= 0.5

    rows = list(csv.reader(io.StringIO(program.run("job", "results", "1", "--format", "csv").stdout)))
    assert rows[0] == ["job", "parameter_state", "lr", "state", "seconds", "last_line", "version"]
    assert rows[3][:4] + rows[3][5:] == ["1.3", "c", "-0.1", "succeeded", '\'=cmd|"x,y"', "1"]
    some = program.run("job", "results", "1.4,1.1-2", "--json").json["results"]
    assert [row["id"] for row in some] == ["1.1", "1.2", "1.4"]
    assert "several submissions" in program.run("job", "results", "1-2").stderr
    table = program.run("job", "results", "1").stdout
    assert re.match(r"JOB +state +lr +STATE +TIME +LAST LINE\n1.1 +a +-0.1 +succeeded +\d s +loss 0.5\n", table)
    assert program.run("job", "logs", "1").stdout.startswith("--- 1.1 state=a lr=-0.1\nepoch 1\n")
    assert program.run("job", "logs", "1.3").stderr == "--- 1.3 state=c lr=-0.1\n"


@pytest.mark.parametrize("options", [(), ("--detach",)])
def test_an_update_reaches_only_the_retried_jobs(program, run, project, options):
    """Job 1 succeeds, 2 and 3 fail, and 4 waits. Only 2 is updated. It also replaces a file that was edited."""
    write(project, {"train.sh": "echo old; [ $n = 1 ] || [ $n = 4 ]", "notes": "1"})
    assert run("--detach", "--hold", "--grid", "n=1-4", "--", "sh", "train.sh").status == 0
    if not options:
        program.start("job", "dispatch", fresh=True)
    assert program.run("job", "release", "1.1-3").status == 0
    assert program.run("job", "wait", "1.1-3").status == 1

    write(project, {"train.sh": "echo new; echo 3 >>notes", "notes": "2"})
    assert "version 2" in program.run("job", "retry", "--update", "1.2").stderr
    write(project, {"train.sh": "echo too late"})
    assert "--update" in program.run("job", "retry", "1.3").stderr
    assert program.run("job", "release", "1.4").status == 0
    program.run("job", "wait", "1")

    results = program.run("job", "results", "1", "--json").json["results"]
    assert [row["last_line"] for row in results] == ["old", "new", "old", "old"]
    assert [row["version"] for row in results] == [1, 2, 1, 1]
    assert "version 1 for 1.1 1.3-4; version 2 for 1.2" in program.run("job", "results", "1").stderr
    assert (project / "notes").read_text() == "23\n" and not list(project.glob("notes?*"))
    versions = program.run("job", "show", "1", "--json").json["versions"]
    assert [version["jobs"] for version in versions] == [["1.1", "1.3", "1.4"], ["1.2"]]
    assert [attempt["version"] for attempt in program.run("job", "show", "1.2", "--json").json["attempts"]] == [1, 2]
    assert re.search(r"\n +1 .* 1.1 1.3-4\n +2 .* 1.2\n", program.run("job", "show", "1").stdout)


@pytest.mark.invariant
@pytest.mark.parametrize("options", [(), ("--checkpoint", "model.pt")])
def test_an_updated_job_neither_gets_nor_overwrites_the_results_of_the_others(program, run, project, options):
    train = "[ -e model.pt ] || echo model $n >model.pt; echo notes $n >notes"
    write(project, {"train.sh": f"[ $n != 2 ] || exit 1; {train}", "notes": "old"})
    assert run("--grid", "n=1-3", *options, "--", "sh", "train.sh").status == 1

    write(project, {"train.sh": train})
    messages = program.run("job", "retry", "--update", "1").stderr
    assert "have changed notes, and" in messages and re.search(r"results of this array: .*model\.pt", messages)
    assert "checkpoint" not in messages
    assert program.run("job", "wait", "1").status == 0
    for name in "model", "notes":
        assert sorted(path.read_text() for path in project.glob(f"{name}*")) == [f"{name} {n}\n" for n in "123"]


def test_an_update_knows_the_results_of_an_array_in_a_second_inventory(program, servers, run, project):
    line = servers["n2"].inventory_line("other").strip()
    first = program.inventory(f"{line} gridtui_slots=1\n", "first.ini")  # or it would wait on a busy machine
    assert program.run("-i", str(first), "run", "--", "true", cwd=project).status == 0
    assert run("--grid", "n=1-2", "--", "[ $n = 1 ] && touch model.pt").status == 1
    assert "results of this array: model.pt" in program.run("job", "retry", "--update", "2").stderr
    assert program.run("job", "wait", "2").status == 1


def test_an_update_names_the_jobs_that_resume_from_a_checkpoint(program, run, project):
    write(project, {"train.sh": "[ $n = 1 ] || echo old $n >$n.pt; exit 1"})
    assert run("--grid", "n=1-3", "--checkpoint", "*.pt", "--", "sh", "train.sh").status == 1

    write(project, {"train.sh": "cat $n.pt || echo none"})
    messages = program.run("job", "retry", "--update", "1").stderr
    assert "2 jobs (1.2-3) will resume from a checkpoint" in messages and "in your project: 2.pt, 3.pt" in messages
    assert program.run("job", "wait", "1").status == 0
    results = program.run("job", "results", "1", "--json").json["results"]
    assert [row["last_line"] for row in results] == ["none", "old 2", "old 3"]


@pytest.mark.parametrize("options", [(), ("--update",)])
def test_a_retry_finds_the_jobs_that_have_failed_unnoticed(program, run, servers, tmp_path, options):
    def wait_for(name):
        return f"until [ -e {tmp_path}/{name} ]; do sleep 0.1; done"

    def list_attempts():
        return set(servers["n1"].home.glob(".local/state/gridtui/jobs/spool/*"))

    earlier = list_attempts()
    command = f"{wait_for('start')}; [ $n != 3 ] || {wait_for('end')}; [ $n = 1 ] || [ -e {tmp_path}/end ]"
    assert run("--detach", "--grid", "n=1-3", "--", command).status == 0
    (tmp_path / "start").touch()
    until(lambda: sum((path / "ended").exists() for path in list_attempts() - earlier) == 2, timeout=60)

    done = program.run("job", "retry", *options, "--json", "1")
    (tmp_path / "end").touch()
    assert done.json["changed"] == ["1.2"] and "not retried, because not ended yet: 1 job (1.3)" in done.stderr
    program.run("job", "wait", "1")
    assert "has succeeded is not retried" in program.run("job", "retry", *options, "1.1").stderr


def test_a_retried_job_that_has_to_wait_is_not_said_to_have_failed_for_that(program, run, project):
    write(project, {"train.sh": "exit 7"})
    assert run("--grid", "n=1-3", "--at-once", "1", "--", "sh", "train.sh").status != 0
    write(project, {"train.sh": "sleep 3"})  # the dispatcher takes a while to say why a job waits
    program.run("job", "retry", "--update", "1")
    reasons = re.findall(r"queued again after attempt 1 on n1: (.*)", program.run("job", "wait", "1").stderr)
    assert set(reasons) == {"exit status 7"}


def test_a_second_update_sends_a_file_that_the_first_has_added(program, run, project):
    write(project, {"train.sh": "[ $n = 1 ]"})
    assert run("--grid", "n=1-2", "--", "sh", "train.sh").status == 1

    write(project, {"train.sh": "echo job >>notes; exit 1", "notes": "user\n"})
    program.run("job", "retry", "--update", "1")
    assert program.run("job", "wait", "1").status == 1

    write(project, {"train.sh": "grep user notes"})
    assert "have changed notes, and" in program.run("job", "retry", "--update", "1").stderr
    assert program.run("job", "wait", "1").status == 0
