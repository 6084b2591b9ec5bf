"""Running guests make a node "in use", by name. tests/lab/test_guests.py has the managers that run in the lab.

The command lines are the beginnings of real ones: from the tests of Proxmox's qemu-server, and from listings of `ps`.
"""

import shlex
import shutil
import subprocess

import pytest

from .test_role_scripts import ROLES
from .test_uses import SESSION, ask_window, node, start  # noqa: F401 - a fixture

# ruff: noqa: F811

PROXMOX_VM = "/usr/bin/kvm -id 102 -name pbs,debug-threads=on -no-shutdown -smp 2,sockets=1,cores=2,maxcpus=2 -m 1024"
PROXMOX_CONTAINER = "/usr/bin/lxc-start -F -n 101"
VIRTUALBOX = "/usr/lib/virtualbox/VBoxHeadless --comment 'Win 10 - copy' --startvm 3f3d9d95-11cc --vrde config"


def start_guest(node, command, pid=30, uid=0, cgroup="/", parent=1):
    arguments = shlex.split(command)
    start(node, command, pid, parent, uid, cgroup, name=arguments[0].rpartition("/")[2][:15])
    node.file(f"proc/{pid}/cmdline").write_text("\0".join(arguments) + "\0")


def list_guests(node):
    files = ROLES / "reboot/files"
    script = node.relocate((files / "judge.sh").read_text() + (files / "uses.sh").read_text()) + "list_guests"
    environment = {"PATH": f"{node.root}/bin"}
    return subprocess.run(["sh", "-c", script], env=environment, capture_output=True, text=True, check=True).stdout


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (PROXMOX_VM, "vm proxmox 30 pbs (102)"),
        (PROXMOX_CONTAINER, "container proxmox 30 dns (101)"),
        ("/usr/bin/lxc-start -F -n 233", "container proxmox 30 233"),
        ("'[lxc monitor] /var/lib/lxc lxcbullseye'", "container lxc 30 lxcbullseye"),
        ("'[lxc monitor] /var/snap/lxd/common/lxd/containers f1'", "container lxd 30 f1"),
        ("'[lxc monitor] /var/lib/incus/containers termix'", "container incus 30 termix"),
        ("/snap/lxd/24918/bin/qemu-system-x86_64 -S -name juju-lxd -daemonize", "vm lxd 30 juju-lxd"),
        ("/usr/bin/qemu-system-x86_64 -S -name fw -spice unix=on,addr=/run/incus/fw/qemu.spice", "vm incus 30 fw"),
        (f"qemu-system-aarch64 -append {'x' * 400} -name 'process=p,guest=a,,b c'", "vm qemu 30 a,b c"),
        ("qemu-system-x86_64 -s -name debug-threads=on", "vm qemu 30 qemu-system-x86_64 (process 30)"),
        ("qemu-system-x86_64 -name '\x1b[2J'", "vm qemu 30 ?[2J"),
        (VIRTUALBOX, "vm virtualbox 30 Win 10 - copy"),
        ("VBoxHeadless --startvm build", "vm virtualbox 30 build"),
        ("systemd-nspawn --quiet --keep-unit --boot --machine=web", "container nspawn 30 web"),
        ("systemd-nspawn -bD /srv/trixie/", "container nspawn 30 trixie"),
        ("/usr/lib/libvirt/libvirt_lxc --name shell --console 25", "container libvirt 30 shell"),
        ("/usr/bin/qemu-system-x86_64 -S -no-user-config -nodefaults -nographic -machine none,accel=kvm:tcg", ""),
        ("qemu-aarch64-static /bin/ls", ""),
        ("qemu-img convert a b", ""),
        ("/usr/sbin/qemu-ga", ""),
        ("man qemu-system-x86_64", ""),
        ("/usr/bin/lxcfs /var/lib/lxcfs", ""),
    ],
)
def test_each_manager_has_its_names(node, command, expected):
    node.file("var/lib/lxc/101/config", "lxc.environment = TERM=linux\nlxc.uts.name = dns")
    start_guest(node, command)
    assert list_guests(node).strip() == expected


def test_a_thread_of_the_kernel_is_no_guest(node):
    start(node, "", 30, 2, 0, "/", name="kvm")
    assert not list_guests(node)


@pytest.mark.parametrize("awk", ["mawk", "gawk", "busybox"])
def test_guests_postpone_a_reboot_and_their_processes_are_not_named(node, awk):
    (node.root / "bin/awk").unlink()
    (node.root / "bin/awk").symlink_to(shutil.which(awk))
    # `qm start` in a shell passes the login on to QEMU and its TPM.
    start_guest(node, PROXMOX_VM, 30, cgroup="/qemu.slice/102.scope")
    start(node, "swtpm", 31, uid=0, cgroup="/qemu.slice/102.scope")
    node.file("proc/31/loginuid", "0")
    start_guest(node, PROXMOX_VM.replace("102", "103").replace("pbs", "mail"), 32, cgroup="/qemu.slice/103.scope")

    start_guest(node, PROXMOX_CONTAINER, 40, cgroup="/lxc.monitor/101")
    start(node, "systemd", 41, 40, 0, "/lxc/101/ns/init.scope")
    start(node, "sshd: bob", 42, 41, 101000, "/lxc/101/ns/system.slice/ssh.service")
    start(node, "bash", 43, 41, 101000, f"/lxc/101/ns{SESSION}")
    start(node, "dpkg -i x", 44, 41, 0, "/lxc/101/ns/system.slice/apt-daily-upgrade.service")
    start_guest(node, "qemu-system-x86_64 -name nested", 45, parent=41)

    start_guest(node, VIRTUALBOX, 50, 1000, SESSION)
    start(node, "VBoxSVC", 51)

    assert ask_window(node).split("; ") == [
        "2 virtual machines are running: mail (103), pbs (102)",
        "a container is running: 101",
        "u1000 runs a virtual machine: Win 10 - copy",
    ]
    assert not ask_window(node, with_users="1")


def test_many_guests_are_counted(node):
    for number in range(10):
        start_guest(node, f"qemu-system-x86_64 -name vm{number}", 39 - number)
    names = ", ".join(f"vm{number}" for number in range(8))
    assert ask_window(node) == f"10 virtual machines are running: {names} and 2 more"


def test_a_gpu_program_in_a_guest_is_named_after_the_guest(node):
    node.program("nvidia-smi", "exit 18")
    node.file("dev/nvidia-uvm")
    start_guest(node, PROXMOX_CONTAINER)
    start(node, "ollama", 31, 30, 100999, "/lxc/101/ns/system.slice/ollama.service")
    node.file("proc/31/maps", "7f00-7f01 rw-s 0 00:05 9 /dev/nvidia-uvm")
    assert ask_window(node) == "a container is running: 101; a guest uses a GPU: 101"
