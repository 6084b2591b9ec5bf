"""What the lab's repositories cannot show: Ubuntu's suites, dnf 5, old lists and interrupted upgrades."""

import os
import subprocess
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from gridtui.errors import ProbeError
from gridtui.monitor.probes.updates import COMMAND, PackageUpdate, build_count_input, parse_updates, split_sections
from gridtui.ops import updates
from gridtui.ops.kernels import Kernels
from gridtui.ops.outcome import Status
from gridtui.ops.updates import NodeUpdates, parse_plan, parse_upgrade
from gridtui.ops.upgrade_results import UpgradeResult, list_plan_lines
from tests import leftovers
from tests.waiting import until

DAY = 86400
SOURCES = """\
 500 http://mirror/ubuntu noble-security/main amd64 Packages
     release v=24.04,o=Ubuntu,a=noble-security,n=noble,l=Ubuntu,c=main,b=amd64
 500 http://mirror/ubuntu noble-updates/main amd64 Packages
     release v=24.04,o=Ubuntu,a=noble-updates,n=noble,l=Ubuntu,c=main,b=amd64
"""


def describe_lists(manager, days):
    return f"{manager} {100 * DAY}\n1\n{(100 - days) * DAY}\n{(100 - days) * DAY}\n"


def read_ubuntu(versions, days=1, **sections):
    """`versions` has the suite of each, from the newest; version 2 is installed."""
    table = "".join(
        f" {'***' if version[0] == '2' else '   '} {version}\n"
        f"        500 http://mirror/ubuntu noble-{suite}/main amd64 Packages\n"
        for version, suite in versions.items()
    )
    text = f"app:\n  Installed: 2\n  Candidate: {table.split()[0]}\n  Version table:\n{table}" if versions else ""
    return parse_updates({"packages": describe_lists("apt", days), "sources": SOURCES, "versions": text, **sections})


@pytest.mark.parametrize(
    ("versions", "sections", "security", "state"),
    [
        ({"3 500": "security", "2 500": "updates"}, {"possible": "Inst app\n"}, True, "pending"),
        ({"4 500": "updates", "3 500": "security", "2 500": "updates"}, {"possible": "Inst app\n"}, True, "pending"),
        ({"3 500": "updates", "2 500": "security"}, {"possible": "Inst app\n"}, False, "pending"),
        ({"3 500": "security", "2 500": "updates"}, {"possible": "", "held": "app\n"}, True, "held"),
        ({"3 500": "updates", "2 500": "updates"}, {"possible": ""}, False, "kept-back"),
        ({"3 500 (phased 10%)": "updates", "2 500": "updates"}, {"possible": ""}, False, "phased"),
    ],
)
def test_the_kind_and_state_of_an_update(versions, sections, security, state):
    pending = read_ubuntu(versions, **sections)
    assert [(package.security, package.state) for package in pending.packages] == [(security, state)]
    assert pending.count() == {"updates": state != "phased", "updates.security": security}


@pytest.mark.parametrize(
    ("days", "warnings", "count", "note"),
    [(1, "", "0", "up to date"), (8, "", "?", "the package lists are old"), (1, "W: cannot read", "?", "cannot read")],
)
def test_only_fresh_and_complete_lists_read_as_up_to_date(days, warnings, count, note):
    report = NodeUpdates("a", Status.OK, pending=read_ubuntu({}, days, warnings=warnings))
    assert (report.format_count("updates"), report.describe()) == (count, note)


def test_a_node_without_a_security_source_is_not_up_to_date():
    report = NodeUpdates("a", Status.OK, pending=read_ubuntu({}, sources=SOURCES.replace("security", "backports")))
    assert report.describe() == "no package source marks its security updates"


def test_a_count_from_incomplete_lists_is_marked():
    pending = read_ubuntu({"3 500": "security", "2 500": "updates"}, warnings="E: no package list from mirror")
    assert pending.count() == {"updates": 1, "updates.security": 1, "updates.unknown": 1}


@pytest.mark.parametrize(
    "advisory",
    [
        "RLSA-2026:1 Important/Sec. vim-common-2:9.1-3.el9.x86_64",
        "F-1 security None vim-common-2:9.1-3.el9.x86_64 2026",
    ],
)
def test_dnf_4_and_5(advisory):
    wrapped = "a-very-long-name.noarch\n          0:2-1.el9   appstream\n"
    sections = {
        "packages": describe_lists("dnf", 0),
        "available": (
            f"\nvim-common.x86_64   2:9.1-3.el9   baseos\n{wrapped}Obsoleting Packages\nother.noarch 1-1 baseos\n"
        ),
        "allowed": wrapped,
        "advisories": advisory,
        "installed": "vim-common 2:9.1-2.el9\na-very-long-name 1-1.el9\n",
    }
    assert parse_updates(sections).packages == (
        PackageUpdate("vim-common", "2:9.1-2.el9", "2:9.1-3.el9", True, "held"),
        PackageUpdate("a-very-long-name", "1-1.el9", "2-1.el9"),
    )


def test_a_plan_with_a_removal_is_refused():
    with pytest.raises(ProbeError, match="cannot upgrade without removing dependent packages: old"):
        parse_plan(
            {"plan": "Upgrading:\n app noarch 2-1 lab 6 k\nRemoving dependent packages:\n old noarch 1-1 @lab 1\n"}, ()
        )


def test_a_reply_that_was_cut_off_is_no_list():
    with pytest.raises(ProbeError, match="incomplete"):
        split_sections(b"@packages\napt 1\n@sources\n")


@pytest.mark.parametrize(
    ("sections", "text"),
    [
        ({}, "interrupted: the node went down, or it was killed"),
        ({"running": "installing\n"}, "running: installing"),
        ({"status": "100\n"}, "failed: exit status 100; see /var/lib/gridtui-upgrade/log"),
        (
            {"status": "0\n", "changes": "a 1 2\n", "units": "a\nb\n", "failing": "b\nc\n"},
            "1 package changed; down since: b",
        ),
    ],
)
def test_the_last_upgrade(sections, text):
    assert parse_upgrade({"started": "1\n", **sections}).describe() == text


@pytest.mark.needs("apt")
@pytest.mark.parametrize("is_abandoned", [False, True])
def test_counting_leaves_no_process_behind(is_abandoned, tmp_path):
    (apt := tmp_path / "apt").write_text(f"#!/bin/sh\n: >$0.started\n{'sleep 600' * is_abandoned}\nexit 1")
    apt.chmod(0o755)
    env = {"PATH": f"{tmp_path}:{os.defpath}"}
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(COMMAND, shell=True, env=env, start_new_session=True, **pipes) as session:
        session.stdin.write(build_count_input())
        session.stdin.close()
        until((tmp_path / "apt.started").exists)
        if is_abandoned:
            session.stderr.close()
        assert leftovers.end(tmp_path) == []
        assert session.stdout.read().endswith(b"@end\n") != is_abandoned


@pytest.mark.parametrize(
    ("manager", "drivers", "others"),
    [
        (
            "apt",
            "nvidia-driver-550-server nvidia-firmware-550-550.120 libnvidia-compute-550:i386 nvidia-fabricmanager-550"
            " firmware-nvidia-gsp libegl-nvidia0 nvidia-cuda-mps cuda-drivers amdgpu-dkms",
            "nvidia-container-toolkit libnvidia-container1 nvidia-docker2 nvidia-cuda-toolkit firmware-nvidia-graphics"
            " libnvidia-egl-wayland1 nvidia-prime amdgpu-install",
        ),
        (
            "dnf",
            "nvidia-driver-NVML kmod-nvidia-latest-dkms akmod-nvidia nvidia-kmod-common xorg-x11-drv-nvidia-cuda"
            " nvidia-fabric-manager libnvidia-ml cuda-drivers amdgpu-dkms",
            "nvidia-gpu-firmware nvidia-container-toolkit libnvidia-container-tools pcp-pmda-nvidia-gpu"
            " cuda-driver-devel-12-4 amdgpu-install",
        ),
    ],
)
def test_only_real_drivers_wait_for_a_reboot(manager, drivers, others):
    packages = [PackageUpdate(name, "1", "2") for name in f"{drivers} {others}".split()]
    selected = updates._select_packages(packages, f"updates_{manager}_drivers")
    assert [package.name for package in selected] == drivers.split()


@pytest.mark.parametrize(("version", "obstacle"), [("427", "which runs"), ("362", "which is set to boot"), ("36", "")])
def test_dnf_must_not_remove_a_kernel_that_the_node_needs(version, obstacle):
    kernels = Kernels(running="5.14.0-427.el9.x86_64", pinned=("5.14.0-362.el9.x86_64",))
    found = updates._find_needed_kernel([PackageUpdate("kernel-core", f"5.14.0-{version}.el9", "")], kernels)
    assert obstacle in found and bool(found) == bool(obstacle)


def test_a_package_that_dnf_skips_is_not_planned(tmp_path):
    (tmp_path / "output").write_text(
        "Upgrading:\n app noarch 2-1 lab 6 k\nSkipping packages with broken dependencies:\n clash noarch 2-1 lab 6 k\n"
    )
    script = f"{updates._build_library()}\nuses_apt() {{ false; }}\nwork={tmp_path}\nlist_planned_packages"
    assert subprocess.run(["sh"], input=script, capture_output=True, text=True, check=True).stdout.split() == ["app"]


@pytest.mark.parametrize(
    ("names", "held_kernels", "command"),
    [
        (["tool"], (), "sudo apt install tool"),
        (["tool", "clash"], (), "sudo apt install NAME"),
        (["tool"], ("6.8",), ""),
    ],
)
def test_a_kept_back_package_has_a_fix_unless_that_could_cost_the_gpu(names, held_kernels, command):
    left = tuple(PackageUpdate(name, "1", "2", state="kept-back") for name in names)
    before = NodeUpdates("a", Status.OK, pending=replace(read_ubuntu({}), packages=left))
    plan = updates.UpgradePlan(before=before, install=(), drivers=(), left=left, held_kernels=held_kernels)
    lines = [line.text for line in list_plan_lines(UpgradeResult("a", "ok", plan=plan))]
    assert [line.split("`")[1] for line in lines if line.startswith("cause: ")] == ([command] if command else [])


async def test_a_package_that_needs_a_spared_one_is_not_blamed_on_the_gpu_driver():
    packages = tuple(PackageUpdate(name, "1", "2") for name in ("hub", "nvidia-driver-550", "plugin"))
    before = NodeUpdates("a", Status.OK, pending=replace(read_ubuntu({}), packages=packages))
    reply = b"@interruptions\nwork hub the servers of JupyterHub\n@waiting\nplugin\n@end\n"
    node = Mock(run=AsyncMock(return_value=Mock(stdout=reply)))
    plan = await updates.Updater(node).plan(before, security=False, drivers=False)
    assert [package.state for package in plan.left] == ["held", "pending", "kept-back"]
    assert [line.text for line in list_plan_lines(UpgradeResult("a", "ok", plan=plan))][:3] == [
        "not upgraded (GPU drivers and what needs them change only with --reboot): nvidia-driver-550",
        "not upgraded: hub, which would stop the servers of JupyterHub",
        "not upgraded (needs the new hub): plugin",
    ]
