"""A researcher's day on a GPU node: a kept shell, a real Jupyter server, and plain ssh into the job."""

import contextlib
import json
import os
import re
import shlex
import signal
import socket
import subprocess
import time
import urllib.request
from pathlib import Path

import yaml

from ..cli.terminal import Terminal
from ..program import Program
from ..thresholds import disable_rules
from ..waiting import until
from . import fake_gpus, image, kernel

_PACKAGES = ("jupyter-server", "python3-ipykernel", "python3-venv", "screen", "tmux")
IMAGE = image.Recipe("notebook", image.NODE, _PACKAGES, "")
KERNEL_IMAGE = image.Recipe("notebook-kernel13", kernel.IMAGES[13], _PACKAGES, "")
LONG = 240
TOKEN = "day-token"
JUPYTER = f"jupyter-server --port 8888 --ServerApp.token={TOKEN} >jupyter.log 2>&1 &"
DAEMONS = """ssh-agent >/dev/null; (perl -e '$0 = "worker"; sleep 9999' >/dev/null 2>&1 &)"""
"""Starts two processes that leave their parents, and do not show their environment in /proc."""
CELL = """
import sys
from jupyter_client import BlockingKernelClient
from jupyter_core.paths import jupyter_runtime_dir
client = BlockingKernelClient(connection_file=f"{jupyter_runtime_dir()}/kernel-{sys.argv[1]}.json")
client.load_connection_file()
client.start_channels(hb=False)
client.wait_for_ready(200)
client.execute_interactive(sys.argv[2], timeout=200)
"""
"""Runs its second argument in the kernel with the id in its first, as a notebook's cell."""


def find_free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


class Researcher:
    """A person with a laptop, a project, and the login `grid`, which has no sudo. node1 has two GPUs."""

    def __init__(self, lab, program, folder):
        self.lab = lab
        self.program = program
        self.folder = folder
        self.project = folder / "project"
        self.project.mkdir()
        (self.project / "cell.py").write_text(CELL)
        self.ssh_config = folder / "ssh_config"
        self._terminals = 0

    def root(self, script, node="node1"):
        return self.lab.run(node, ["sh", "-ec", script], timeout=LONG).stdout

    def gridtui(self, *words):
        return self.program.run(*words, cwd=self.project, timeout=LONG)

    def show(self, number=1):
        return self.gridtui("job", "show", str(number), "--json").json

    @contextlib.contextmanager
    def open_terminal(self):
        self._terminals += 1
        folder = self.folder / f"terminal{self._terminals}"
        folder.mkdir()
        with Terminal(folder, env=self.program.env) as terminal:
            terminal.type(f"cd {self.project}")
            yield terminal

    def write_ssh_config(self, number=1):
        done = self.gridtui("job", "ssh-config", str(number))
        assert done.status == 0, done
        self.ssh_config.write_text(done.stdout)

    def call(self, program, *words, **options):
        """Run ssh or scp as an editor does: without a terminal, and without the variables of the user's shell."""
        argv = [program, "-F", str(self.ssh_config), *map(str, words)]
        env = {"HOME": str(self.program.home), "PATH": "/usr/bin:/bin"}
        options.setdefault("input", "")
        return subprocess.run(
            argv, env=env, cwd="/", text=True, capture_output=True, timeout=LONG, start_new_session=True, **options
        )

    def list_holders(self):
        cards = self.gridtui("gpus", "--json").json["gpus"]
        return [holder for card in cards for holder in card["processes"]]

    def list_remains(self):
        """Return the processes, keys, sockets and reservations that jobs have left on node1."""
        processes = self.root("ps -o args= -u grid || true").splitlines()
        places = "/home/grid/.local/state/gridtui /tmp /dev/shm"
        names = "-name 'host_key*' -o -name client.pub -o -name 'gridtui-job.*' -o -name '*,*'"
        found = self.root(f"find {places} {names} 2>/dev/null || true").splitlines()
        return [line for line in processes if not re.search(r"systemd|sd-pam|dbus", line)] + found


@contextlib.contextmanager
def open_researcher(lab, folder, settings="", **variables):
    """Yield a researcher whose inventory has node1, with these further variables."""
    with Program(folder) as program:
        program.settings(settings + disable_rules())
        group = yaml.safe_load(lab.inventory_as("grid"))["lab"]
        group["hosts"] = {"node1": group["hosts"]["node1"] | {"gridtui_slots": 4} | variables}
        program.env["GRIDTUI_INVENTORY"] = str(program.inventory(json.dumps({"lab": group})))
        researcher = Researcher(lab, program, folder)
        install = "import fake_gpus, pathlib; fake_gpus.install(pathlib.Path('/opt/gpus'), [{}, {}])"
        researcher.root(
            f"printf %s {shlex.quote(Path(fake_gpus.__file__).read_text())} >/opt/fake_gpus.py\n"
            f"cd /opt; python3 -B -c {shlex.quote(install)}; ln -sf /opt/gpus/bin/nvidia-smi /usr/bin"
        )
        yield researcher


def answer(terminal, line, expected):
    terminal.type(line)
    terminal.until(lambda: expected in terminal.screen(), LONG)


def await_shell(terminal):
    """Wait until the terminal shows a kept shell's prompt."""
    terminal.until(lambda: "Ctrl-B d detaches" in terminal.screen() and "grid@" in terminal.screen(), LONG)


def ask_jupyter(port, path, body=None):
    """Return the answer of Jupyter's REST API, or None if it cannot be reached."""
    request = urllib.request.Request(f"http://127.0.0.1:{port}/api/{path}?token={TOKEN}", data=body)
    without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with contextlib.suppress(OSError), without_proxy.open(request, timeout=60) as response:
        return json.load(response)
    return None


def live_day(researcher, away, limited):
    """Start a shell and a notebook, lose the laptop for `away` seconds, return, and let the time run out.

    `limited` says whether the node gives the login's jobs a cgroup.
    """
    keep = away + 45
    port = find_free_port()
    with researcher.open_terminal() as terminal:
        options = ["--gpu-id", "1", "--memory", "600M", "--env", "STUDY=one", "--port", f"{port}:8888"]
        terminal.run(["gridtui", "run", "--tty", "--keep", f"{keep}s", *options, "--", "bash"])
        await_shell(terminal)
        terminal.type(DAEMONS)
        answer(terminal, f"answer=42; echo early >result; {JUPYTER} echo card=$CUDA_VISIBLE_DEVICES.", "card=")
        terminal.until(lambda: re.search(r"card=(1|GPU-00000001\S+)\.", terminal.screen()), LONG)
        until(lambda: ask_jupyter(port, "status"), timeout=LONG)
        kernel_id = ask_jupyter(port, "kernels", b"{}")["id"]
        answer(terminal, f"python3 cell.py {kernel_id} 'x = 6 * 7; print(x + 1000)'", "1042")
        assert researcher.show()["detached_until"] is None
        os.kill(terminal.pid_of("gridtui"), signal.SIGKILL)

    lost = time.time()
    assert "detached shell, ends in" in researcher.gridtui("job", "list").stdout
    assert abs(researcher.show()["detached_until"] - lost - keep) < 30
    assert re.search(rf"ports: +localhost:{port} to 8888", researcher.gridtui("job", "show", "1").stdout)
    until(lambda: "detached shell, ends in" in researcher.gridtui("gpus").stdout, timeout=LONG)
    (holder,) = researcher.list_holders()
    assert holder["job"] == "1" and abs(time.time() + holder["ends_in"] - lost - keep) < 30
    time.sleep(max(0, lost + away - time.time()))

    with researcher.open_terminal() as terminal:
        terminal.run(["gridtui", "run", "--attach", "1"])
        await_shell(terminal)
        assert "1042" in terminal.screen()
        answer(terminal, "echo $answer-$STUDY", "42-one")
        assert [found["id"] for found in ask_jupyter(port, "kernels")] == [kernel_id]
        answer(terminal, f"python3 cell.py {kernel_id} 'print(x + 2000)'", "2042")
        until(lambda: researcher.list_holders()[0]["ends_in"] is None, timeout=LONG)
        _use_editor(researcher, terminal, limited)
        terminal.press("C-b", "d")
        terminal.until(lambda: "gridtui run --attach 1\nexit=0" in terminal.screen(), LONG)

    # The node ends the job by itself.
    until(lambda: not researcher.list_remains(), lambda: str(researcher.list_remains()), timeout=keep + LONG)
    assert researcher.list_holders() == []
    assert "nobody has returned to the shell" in researcher.gridtui("job", "wait", "1").stderr
    assert (researcher.project / "result").read_text() == "early\n"
    assert (researcher.project / "notes.txt").read_text() == "from the laptop"
    assert "42-one" in researcher.gridtui("job", "logs", "1").stdout
    assert not list(researcher.program.state.glob("gridtui/jobs/shells/*"))
    refused = researcher.call("ssh", "gridtui-1", "true")
    assert refused.returncode == 255 and "it has ended" in refused.stderr


def _use_editor(researcher, terminal, limited):
    """Do what an editor does with plain ssh, and compare the place where it lands with the shell's."""
    listening = researcher.root("ss -ltnH | wc -l")
    researcher.write_ssh_config()
    notes = researcher.folder / "notes.txt"
    notes.write_text("from the laptop")
    copied = researcher.call("scp", notes, "gridtui-1:")
    assert copied.returncode == 0, copied.stderr

    place = "pwd; echo $STUDY $GRIDTUI_JOB $CUDA_VISIBLE_DEVICES $TMPDIR"
    if limited:
        place += "; grep ^0: /proc/self/cgroup; grep -c gridtui- /proc/self/cgroup"
    answer(terminal, f"clear; ({place}) >place; cat notes.txt", "from the laptop")
    # VS Code sends a script on standard input, and leaves its server running.
    script = f"setsid sleep 9999 >/dev/null 2>&1 &\n{DAEMONS}\n{place}\n"
    landed = researcher.call("ssh", "-T", "gridtui-1", input=script)
    assert landed.stdout == researcher.call("ssh", "gridtui-1", "cat place").stdout, landed
    assert "\none 1 " in landed.stdout and limited == bool(re.search(r"^0::.*/gridtui-", landed.stdout, re.M))
    assert researcher.root("ss -ltnH | wc -l") == listening
