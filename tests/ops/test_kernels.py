"""Whether a new driver leaves the next kernel with a module. tests/lab/test_gpu_kernels.py has the real apt."""

import pytest

from gridtui.monitor.probes.updates import PackageUpdate
from gridtui.ops.kernels import Kernels, parse_kernels

OLD = "6.8.0-9-generic"
NEW = "6.8.0-10-generic"
MODULE = "linux-modules-nvidia-550"
DRIVER = PackageUpdate("nvidia-kernel-common-550", "550.90-0ubuntu1", "550.120-0ubuntu1")
REVISION = PackageUpdate("nvidia-kernel-common-550", "550.90-0ubuntu1", "550.90-0ubuntu2")
NEW_KERNEL = [PackageUpdate(f"linux-image-{NEW}", "", "1"), PackageUpdate(f"{MODULE}-{NEW}", "", "1")]


@pytest.mark.parametrize(
    ("pinned", "install", "loses_module"),
    [
        ((), [DRIVER, *NEW_KERNEL, PackageUpdate(f"{MODULE}-{OLD}", "1", "")], False),
        ((OLD,), [DRIVER, *NEW_KERNEL, PackageUpdate(f"{MODULE}-{OLD}", "1", "")], True),
        ((OLD,), [DRIVER, *NEW_KERNEL], True),
        ((OLD,), [DRIVER, PackageUpdate(f"{MODULE}-{OLD}", "1", "2")], False),
        ((OLD,), [REVISION, *NEW_KERNEL], False),
        ((), [DRIVER], True),
    ],
)
def test_prebuilt_modules(pinned, install, loses_module):
    kernels = Kernels(OLD, OLD, pinned, packages=(f"{MODULE}-{OLD}",))
    assert kernels.loses_module(install, needs_kmod=False) == loses_module


@pytest.mark.parametrize(
    ("manager", "package", "pinned", "loses_module"),
    [
        ("dnf", "kmod-nvidia", OLD, True),
        ("dnf", "kmod-nvidia", NEW, False),
        ("dnf", "nvidia-container-toolkit", OLD, False),
        ("apt", "nvidia-dkms-550", OLD, False),
        ("apt", "nvidia-dkms-550", "6.8.0-8-generic", True),
    ],
)
def test_other_modules(manager, package, pinned, loses_module):
    kernels = parse_kernels({"running_kernel": OLD, "newest_kernel": NEW, "pinned": pinned}, manager)
    assert kernels.loses_module([PackageUpdate(package, "1", "2")], needs_kmod=manager == "dnf") == loses_module


@pytest.mark.parametrize(
    ("newest", "flavours", "package", "expected"),
    [
        ("6.8.12-4-pve", "pve", "proxmox-kernel-6.8.12-10-pve-signed", "6.8.12-10-pve"),
        ("5.15.108-1-pve", "pve", "pve-kernel-5.15.158-2-pve", "5.15.158-2-pve"),
        ("6.8.12-4-pve", "", "proxmox-kernel-6.14", "6.8.12-4-pve"),
        ("6.1.0-13-amd64", "", "linux-image-6.1.0-14-amd64-unsigned", "6.1.0-14-amd64"),
        ("6.5.0-1027-oem", "lowlatency oem", "linux-image-6.8.0-45-generic", "6.5.0-1027-oem"),
        ("6.5.0-1027-oem", "lowlatency oem", "linux-image-5.15.0-9-lowlatency", "5.15.0-9-lowlatency"),
    ],
)
def test_the_kernel_after_an_upgrade(newest, flavours, package, expected):
    kernels = parse_kernels({"newest_kernel": newest, "preferred_flavours": flavours}, "apt")
    assert kernels.list_next([PackageUpdate(package, "", "1")]) == (expected,)


@pytest.mark.parametrize(("loader", "program"), [("proxmox", "proxmox-boot-tool"), ("systemd-boot", "bootctl")])
def test_a_pin_is_removed_with_the_tool_of_its_boot_loader(loader, program):
    kernels = parse_kernels({"newest_kernel": NEW, "pinned": OLD, "boot_loader": loader}, "apt")
    assert f"fix: unpin it ({program} " in kernels.explain_held_driver([], [], "apt")
