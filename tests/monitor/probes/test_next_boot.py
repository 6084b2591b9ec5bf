"""Which kernel boots next, and when the probe says that a reboot is due, on the files of several systems.

tests/lab/test_next_boot.py compares the answers with the real GRUB, and test_due_reboots.py those about rpm with dnf.
"""

import os
import re
import subprocess
import time
from pathlib import Path

import pytest

from gridtui._base.scripts import read_stripped_script
from gridtui.monitor import reboot_query
from gridtui.monitor.probes import reboot
from gridtui.monitor.probes.shell import read_compact
from tests.programs import need

LIBRARY = read_stripped_script(Path(reboot.__file__).with_name("next_boot.sh"))
NOBODY = 65534
LONG_AGO = time.time() - 9000
EFI = "sys/firmware/efi/efivars/{}-4a67b082-0a4c-41cf-b6c7-440b29bb8c4f"
MACHINE = "6a9857a393724b7a981ebb5b8495b9ea"


class Machine:
    """The files of a node that has booted an hour ago. The probe reads them without root."""

    def __init__(self, root: Path, running: str, *others: str) -> None:
        self.root = root
        root.chmod(0o755)
        self.write("proc/sys/kernel/osrelease", running)
        self.write("proc/stat", f"btime {time.time() - 3600:.0f}")
        self.boot_mark = self.write("run/dbus/system_bus_socket", "")
        os.utime(self.boot_mark, (time.time() - 3600,) * 2)
        os.utime(self.install(running), (LONG_AGO, LONG_AGO))
        for release in others:
            self.install(release)

    def install(self, release: str) -> Path:
        (self.root / f"lib/modules/{release}/kernel").mkdir(parents=True, exist_ok=True)
        return self.write(f"boot/vmlinuz-{release}", "")

    def write(self, name: str, text: str | None) -> Path:
        """A text of None makes a file that only root can read, or such a folder if the name ends in a slash."""
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        if name.endswith("/"):
            path.mkdir(exist_ok=True)
        elif "efivars" in name:
            path.write_bytes(b"\x07\0\0\0" + f"{text}\0".encode("utf-16-le"))
        else:
            path.write_text(f"{text}\n")
        if text is None:
            path.chmod(0)
        return path

    def run(self, script: str, shell: str = "dash") -> bytes:
        script = re.sub(r"(?<![\w}*])/(?=(boot|efi|etc|lib|proc|run|sys|usr|var)/|\.dockerenv)", "./", script)
        done = subprocess.run(
            shell.split(),
            input=script.encode(),
            cwd=self.root,
            env={"PATH": "bin:/usr/bin:/bin"},
            user=NOBODY if os.geteuid() == 0 else None,
            capture_output=True,
            check=True,
        )
        return done.stdout

    def find_next_kernel(self, shell: str = "dash") -> str:
        return self.run(LIBRARY + 'find_next_kernel; echo "$next_kernel"', shell).decode().strip()

    def run_probe(self) -> reboot.Reboot:
        return reboot.parse(self.run("begin_section() { :; }; " + read_compact("reboot.sh") + "probe_reboot"))

    def probe(self) -> reboot.Reboot:
        """Run the probe, and the query if it asks for that, as the monitor does."""
        probed = self.run_probe()
        if not probed.stamp:
            return probed
        result = reboot_query.parse(self.run(reboot_query.build_input().decode()))
        return reboot_query.complete(probed, result)


OLD, NEW = "6.8.0-9-generic", "6.8.0-45-generic"
UBUNTU = {"boot/grub/grub.cfg": None, "boot/grub/grubenv": "# GRUB Environment Block", "etc/default/grub": ""}
ADVANCED = "Advanced options for Ubuntu>Ubuntu, with Linux"

OLD_PVE, NEW_PVE = "6.8.12-4-pve", "6.14.8-2-pve"
PROXMOX = {"etc/kernel/proxmox-boot-uuids": "6E39-2F1B", "etc/default/grub": "GRUB_DEFAULT=0"}

OLD_EL, NEW_EL = "5.14.0-427.el9.x86_64", "5.14.0-427.13.1.el9_4.x86_64"
ROCKY = {
    "boot/grub2/grub.cfg": 'set default="${saved_entry}"\ninsmod blscfg\nblscfg',
    f"boot/vmlinuz-0-rescue-{MACHINE}": "",
    "etc/default/grub": "GRUB_DEFAULT=saved",
}
HIDDEN_ROCKY = {"etc/default/grub": "GRUB_DEFAULT=saved", "boot/grub2/": None}

SYSTEMD_BOOT = {
    EFI.format("LoaderEntries"): "",
    "boot/efi/loader/loader.conf": f"default {MACHINE}-*",
    f"boot/efi/loader/entries/{MACHINE}-{OLD}.conf": "",
    f"boot/efi/loader/entries/{MACHINE}-{NEW}.conf": "",
}


def with_settings(text):
    return UBUNTU | {"etc/default/grub.d/99-own.cfg": text}


def with_saved(entry):
    return ROCKY | {"boot/grub2/grubenv": f"saved_entry={entry}\nboot_success=1"}


# The first of the kernels runs. "" stands for "cannot tell".
CASES = {
    "no boot loader": ([OLD, NEW], {}, NEW),
    "hwe": (["5.15.0-119-generic", NEW], UBUNTU, NEW),
    "mainline": ([NEW, "6.8.0-060800-generic", "6.8.0-060800rc7-generic"], UBUNTU, "6.8.0-060800rc7-generic"),
    "built by hand": (["6.9.0-rc7", "6.9.0", "6.9.0.old", NEW], UBUNTU, "6.9.0"),
    "leftovers": ([OLD, f"{NEW}.dpkg-tmp"], UBUNTU, OLD),
    "cloud": ([NEW, "6.8.0-1015-aws", "6.8.0-1009-nvidia"], UBUNTU, "6.8.0-1015-aws"),
    "oem": ([NEW, "6.5.0-1027-oem"], with_settings("GRUB_FLAVOUR_ORDER=oem"), "6.5.0-1027-oem"),
    "oem removed": ([OLD, NEW], with_settings("GRUB_FLAVOUR_ORDER=oem"), NEW),
    "two flavours": (
        [NEW, "6.5.0-1027-oem"],
        with_settings('GRUB_FLAVOUR_ORDER=oem\nGRUB_FLAVOUR_ORDER="lowlatency $GRUB_FLAVOUR_ORDER"'),
        "6.5.0-1027-oem",
    ),
    "top level": ([OLD, NEW], with_settings(f"GRUB_TOP_LEVEL=/boot/vmlinuz-{OLD}"), OLD),
    "title": ([OLD, NEW], with_settings(f'GRUB_DEFAULT="{ADVANCED} {OLD}" # for the GPU'), OLD),
    "longer title": ([NEW, f"{NEW}-64k"], with_settings(f"GRUB_DEFAULT='{ADVANCED} {NEW}-64k'"), f"{NEW}-64k"),
    "number in a hidden menu": ([OLD, NEW], with_settings('GRUB_DEFAULT="1>2"'), ""),
    "hidden settings": ([OLD, NEW], with_settings(None), ""),
    "grub-reboot": ([OLD, NEW], UBUNTU | {"boot/grub/grubenv": f"next_entry={ADVANCED} {OLD}"}, OLD),
    "saved, but not used": ([OLD, NEW], UBUNTU | {"boot/grub/grubenv": f"saved_entry={ADVANCED} {OLD}"}, NEW),
    "proxmox": ([OLD_PVE, NEW_PVE, "6.16.3+deb13-amd64"], PROXMOX, NEW_PVE),
    "proxmox pin": ([OLD_PVE, NEW_PVE], PROXMOX | {"etc/kernel/proxmox-boot-pin": OLD_PVE}, OLD_PVE),
    "proxmox pin once": (
        [OLD_PVE, NEW_PVE],
        PROXMOX | {"etc/kernel/proxmox-boot-pin": OLD_PVE, "etc/kernel/next-boot-pin": NEW_PVE},
        NEW_PVE,
    ),
    "proxmox with systemd-boot": (
        [OLD_PVE, NEW_PVE],
        PROXMOX | {EFI.format("LoaderEntries"): "", EFI.format("LoaderEntryDefault"): f"proxmox-{OLD_PVE}.conf"},
        OLD_PVE,
    ),
    "proxmox pin with plain grub": (
        [OLD_PVE, NEW_PVE],
        UBUNTU | {"etc/kernel/proxmox-boot-pin": OLD_PVE},
        OLD_PVE,
    ),
    "raspberry pi": (
        ["6.6.31+rpt-rpi-2712", "6.6.51+rpt-rpi-2712", "6.6.51+rpt-rpi-v8"],
        {},
        "6.6.51+rpt-rpi-2712",
    ),
    "rocky": ([OLD_EL, NEW_EL], ROCKY, NEW_EL),
    "rocky saved": ([OLD_EL, NEW_EL], with_saved(f"{MACHINE}-{OLD_EL}"), OLD_EL),
    "rocky debug": ([OLD_EL, NEW_EL, f"{NEW_EL}+debug"], with_saved(f"{MACHINE}-{NEW_EL}"), NEW_EL),
    "rocky number": ([OLD_EL, NEW_EL], with_saved("1"), OLD_EL),
    "rocky removed": ([OLD_EL, NEW_EL], with_saved(f"{MACHINE}-5.14.0-70.el9.x86_64"), NEW_EL),
    "rocky rescue": ([OLD_EL, NEW_EL], with_saved(f"{MACHINE}-0-rescue"), ""),
    "rocky without root": ([OLD_EL, NEW_EL], HIDDEN_ROCKY, ""),
    "systemd-boot": ([OLD, NEW, "6.9.0"], SYSTEMD_BOOT, NEW),
    "systemd-boot default": (
        [OLD, NEW],
        SYSTEMD_BOOT | {"boot/efi/loader/loader.conf": f"timeout 3\ndefault\t{MACHINE}-{OLD}.conf"},
        OLD,
    ),
    "systemd-boot pattern": ([OLD, NEW], SYSTEMD_BOOT | {"boot/efi/loader/loader.conf": "default *-9-generic*"}, OLD),
    "systemd-boot saved": ([OLD, NEW], SYSTEMD_BOOT | {EFI.format("LoaderEntryDefault"): "@saved"}, OLD),
    "systemd-boot once": ([OLD, NEW], SYSTEMD_BOOT | {EFI.format("LoaderEntryOneShot"): f"{MACHINE}-{OLD}.conf"}, OLD),
    "systemd-boot without root": ([OLD, NEW], {EFI.format("LoaderEntries"): "", "boot/efi/": None}, ""),
}


def build(root, case):
    kernels, files, _ = CASES[case]
    machine = Machine(root, *kernels)
    for name, text in files.items():
        machine.write(name, text)
    return machine


@pytest.mark.parametrize("case", CASES)
def test_a_reboot_is_due_if_another_kernel_boots_next(tmp_path, case):
    (running, *_), _, expected = CASES[case]
    machine = build(tmp_path, case)
    assert machine.find_next_kernel() == expected

    found = machine.probe()
    is_due = expected not in ("", running)
    assert found.reasons == ((f"the kernel {expected} boots next",) if is_due else ())
    assert reboot.metrics(found) == ({"reboot": is_due} if expected else {})


@pytest.mark.parametrize("shell", ["bash", "busybox sh", "ksh", "mksh", "yash"])
def test_other_shells_agree(tmp_path_factory, shell):
    need(shell.split()[0])
    found = {case: build(tmp_path_factory.mktemp("node"), case).find_next_kernel(shell) for case in CASES}
    assert found == {case: expected for case, (_, _, expected) in CASES.items()}


@pytest.mark.parametrize("mark", [".dockerenv", "run/.containerenv", "run/systemd/container"])
def test_a_container_needs_no_reboot_for_a_kernel(tmp_path, mark):
    machine = Machine(tmp_path, OLD, NEW)
    machine.write(mark, "")
    assert reboot.metrics(machine.probe()) == {"reboot": 0}


def test_a_reboot_ends_the_sign_even_if_the_old_kernel_boots_again(tmp_path):
    machine = Machine(tmp_path, OLD, NEW)
    os.utime(machine.boot_mark, (time.time() + 1,) * 2)
    assert machine.run_probe() == reboot.Reboot(required=False)
    assert machine.run(LIBRARY + "print_reboot_signs") == b""


def test_a_new_build_under_the_same_release_is_due(tmp_path):
    """dpkg gives the new file the time of its build, which may be before the boot."""
    machine = Machine(tmp_path, "5.10.0-20-amd64")
    machine.write("var/lib/dpkg/info/linux-image-5.10.0-20-amd64.list", "")
    assert machine.probe().reasons == ("the running kernel was replaced by another build",)

    # Without a battery for the clock, all files look newer than the boot. The kernel knows better.
    os.utime(machine.boot_mark, (0, 0))
    machine.write("proc/stat", f"btime {time.time() + 5:.0f}")
    assert not machine.probe().required


def test_lost_modules_are_due(tmp_path):
    """Arch Linux has no release in the name of its kernel's file."""
    machine = Machine(tmp_path, "6.10.9-arch1-2")
    (tmp_path / "boot/vmlinuz-6.10.9-arch1-2").rename(tmp_path / "boot/vmlinuz-linux")
    (tmp_path / "lib/modules/6.10.9-arch1-2").rename(tmp_path / "lib/modules/6.10.10-arch1-1")
    assert machine.probe().reasons == ("the running kernel's modules are gone",)


@pytest.mark.parametrize(
    ("case", "package", "is_due"),
    [("rocky saved", "glibc", True), ("rocky saved", "kernel", False), ("rocky without root", "kernel", True)],
)
def test_updated_core_packages_of_rpm_are_due(tmp_path, case, package, is_due):
    machine = build(tmp_path, case)
    lines = [f"{LONG_AGO:.0f}:dbus", "package kernel-rt is not installed", f"{time.time() - 60:.0f}:{package}"]
    machine.write("bin/rpm", "#!/bin/sh\n" + "".join(f"echo {line}\n" for line in lines)).chmod(0o755)
    assert machine.probe().reasons == ((f"{package} was updated after the last boot",) if is_due else ())


def test_a_silent_rpm_leaves_the_question_open(tmp_path):
    machine = build(tmp_path, "rocky saved")
    machine.write("bin/rpm", "#!/bin/sh\nexit 1").chmod(0o755)
    assert reboot.metrics(machine.probe()) == {}


@pytest.mark.parametrize("answer", [b"", b"@gridtui\n", b"end\n", b"@gridtui\n" + b"x\n" * 99 + b"end\n"])
def test_a_broken_answer_leaves_the_question_open(answer):
    found = reboot_query.complete(reboot.parse(b"stamp\nok"), reboot_query.parse(answer))
    assert "has failed" in found.doubt


def test_the_query_is_repeated_after_each_change(tmp_path):
    machine = build(tmp_path, "hwe")
    first = machine.run_probe()
    assert reboot.metrics(first) == {}
    assert machine.run_probe().stamp == first.stamp
    machine.write("boot/grub/grubenv", "next_entry=1>2")
    assert machine.run_probe().stamp != first.stamp


def test_the_probe_starts_no_process_after_a_change_by_dpkg(tmp_path):
    machine = build(tmp_path, "hwe")
    machine.write("bin/stat", "#!/bin/sh\necho started").chmod(0o755)
    machine.write("var/lib/dpkg/status", "")
    assert machine.run_probe() == reboot.parse(b"stamp\nok")
