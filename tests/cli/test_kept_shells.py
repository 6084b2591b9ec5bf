"""Shells with --keep, and `job ssh-config`, on a real sshd. tests/lab/test_kept_shells.py has real nodes."""

import contextlib
import os
import re
import shutil
import signal
import socket
import subprocess
import urllib.request

import pytest

from tests import leftovers
from tests.cli.terminal import Terminal
from tests.cli.test_run_results import list_expiring, start_small_node, use_node
from tests.jobs.test_projects import write
from tests.ssh.openssh import Sshd
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.needs("sshd", "rsync", "tmux", "screen"), pytest.mark.timeout(180)]
LONG = 60
STATUS_LINE = "Ctrl-B d detaches"


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    """Each node is named after the one of tmux and screen that it has."""
    folder = tmp_path_factory.mktemp("nodes")
    with contextlib.ExitStack() as stack:
        servers = {}
        for name in "tmux", "screen", "neither":
            programs = folder / f"bin-{name}"
            programs.mkdir()
            for program in os.listdir("/usr/bin"):
                if program == name or program not in ("tmux", "screen"):
                    (programs / program).symlink_to(f"/usr/bin/{program}")
            variables = f"HOME={folder}/{name}/home GRIDTUI_CLAIMS={folder}/{name}/claims PATH={programs}"
            servers[name] = stack.enter_context(Sshd(folder / name, options=[f"SetEnv {variables}"]))
        yield servers
    leftovers.end(folder)


@pytest.fixture
def project(program, servers, tmp_path):
    lines = (f"{server.inventory_line(name).strip()} gridtui_slots=4\n" for name, server in servers.items())
    program.env["GRIDTUI_INVENTORY"] = str(program.inventory("".join(lines), "hosts.ini"))
    write(tmp_path, {"project/input": ""})
    yield tmp_path / "project"
    program.run("job", "cancel", "--all")


@pytest.fixture
def open_terminal(program, project, tmp_path):
    with contextlib.ExitStack() as stack:

        def open_terminal(line):
            folder = tmp_path / f"terminal{len(list(tmp_path.glob('terminal*')))}"
            folder.mkdir()
            terminal = stack.enter_context(Terminal(folder, env=program.env))
            terminal.type(f"cd {project}; {line}; echo exit=$?")
            return terminal

        yield open_terminal


def see(terminal, text):
    terminal.until(lambda: text in terminal.screen(), LONG)


def answer(terminal, line, expected):
    terminal.type(line)
    see(terminal, expected)


def show(program):
    return program.run("job", "show", "1", "--json").json


@pytest.mark.parametrize("node", ["tmux", "screen"])
def test_a_shell_is_left_with_a_key_and_found_with_its_screen(program, open_terminal, project, node):
    program.env["TOKEN"] = "hidden"
    first = open_terminal(f"gridtui run -w {node} --input input --secret TOKEN --tty --keep 1h -- bash")
    see(first, STATUS_LINE)
    answer(first, "x=41; echo $TOKEN$((x + 1)) >made; cat made", "hidden42")
    answer(first, "echo go$x; sleep 999", "go41")
    first.press("C-c")
    answer(first, "echo status $?", "status 130")
    first.press("C-b", "d")
    see(first, "job 1 goes on, and ends after 1 h without you; to return: gridtui run --attach 1\nexit=0")
    assert re.search(r"running .* detached shell, ends in (59 min|1 h)", program.run("job", "list").stdout)

    second = open_terminal("gridtui run --attach 1")
    see(second, "hidden42")
    assert show(program)["detached_until"] is None
    # The job lasts as long as any window.
    second.press("C-b", "c")
    second.until(lambda: "hidden42" not in second.screen(), LONG)
    answer(second, "cat made; echo in$GRIDTUI_JOB", "in1")
    second.press("C-b", "0")
    answer(second, "echo last$x", "last41")
    answer(second, "exit 7", "in1")
    answer(second, "exit", "exit=7")
    assert "last41" in second.screen() and (project / "made").read_text() == "hidden42\n"


def test_an_earlier_result_that_is_deleted_in_a_shell_is_named(program, open_terminal, project):
    assert program.run("run", "-w", "tmux", "--input", "input", "--", "touch model.pt", cwd=project).status == 0
    terminal = open_terminal("gridtui run -w tmux --input input --tty -- rm model.pt")
    see(terminal, "exit=0")
    assert "deleted model.pt: moved to .gridtui/replaced/2/" in terminal.screen() and not list_expiring(program)


@pytest.mark.parametrize("node", ["tmux", "screen"])
def test_the_output_of_a_short_command_is_not_lost(open_terminal, node):
    terminal = open_terminal(f"gridtui job shell -w {node} --keep 1h -- 'pwd; test -t 0 && echo $((6 * 7)); exit 3'")
    see(terminal, f"/{node}/home\n42\nexit=3")


@pytest.mark.parametrize("ending", [signal.SIGTERM, signal.SIGHUP, signal.SIGINT])
def test_no_signal_to_the_client_ends_the_shell(program, open_terminal, ending):
    first = open_terminal("gridtui job shell -w tmux --keep 1h")
    see(first, STATUS_LINE)
    os.kill(first.pid_of("gridtui"), ending)
    see(first, f"gridtui run --attach 1\nexit={128 + ending}")
    assert not first.modes().alternate and show(program)["detached_until"]
    second = open_terminal("TERM=unknown-terminal gridtui run --attach 1")
    see(second, STATUS_LINE)
    answer(second, "exit", "exit=0")


@pytest.mark.parametrize("node", ["tmux", "screen"])
def test_ctrl_c_during_a_hold_does_not_reach_the_program(program, open_terminal, node):
    first = open_terminal(f"gridtui job shell -w {node} --keep 1h -- 'echo go$((6 * 7)); cat -n'")
    see(first, "go42")
    assert program.run("job", "hold", "1").status == 0
    see(first, "job 1 is frozen")
    assert not first.modes().alternate
    first.press("C-c")
    see(first, "gridtui run --attach 1\nexit=130")
    assert "gridtui job release 1" in program.run("job", "ssh-config", "1").stderr

    waiting = open_terminal("gridtui run --attach 1")
    see(waiting, "job 1 is frozen")
    answer(waiting, "echo here$((6 * 7))", "here$((")
    second = open_terminal("gridtui run --attach 1")
    see(second, "job 1 is frozen")
    see(waiting, "exit=0")
    answer(waiting, "echo next$((6 * 7))", "next42")
    assert "here42" not in waiting.screen()
    assert program.run("job", "release", "1").status == 0
    see(second, STATUS_LINE)
    second.type("line")
    second.until(lambda: re.search(r"1\s+line", second.screen()), LONG)


@pytest.mark.parametrize("options", ["", "--keep 1h"])
def test_a_shell_says_at_its_start_which_results_it_lacks(program, open_terminal, project, options):
    write(project, {".gridtuiignore": "last.pt\n"})
    assert program.run("run", "-w", "screen", "--input", "input", "--", "echo 7 >last.pt", cwd=project).status == 0
    terminal = open_terminal(f"gridtui run -w tmux --input input --tty {options} -- bash")
    see(terminal, "this workspace lacks 1 product of an earlier run")


def test_a_shell_works_on_a_full_disk(program, open_terminal, project, tmp_path):
    with start_small_node(tmp_path) as small:
        use_node(program, small, "small")
        terminal = open_terminal("gridtui run --tty --keep 1h --input input -- bash")
        see(terminal, STATUS_LINE)
        (tmp_path / "entry").write_text(program.run("job", "ssh-config", "1").stdout)
        ssh = ["ssh", "-F", tmp_path / "entry", "-n", "gridtui-1"]
        subprocess.run([*ssh, "true"], check=True)

        answer(terminal, "cat /dev/zero >big", "No space left")
        assert subprocess.check_output([*ssh, "ls big"]) == b"big\n"
        assert "is the disk full?" in program.run("job", "ssh-config", "1").stderr
        see(open_terminal("gridtui job shell 1"), "cannot enter job 1: cannot write to its directory on small")
        answer(terminal, "exit 7", "exit=7")


def test_a_new_terminal_takes_the_shell_and_its_ports(program, open_terminal, project):
    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as other:
        local, remote = one.getsockname()[1], other.getsockname()[1]
    first = open_terminal("gridtui run -w tmux --tty --keep 1h -- bash")
    see(first, STATUS_LINE)
    answer(first, f"python3 -u -m http.server -b 127.0.0.1 {remote}", "Serving")

    for options in f"--port {local}:{remote}", "":
        second = open_terminal(f"gridtui run --attach 1 {options}")
        see(second, f"job 1 | 127.0.0.1:{local} | {STATUS_LINE}")
        see(first, "another terminal has attached")
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://127.0.0.1:{local}/") as page:
            assert b"input" in page.read()
        first = second
    assert show(program)["ports"] == [{"local": local, "host": "localhost", "port": remote}]


def test_a_local_port_that_is_taken_is_named(program, project):
    run = "run", "-w", "tmux", "--input", "input"
    assert program.run(*run, "-d", "--", "echo ready; sleep 600", cwd=project).status == 0
    first = program.start("run", "--attach", "1", "--port", "0:8888", cwd=project)
    until(lambda: b"forwarding" in first.so_far(), timeout=LONG)
    until(lambda: show(program)["ports"][0]["local"], timeout=LONG)
    taken = show(program)["ports"][0]["local"]
    following = program.start("run", "--attach", "1", cwd=project)
    until(lambda: b"forwarding" in following.so_far(), timeout=LONG)
    assert program.run("job", "cancel", "1").status == 0
    assert f"cannot listen on port {taken}: address already in use" in following.wait().stderr


def test_nodes_without_tmux_and_screen_are_named_before_the_start(program, open_terminal):
    refused = open_terminal("gridtui job shell -w neither --keep 1h")
    see(refused, "exit=2")
    assert "neither tmux nor screen is installed on neither; fix: gridtui exec" in refused.screen()
    assert program.run("job", "list", "--json").json["jobs"] == []

    terminal = open_terminal("gridtui run -w neither,screen --tty --keep 1h -- true")
    see(terminal, "exit=0")
    assert "leaving out" in terminal.screen() and show(program)["job"]["node"] == "screen"


def test_a_lost_shell_without_keep_names_the_option(program, open_terminal):
    terminal = open_terminal("gridtui run -w tmux --tty -- 'echo $((6 * 7))nd; sleep 999'")
    see(terminal, "42nd")
    terminal.__exit__()
    assert "with --keep 8h, a shell outlives its connection" in program.run("job", "wait", "1").stderr


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("--keep", "1h", "--", "true"), "--keep needs --tty"),
        (("--keep", "1h", "--attach", "1"), "cannot combine --attach"),
        (("--keep", "soon", "--tty", "--", "true"), "soon"),
    ],
)
def test_invalid_uses_of_keep_change_nothing(program, project, words, message):
    done = program.run("run", *words, cwd=project)
    assert done.status == 2 and message in done.stderr and done.stderr.count("\n") == 1, done


def test_an_installation_beside_a_shell_says_that_the_shell_lacks_it(program, project, open_terminal):
    run = "run", "-w", "tmux", "--input", "input", "--"
    packages = ".venv/lib/python3/site-packages"
    assert program.run(*run, f"mkdir -p {packages}; touch .venv/pyvenv.cfg", cwd=project).status == 0
    see(open_terminal("gridtui run --tty --keep 1h -w tmux --input input -- sh"), STATUS_LINE)
    done = program.run(*run, f"sleep 0.1; mkdir {packages}/tool-1.dist-info", cwd=project)
    assert "the shell of job 2 keeps its earlier copy of .venv" in done.stderr, done
    assert "earlier copy" not in program.run(*run, "true", cwd=project).stderr
    second = f"mkdir -p {packages.replace('.venv', 'new')}/tool-1.dist-info; touch new/pyvenv.cfg"
    assert "the shell of job 2 does not get new" in program.run(*run, f"sleep 0.1; {second}", cwd=project).stderr
    assert "the shell of job 2 began before --fresh" in program.run(*run[:-1], "--fresh", "true", cwd=project).stderr


def test_a_shell_that_began_after_an_installation_is_not_said_to_lack_it(program, project, open_terminal, tmp_path):
    install = "sleep 0.1; mkdir -p .venv/lib/python3/site-packages/tool-1.dist-info; touch .venv/pyvenv.cfg"
    wait = f"echo ready; until [ -e {tmp_path}/go ]; do sleep 0.1; done"
    installing = program.start("run", "-w", "tmux", "--input", "input", "--", f"{install}; {wait}", cwd=project)
    until(lambda: b"ready" in installing.so_far(), timeout=LONG)
    see(open_terminal("gridtui run --tty --keep 1h -w tmux --input input -- sh"), STATUS_LINE)
    (tmp_path / "go").touch()
    assert installing.wait().stderr == ""


@pytest.mark.parametrize("options", ["", "--keep 1h"])
def test_a_shell_without_a_project_names_the_kernels_of_projects(servers, open_terminal, options):
    kernels = servers["tmux"].home / ".local/share/jupyter/kernels"
    write(kernels, {"model/kernel.json": "/gridtui/workspaces/a.b/2/root/python", "other/kernel.json": "/opt/python"})
    try:
        terminal = open_terminal(f"gridtui job shell -w tmux {options}")
        terminal.until(lambda: "has left: model;" in terminal.screen().replace("\n", ""), LONG)
    finally:
        shutil.rmtree(kernels)


class Entry:
    """The Host entry of a running job."""

    def __init__(self, program, project):
        command = "until [ -e stop ]; do sleep 0.1; done"
        options = "-d", "-w", "tmux", "--input", "input", "--env", "SIDE=in side"
        assert program.run("run", *options, "--", command, cwd=project).status == 0
        self.path = project.parent / "entry"
        until(lambda: program.run("job", "ssh-config", "1").status == 0, timeout=LONG)
        self.text = program.run("job", "ssh-config", "1").stdout
        self.path.write_text(self.text)
        self._env = {"HOME": str(program.home), "PATH": "/usr/bin:/bin"}

    def call(self, program, *words, **options):
        argv = [shutil.which(program), "-F", self.path, "-o", "BatchMode=yes", *words]
        options.setdefault("input", b"")
        return subprocess.run(argv, env=self._env, cwd="/", capture_output=True, timeout=LONG, **options)


def test_ssh_and_scp_land_in_the_job_and_end_with_it(program, project, open_terminal, tmp_path):
    entry = Entry(program, project)
    done = entry.call(
        "ssh", "gridtui-1", "ls; echo $SIDE $GRIDTUI_JOB $CUDA_VISIBLE_DEVICES; cat; exit 5", input=b"\0\xff"
    )
    assert (done.returncode, done.stdout, done.stderr) == (5, b"input\nin side 1 -1\n\0\xff", b"")
    write(tmp_path, {"new": "by sftp", "old": "by scp"})
    assert entry.call("scp", tmp_path / "new", "gridtui-1:").returncode == 0
    assert entry.call("scp", "-O", tmp_path / "old", "gridtui-1:").returncode == 0
    assert program.run("job", "ssh-config", "1").stdout == entry.text
    found = entry.call("ssh", "gridtui-1", "realpath $TMPDIR; tmux new -d -P -F '#{socket_path}' true")
    own_temporary, tmux_socket = found.stdout.decode().split()
    assert own_temporary != "/tmp" and tmux_socket.startswith(own_temporary)

    terminal = open_terminal(f"ssh -F {entry.path} gridtui-1")
    answer(terminal, "echo $SIDE$GRIDTUI_JOB; cat old", "in side1\nby scp")
    terminal.type("touch stop")
    see(terminal, "exit=")
    assert b"job 1 has ended" in entry.call("ssh", "gridtui-1", "true").stderr
    assert program.run("job", "wait", "1").status == 0 and (project / "new").read_text() == "by sftp"
    assert not list(program.state.rglob("identity"))


def test_ssh_says_that_the_job_is_frozen(program, project):
    entry = Entry(program, project)
    assert program.run("job", "hold", "1").status == 0
    until(lambda: show(program)["job"]["state"] == "frozen", timeout=LONG)
    argv = ["ssh", "-F", entry.path, "-n", "gridtui-1", "true"]
    with subprocess.Popen(argv, stderr=subprocess.PIPE) as ssh:
        first_line = ssh.stderr.readline()
        assert program.run("job", "release", "1").status == 0
    assert b"job 1 is frozen" in first_line and ssh.returncode == 0


@pytest.mark.invariant
def test_the_entry_checks_the_host_key_and_admits_no_other_key(program, project, servers):
    entry = Entry(program, project)
    # The node itself accepts this key, as it would that of a colleague with the same login.
    entry.path.write_text(re.sub("IdentityFile .*", f"IdentityFile {servers['tmux'].identity}", entry.text))
    assert b"Permission denied (publickey)" in entry.call("ssh", "gridtui-1", "true").stderr

    entry.path.write_text(entry.text)
    (known_hosts,) = program.state.rglob("known_hosts")
    known_hosts.write_text("gridtui-1 " + servers["tmux"].identity.with_suffix(".pub").read_text())
    assert b"Host key verification failed" in entry.call("ssh", "gridtui-1", "true").stderr


SAVER = """
import pathlib, signal, sys, time

def save(*_):
    time.sleep(1.5)
    print("saving", flush=True)  # this fails if the terminal is closed
    pathlib.Path("saved").touch()
    sys.exit()

signal.signal(signal.SIGTERM, save)
print("training", flush=True)
time.sleep(999)
"""


@pytest.mark.parametrize("is_typed", [False, True], ids=["command", "typed"])
@pytest.mark.parametrize("options", ["-w tmux --keep 1h", "-w screen --keep 1h", "-w neither"])
def test_a_program_in_a_terminal_can_save_its_work(program, open_terminal, project, options, is_typed):
    program.settings("[jobs]\ngrace = 600\n")  # idle shells must not use it up
    write(project, {"train.py": SAVER})
    train = "python3 train.py"
    terminal = open_terminal(f"gridtui run {options} --tty -- {'bash' if is_typed else train}")
    if is_typed:
        terminal.until(lambda: re.search(r"@.*[#$] *$", terminal.screen(), re.M), LONG)
        terminal.type(train)
    see(terminal, "training")
    program.run("job", "cancel", "1")
    terminal.until(lambda: re.search(r"^exit=\d", terminal.screen(), re.M), LONG)
    assert sorted(os.listdir(project)) == ["input", "saved", "train.py"]
    assert "remain" not in terminal.screen()


@pytest.mark.parametrize(
    ("options", "ending"),
    [
        ("-w tmux --keep 1h", "exit"),
        ("-w screen --keep 1h", "exit"),
        ("-w neither", "exit"),
        ("-w neither", "lose"),
        ("-w tmux --keep 1h", "suspend"),
    ],
)
def test_a_program_beside_a_shell_can_save_its_work(program, open_terminal, project, options, ending):
    # After a hang-up, it cannot print.
    write(project, {"train.py": SAVER.replace('print("saving", flush=True)', "")})
    terminal = open_terminal(f"gridtui run {options} --tty -- bash")
    terminal.until(lambda: re.search(r"@.*[#$] *$", terminal.screen(), re.M), LONG)
    if ending == "suspend":
        answer(terminal, "python3 train.py", "training")
        terminal.press("C-z")
        see(terminal, "Stopped")
        program.run("job", "cancel", "1")
    else:
        answer(terminal, "nohup python3 train.py >log 2>&1 & until grep ain log; do sleep 0.1; done", "training")
        if ending == "exit":
            answer(terminal, "exit 0", "exit=0")
        else:
            terminal.press("Enter", "~", ".")  # ssh closes the connection
    terminal.until(lambda: re.search(r"^exit=\d", terminal.screen(), re.M), LONG)
    assert (project / "saved").exists()
