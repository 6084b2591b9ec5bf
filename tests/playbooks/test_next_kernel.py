"""Kernels without the GPU's module: those that an upgrade must hold, and the one that a reboot must not start."""

import shutil
import subprocess

import pytest

from .test_role_scripts import ROLES, FakeNode

RUNNING = "6.8.0-9-generic"
NEXT = "6.8.0-10-generic"
SCRIPT = "reboot/next_boot.sh reboot/reboot.sh"
PREBUILT = "linux-image-6.8.0-9-generic linux-modules-nvidia-550-6.8.0-9-generic"


@pytest.mark.parametrize(
    ("installed", "new", "held"),
    [
        (PREBUILT, "linux-image-6.8.0-10-generic", ["6.8.0-10-generic"]),
        (PREBUILT, "linux-image-unsigned-6.8.0-10-generic", ["6.8.0-10-generic"]),
        (PREBUILT, "linux-image-6.8.0-10-generic linux-modules-nvidia-570-server-open-6.8.0-10-generic", []),
        (PREBUILT, "linux-image-6.8.0-10-generic linux-modules-nvidia-fs-6.8.0-10-generic", ["6.8.0-10-generic"]),
        (PREBUILT, "linux-image-6.8.0-10-oem linux-modules-nvidia-550-6.8.0-10-generic", ["6.8.0-10-oem"]),
        (PREBUILT, "linux-image-6.9.0-1009-nvidia-64k linux-modules-nvidia-550-6.9.0-1009-nvidia-64k", []),
        (PREBUILT, "linux-image-5.15.0-99-generic", []),  # beside an HWE kernel, which boots
        (f"{PREBUILT} linux-image-6.8.0-10-generic", "linux-image-6.8.0-10-generic", []),
        (f"{PREBUILT} nvidia-dkms-550-open", "linux-image-6.8.0-10-generic", []),
        ("linux-image-6.1.0-9-amd64 nvidia-kernel-dkms", "linux-image-6.1.0-10-amd64", []),
        ("linux-image-6.8.0-9-generic", "linux-image-6.8.0-10-generic", []),
    ],
)
def test_held_kernels(tmp_path, installed, new, held):
    node = FakeNode(tmp_path)
    node.program("dpkg-query", f"printf 'installed %s\\n' {installed}; echo config-files nvidia-dkms-470")
    script = (ROLES / "updates/files/kernels.sh").read_text() + "needs_module_packages && list_kernels_without_module"
    simulation = "".join(f"Inst {name} (1 Ubuntu:24.04/noble-security [amd64])\n" for name in new.split())
    environment = {"PATH": f"{tmp_path}/bin"}
    done = subprocess.run(
        ["sh", "-c", script], input=simulation, env=environment, capture_output=True, text=True, check=False
    )
    assert (done.stdout.split(), done.stderr) == (held, "")


class BootingNode(FakeNode):
    """Runs one kernel, and has installed a newer one."""

    def __init__(self, root):
        super().__init__(root)
        (root / "bin/find").symlink_to(shutil.which("find"))
        self.file("proc/sys/kernel/osrelease", RUNNING)
        self.program("shutdown", "echo rebooting")
        self.file("run/reboot-required")
        self.file("lib/modules/6.9.0-1-removed/modules.dep")
        for release in (RUNNING, NEXT):
            self.file(f"boot/vmlinuz-{release}")
            self.file(f"lib/modules/{release}/kernel/nvidia-wmi-ec-backlight.ko")

    def open_window(self):
        """Even the setting that ignores users must not ignore the GPU."""
        return self.run(SCRIPT, "window", "5", "1").strip()


PACKAGED = {f"lib/modules/{RUNNING}/kernel/nvidia-550/nvidia.ko": ""}
LOADED = {"proc/modules": "nvidia 54386688 2 nvidia_uvm,nvidia_modeset, Live 0x0000000000000000 (PO)"}


@pytest.mark.parametrize(
    ("files", "loses_gpu"),
    [
        ({}, False),
        (PACKAGED, True),
        (LOADED, True),
        (PACKAGED | {f"lib/modules/{NEXT}/kernel/nvidia-550/bits/nvidia.ko.sig": ""}, True),
        (PACKAGED | {f"lib/modules/{NEXT}/updates/dkms/nvidia.ko.zst": ""}, False),
        (LOADED | {f"lib/modules/{NEXT}/updates/dkms/nvidia-current-open.ko.xz": ""}, False),
        (LOADED | {f"lib/modules/{NEXT}/updates/dkms/nvidia-tesla-470.ko": ""}, False),
        (LOADED | {"run/nvidia/driver/usr/bin/nvidia-smi": ""}, False),
        ({"proc/modules": "amdgpu 1 0"}, True),
        ({"proc/modules": "amdgpu 1 0", f"lib/modules/{NEXT}/kernel/amdgpu.ko.zst": ""}, False),
        (PACKAGED | {"etc/default/grub": f'GRUB_DEFAULT="Advanced options>Ubuntu, with Linux {RUNNING}"'}, False),
        (
            PACKAGED | {"etc/default/grub": "GRUB_DEFAULT=saved", "boot/grub2/grubenv": f"saved_entry=a-{RUNNING}"},
            False,
        ),
    ],
)
def test_the_reboot_window_keeps_the_gpu(tmp_path, files, loses_gpu):
    node = BootingNode(tmp_path)
    for name, text in files.items():
        node.file(name, text)
    postponed = f"reboot postponed: the kernel {NEXT} lacks the module for the GPU"
    assert node.open_window() == (postponed if loses_gpu else "rebooting")


MENU = f"""
if [ "${{next_entry}}" ] ; then
   set default="${{next_entry}}"
else
   set default="DEFAULT"
fi
function load_video {{
  insmod all_video
}}
menuentry 'Ubuntu' $menuentry_id_option 'gnulinux-simple-1' {{
    linux /boot/vmlinuz-{NEXT} ro
}}
submenu 'Advanced options' $menuentry_id_option 'gnulinux-advanced-1' {{
    menuentry 'New' $menuentry_id_option 'gnulinux-{NEXT}-advanced-1' {{
        linux /boot/vmlinuz-{NEXT} ro
    }}
    menuentry 'Old' $menuentry_id_option 'gnulinux-{RUNNING}-advanced-1' {{
        linux /boot/vmlinuz-{RUNNING} ro
    }}
}}
menuentry "Stable" --id stable {{
    linux /boot/vmlinuz-{RUNNING} ro
}}"""


@pytest.mark.parametrize(
    ("default", "variables", "pinned"),
    [
        ("0", "saved_entry=stable", []),
        ("1>0", "", []),
        ("Ubuntu", "", []),
        ("${saved_entry}", "", []),
        ("${saved_entry}", "saved_entry=gnulinux-simple-1", []),
        ("${saved_entry}", "saved_entry=stable\nnext_entry=", [RUNNING]),
        ("0", "next_entry=Advanced options>Old", [RUNNING]),
        ("1>1", "", [RUNNING]),
        ("2", "", [RUNNING]),
        ("Stable", "", [RUNNING]),
        (f"gnulinux-advanced-1>gnulinux-{NEXT}-advanced-1", "", [NEXT]),
    ],
)
def test_pinned_kernels(tmp_path, default, variables, pinned):
    node = BootingNode(tmp_path)
    node.file("boot/grub/grub.cfg", MENU.replace("DEFAULT", default))
    node.file("boot/grub/grubenv", variables)
    node.file(next(iter(PACKAGED)))
    pins = node.run(SCRIPT, "boot").partition("@pinned_once")[2].replace("@pinned", "")
    assert pins.split() == pinned
    assert node.run(SCRIPT, "gpu").split() == ([] if pinned == [RUNNING] else [NEXT])


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({}, "rebooting"),
        ({"etc/kernel/proxmox-boot-pin": RUNNING}, ""),
        ({"run/systemd/container": "lxc"}, ""),
        (PACKAGED | {"etc/default/grub": 'GRUB_DEFAULT="1>2"'}, ""),
        (
            PACKAGED | {"etc/default/grub": 'GRUB_DEFAULT="1>2"', "run/reboot-required": ""},
            f"reboot postponed: the kernel {NEXT} may boot next, and lacks the module for the GPU",
        ),
    ],
)
def test_the_reboot_window_goes_by_the_next_kernel(tmp_path, files, expected):
    node = BootingNode(tmp_path)
    (tmp_path / "run/reboot-required").unlink()
    for name, text in files.items():
        node.file(name, text)
    assert node.open_window() == expected


def test_the_gpu_check_follows_the_preferred_flavour(tmp_path):
    node = BootingNode(tmp_path)
    node.file("boot/vmlinuz-6.5.0-1027-oem")
    node.file("etc/default/grub.d/oem-flavour.cfg", "GRUB_FLAVOUR_ORDER=oem")
    node.file("etc/default/grub")
    for release in (RUNNING, NEXT):
        node.file(f"lib/modules/{release}/kernel/nvidia-550/nvidia.ko")
    assert node.run(SCRIPT, "gpu") == "6.5.0-1027-oem\n"


def test_the_reboot_window_waits_for_unconfigured_packages(tmp_path):
    node = BootingNode(tmp_path)
    node.program("dpkg-query", f"echo half-configured linux-image-{NEXT}")
    assert node.open_window() == f"reboot postponed: dpkg has not configured linux-image-{NEXT}"


def test_a_pin_counts_if_the_entries_are_in_another_file(tmp_path):
    node = BootingNode(tmp_path)
    node.file("boot/grub/grub.cfg", f'set default="gnulinux-{RUNNING}-advanced-1"\nsource $prefix/custom.cfg')
    assert node.run(SCRIPT, "boot").partition("@pinned\n")[2].split() == [RUNNING]
