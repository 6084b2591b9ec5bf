"""Who or what uses a node, as the reboot window, the report of losses and `sleep` see it, on a fake /proc."""

import shlex
import shutil

import pytest

from gridtui.exec.sudo import SudoHandshake
from gridtui.monitor import probes
from gridtui.monitor.probes import commands, updates
from gridtui.playbooks.uses import parse_uses
from gridtui.ssh import portable, preamble
from tests.lab import fake_gpus

from .test_losses import describe
from .test_role_scripts import FakeNode

SESSION = "/user.slice/user-1000.slice/session-1.scope"
MANAGER = "/user.slice/user-1000.slice/user@1000.service"
JOBS = "home/ann/.local/state/gridtui/jobs"
PTS3 = 34819


def start(node, command, pid=20, parent=1, uid=1000, cgroup=SESSION, tty=0, name=""):
    name = name or command.split()[0].rpartition("/")[2].rstrip(":")
    node.file(f"proc/{pid}/stat", f"{pid} ({name}) S {parent} 1 1 {tty}" + " 5" * 45)
    node.file(f"proc/{pid}/status", f"Uid:\t{uid}\t{uid}\t{uid}\t{uid}")
    node.file(f"proc/{pid}/cgroup", f"9:name=systemd:/\n0::{cgroup}")
    node.file(f"proc/{pid}/cmdline").write_text(command.replace(" ", "\0", 2) + "\0")


@pytest.fixture
def node(tmp_path):
    node = FakeNode(tmp_path)
    for name, script in {"sleep": "", "id": "echo 0", "getent": "echo u$2:x", "shutdown": "echo $1 $2"}.items():
        node.program(name, script)
    node.file("run/reboot-required")
    node.file("run/systemd/sessions/c1", "USER=gdm\nCLASS=greeter\nTYPE=wayland")
    node.file("run/systemd/transient/train.service")
    node.file("etc/passwd", f"ann:x:1000:1000::{tmp_path}/home/ann:/bin/sh")
    node.file("proc/sys/kernel/hostname", "here")
    node.file("proc/sys/kernel/random/boot_id", "b1")
    start(node, "systemd", 1, 0, 0, "/init.scope")
    start(node, "cron", 2, 1, 0, "/system.slice/cron.service")
    start(node, "sshd: lab@notty", 3, 1, 1001)
    start(node, f"bash -c {preamble.add_marker(probes.COMMAND)}", 4, 3, 1001)
    return node


def ask_window(node, with_users="0"):
    """Return the reasons to postpone, or "" if it reboots."""
    scripts = "reboot/gpus.sh reboot/judge.sh reboot/uses.sh reboot/next_boot.sh reboot/reboot.sh"
    output = node.run(scripts, "window", "5", with_users)
    assert output
    return "" if output == "-r +5\n" else "; ".join(sorted(output.replace("reboot postponed: ", "").splitlines()))


@pytest.mark.parametrize(
    ("command", "details", "expected"),
    [
        ("python train.py", {}, "u1000 runs python"),
        ("python train.py", {"uid": 0}, "u0 runs python"),
        ("python train.py", {"cgroup": "/"}, "u1000 runs python"),
        ("python train.py", {"cgroup": "/system.slice/cron.service"}, "u1000 runs python"),
        ("python train.py", {"cgroup": "/system.slice/train.service", "uid": 0}, "u0 runs python"),
        ("python train.py", {"cgroup": f"{MANAGER}/app.slice/tmux-spawn-1.scope"}, "u1000 runs python"),
        ("tmux", {"uid": 1001, "name": "tmux: server"}, "u1001 runs tmux: server"),
        ("sleep 90", {"uid": 1001, "parent": 3}, "u1001 runs sleep"),
        ("bash", {"tty": PTS3}, "u1000 has a terminal: pts/3; u1000 runs bash"),
        ("x", {"name": "a) Z\n\x1b"}, "u1000 runs a) Z?"),
        ("sshd-session: ann", {}, "u1000 has an SSH tunnel"),
        ("slurmstepd: [7.batch]", {"uid": 0, "cgroup": "/slurm"}, "a scheduler has jobs: slurmstepd"),
        ("dpkg -i x", {"uid": 0, "cgroup": "/system.slice/a.service"}, "a package manager is running: dpkg"),
        (
            "python3 /usr/bin/unattended-upgrade",
            {"uid": 0, "cgroup": "/a.service"},
            "a package manager is running: python3",
        ),
        ("python3 /usr/share/unattended-upgrades/unattended-upgrade-shutdown", {"uid": 0, "cgroup": "/a.service"}, ""),
        ("slurmstepd infinity", {"uid": 0, "cgroup": "/system.slice/slurmstepd.scope/system"}, ""),
        ("sshd: lab", {"uid": 1001}, ""),
        ("sshd: ann@notty", {}, ""),
        ("sshd: jane doe", {}, "u1000 has an SSH tunnel"),
        ("sshd: jane@example.org", {}, "u1000 has an SSH tunnel"),
        ("sshd: jane@example.org@notty", {}, ""),
        ("sed", {"parent": 4}, ""),
        (f"bash -c {portable('true')}", {}, ""),
        ("python3 /tmp/x/AnsiballZ_apt.py", {"tty": PTS3}, ""),
        ("/bin/sh -c exec </dev/null\ntrue", {"uid": 0}, ""),
        ("ssh-agent", {}, ""),
        ("podman", {"name": "podman pause"}, ""),
        ("conmon", {"cgroup": f"{MANAGER}/user.slice/libpod-conmon-0a.scope"}, "u1000 runs conmon"),
        ("podman build .", {}, "u1000 runs podman"),
        ("syncthing", {"cgroup": f"{MANAGER}/app.slice/syncthing.service"}, ""),
        ("gitea", {"cgroup": "/system.slice/gitea.service"}, ""),
        ("node", {"cgroup": "/system.slice/docker-0a.scope", "tty": PTS3}, ""),
        ("gnome-shell", {"uid": 120, "cgroup": "/user.slice/user-120.slice/session-c1.scope"}, ""),
    ],
)
def test_processes(node, command, details, expected):
    start(node, command, **details)
    assert ask_window(node) == expected
    assert not ask_window(node, with_users="1")


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"spool/k/keeper": "2 5 0 b1 plain"}, "ann has 1 running job"),
        ({"spool/k/keeper": "2 6 0 b1 plain"}, ""),
        ({"spool/k/keeper": "9 5 0 b0 plain", "spool/k/ended": ""}, "ann has 1 unfetched job result"),
        ({"spool/k/keeper": "9 5 0 b1 plain", "spool/k/ended": "", "spool/k/forgotten": ""}, ""),
        ({"spool/k/keeper": "9 5 0 b2 plain", "spool/k/ended": "", "run/other@b2": ""}, ""),
        (
            dict.fromkeys(["backlog/q@here/1,a", "backlog/q@here/2,a", "backlog/q@other/3,a"], ""),
            "ann has 2 waiting jobs",
        ),
    ],
)
def test_job_files(node, files, expected):
    for name, text in files.items():
        node.file(f"{JOBS}/{name}", text)
    assert ask_window(node) == expected


@pytest.mark.parametrize(("shell", "awk"), [("dash", "mawk"), ("bash", "gawk"), ("busybox", "busybox")])
def test_desktops_gpus_claims_and_inhibitors(node, shell, awk):
    tools = ("grep", "sed", "xargs", "cut", "tr") if shell == "busybox" else ()
    for name, program in {"sh": shell, "awk": awk, **dict.fromkeys(tools, shell)}.items():
        (node.root / "bin" / name).unlink()
        (node.root / "bin" / name).symlink_to(shutil.which(program))
    node.file("run/systemd/sessions/2", "USER=ann\nCLASS=user\nTYPE=wayland")
    node.file("dev/shm/gridtui/1001,k,bob,2,5,1000,0,-").write_text("")
    start(node, "/usr/bin/gnome-shell", 20, uid=120, cgroup="/")
    start(node, "python", 21, uid=0, cgroup="/system.slice/docker-0a.scope")
    cards = [{"processes": {20: 300, 21: 300}, "types": {20: "C+G"}}, {"used": 9000}]
    fake_gpus.install(node.root / "gpus", cards)
    (node.root / "bin/nvidia-smi").symlink_to(node.root / "gpus/bin/nvidia-smi")
    node.program("systemd-inhibit", "echo backup 0 root 9 borg sleep copying block-weak")
    assert ask_window(node) == (
        "a GPU is in use, by its load or memory: number 1; a program inhibits sleep or shutdown; "
        "ann has a desktop; bob has 1 running job; u0 uses a GPU: python"
    )


def test_a_command_of_exec_with_sudo_counts(node):
    start(node, " ".join(shlex.split(SudoHandshake().command("make"))[1:]), 20, 3, uid=0)
    start(node, "make", 21, 20, uid=0)
    assert ask_window(node) == "u0 runs make"


@pytest.mark.parametrize(
    ("command", "is_use"),
    [
        (commands.SHELL.removeprefix("exec "), False),
        (updates.COMMAND.removeprefix("exec "), False),
        ("/bin/sh -s -- gridtui-updates list", False),
        ("/bin/sh /var/lib/gridtui-upgrade/program upgrade", True),
    ],
)
def test_watching_a_node_is_no_use(node, command, is_use):
    start(node, command, 20, 3, uid=0)
    start(node, "dnf", 21, 20, uid=0)
    assert bool(ask_window(node)) == is_use


def test_gpu_programs_are_found_when_nvidia_smi_fails(node):
    node.program("nvidia-smi", "echo Failed to initialize NVML: Driver/library version mismatch; exit 18")
    node.file("dev/nvidia-uvm")
    assert not ask_window(node)
    node.file("proc/2/maps", "7f00-7f01 rw-s 0 00:05 9 /dev/nvidia-uvm")
    assert ask_window(node) == "u0 uses a GPU: cron"


@pytest.mark.parametrize("missing", ["proc/1/stat", "bin/awk", "bin/xargs"])
def test_a_node_that_cannot_be_read_is_not_free(node, missing):
    (node.root / missing).unlink()
    assert ask_window(node).startswith("cannot ")


def test_an_incomplete_answer_is_not_free():
    assert [use.kind for use in parse_uses("")] == ["unknown"]


@pytest.mark.parametrize(
    ("why", "force", "is_named"), [("", "no", False), ("x", "no", True), ("", "true", True), ("", "{{ a }}", True)]
)
def test_losses_are_those_of_nodes_that_will_reboot(why, force, is_named):
    report = describe("reboot", {"reboot_force": force}, reboot=f"why={why}", uses="process ann runs R\nend")
    assert report == "ann runs R -> " * is_named
