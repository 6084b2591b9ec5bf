"""The scripts for pools, with the files of OpenZFS that the lab lacks, and with a `zpool` that hangs."""

import os
import subprocess
import sys

import pytest

from gridtui.monitor.probes import commands, pools
from gridtui.monitor.probes.shell import read_compact

from ...programs import need
from .test_loop import SHELLS

FILES = {
    "proc/spl/kstat/zfs/rpool/state": "ONLINE",
    "proc/spl/kstat/zfs/usb disk/state": "SUSPENDED",
    "proc/spl/kstat/zfs/arcstats": "",
    "sys/block/dm-0/dm/name": "pve-root",
    "sys/block/dm-1/dm/name": "pve-data_tdata",
    "sys/block/dm-1/holders/dm-2": "",
    "sys/block/dm-2/dm/name": "pve-data-tpool",
    "sys/block/dm-3/dm/name": "pve-repaired_tdata",
    "sys/fs/btrfs/features/raid56": "0",
    "sys/fs/btrfs/a-b/label": "my *photos",
}
MOUNT_TABLE = """\
28 1 0:25 / / rw,relatime shared:1 - zfs rpool/ROOT/pve-1 rw,xattr,noacl
29 28 0:25 /srv /mnt rw,relatime shared:1 - zfs rpool/ROOT/pve-1 rw,xattr,noacl
45 28 0:38 / /usb rw,noatime shared:87 - zfs usb\\040disk rw,xattr,noacl"""


def move_into(root, script):
    """Write `FILES` below `root`, and return a script that reads them there."""
    for path, content in FILES.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(f"{content}\n")
    for folder in ("/proc/spl/", "/sys/", "/var/lib/btrfs", "/dev/zfs", "/dev/mapper/"):
        script = script.replace(folder, f"{root}{folder}")
    return script


@pytest.mark.parametrize("is_container", [False, True])
@pytest.mark.parametrize("shell", SHELLS)
def test_pools_are_listed_without_any_program(tmp_path, shell, is_container):
    need(shell[0])
    probe = move_into(tmp_path, read_compact("pools.sh"))
    # mksh and yash have no printf of their own, and yash needs the PATH even for its built-in commands.
    has_own_commands = shell[0] not in ("mksh", "yash")
    prepare = "PATH=/none; " if has_own_commands else ""
    variables = {
        "newline": "\n",
        "mount_table": MOUNT_TABLE,
        "local_mounts": "0:25 zfs rw /\n0:38 zfs rw /usb\n",
        "cgroup_files": "memory.current" if is_container else "",
    }
    script = f"set -f; IFS=' '; begin_section() {{ :; }}; {probe}{prepare}probe_pools"
    done = subprocess.run([*shell, "-c", script], env=os.environ | variables, capture_output=True, check=True)

    listed = pools.parse(done.stdout)
    names = [] if is_container else ["rpool", "usb disk", "pve/data", "my *photos"]
    assert ([pool.name for pool in listed.pools], done.stderr) == (names, b"")
    assert listed.mounted == {"0:25": "rpool", "0:38": "usb disk"}


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_a_suspended_pool_is_not_asked(tmp_path):
    functions, _, _ = commands.build_input("pools", sudo=False).decode().rpartition("run_query ")
    script = move_into(tmp_path, functions) + 'print_reply() { echo "$1"; }; exec 2>/dev/null; report_zfs'
    done = subprocess.run(["sh"], input=script, capture_output=True, text=True, timeout=60)
    assert done.stdout.splitlines() == ["status rpool", "space rpool", "@run suspended usb disk"]


# Its copy in a new session survives `timeout`, and keeps the output open until somebody opens the pipe `release`.
ZPOOL = """#!/bin/sh
if [ "$IS_COPY" ]; then
    read -r _ <"${0%/*}/release"
else
    echo "$*" >>"${0%/*}/calls"
    IS_COPY=1 setsid -w "$0" "$@"
fi
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_a_stuck_zpool_is_not_started_again(tmp_path):
    """A process that hangs in the kernel cannot be killed. It must not hold the query open either."""
    (tmp_path / "zpool").write_text(ZPOOL)
    (tmp_path / "zpool").chmod(0o755)
    os.mkfifo(tmp_path / "release")
    pool = f"tank{os.getpid()}"
    functions, _, _ = commands.build_input("pools", sudo=False).decode().rpartition("run_query ")
    script = f"{functions}list_zfs_names() {{ echo {pool}; }}; exec 2>/dev/null; report_zfs"
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}

    try:
        for _ in range(2):
            done = subprocess.run(["sh"], input=script, env=environment, capture_output=True, text=True, timeout=60)
            assert done.stdout.startswith(f"@run status {pool}\n")
            assert "@status 0" not in done.stdout
    finally:
        os.close(os.open(tmp_path / "release", os.O_RDWR))
    assert (tmp_path / "calls").read_text() == f"status {pool}\n"
