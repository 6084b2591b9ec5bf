#!/usr/bin/python
"""Report what the plan of a Slurm cluster needs to know about a node. Changes nothing."""

import glob
import hashlib
import json
import os
import pwd
import re
import shutil
import socket
from contextlib import suppress
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule

DOCUMENTATION = """
module: gridtui_slurm_inspect
short_description: Report a node's resources, users and Slurm setup
description: [Returns C(report) as JSON text.]
options:
  host: {description: The name or address that Ansible connects to., type: str, required: true}
  grid_user: {description: The user that runs gridtui's jobs., type: str, required: true}
  request: {description: The node's variables. They are part of the report., type: dict, required: true}
"""

KEY = "/etc/munge/munge.key"
RELEASES = {b"12": "22.05", b"13": "24.11"}
"""By Debian release, for new nodes without package lists."""
SETUPS = (
    "/etc/slurm/slurm.conf",
    "/etc/slurm/slurmdbd.conf",
    "/etc/slurm-llnl/slurm.conf",
    "/usr/local/etc/slurm.conf",
    "/run/slurm/conf",
    KEY,
)


def read(path):
    with suppress(OSError):
        return Path(path).read_bytes()
    return b""


def query(module, *command):
    """Return a command's output, or None if it fails."""
    status, output, _ = module.run_command(["timeout", "30", *command], environ_update={"LC_ALL": "C"})
    return None if status else output


def find_version(module):
    """The installed or available release; empty if there is none."""
    text = query(module, "dpkg-query", "-W", "-f", "${db:Status-Status}: ${Version}", "slurm-wlm-basic-plugins") or ""
    if not text.startswith("installed"):
        text = query(module, "apt-cache", "policy", "slurmd") or ""
    found = re.search(r"(?:installed|Candidate): (\d+\.\d+)", text)
    return found[1] if found else RELEASES.get(read("/etc/debian_version").partition(b".")[0], "")


def find_address(module):
    links = re.findall(
        r"^\d+: (\S+) +inet6? ([^/ ]+)", query(module, "ip", "-o", "address", "show", "scope", "global") or "", re.M
    )
    routed = re.findall(r" dev (\S+)", query(module, "ip", "route", "show", "default") or "")
    named = set()
    with suppress(OSError, UnicodeError):
        named = {answer[4][0] for answer in socket.getaddrinfo(module.params["host"], None)}
    return min(links, key=lambda link: (link[1] not in named, link[0] not in routed), default=("", ""))[1]


def find_gpus(module):
    query(module, "nvidia-smi", "-L")  # the driver creates its device files on first use
    found = glob.glob("/dev/nvidia[0-9]*")
    if not found and os.path.exists("/dev/kfd"):
        cards = Path("/dev/dri").glob("renderD*")
        found = [str(card) for card in cards if b"0x1002" in read(f"/sys/class/drm/{card.name}/device/vendor")]
    return sorted(found, key=lambda path: (len(path), path))


def find_cgroups():
    root = "/sys/fs/cgroup"
    if {b"cpuset", b"memory"} <= set(read(f"{root}/cgroup.controllers").split()):
        # Slurm asks systemd for its scope over D-Bus.
        return "v2" if os.access(root, os.W_OK) and os.path.exists("/run/dbus/system_bus_socket") else ""
    needed = ("freezer", "cpuset", "memory", "devices")
    return "v1" if all(os.access(f"{root}/{name}/tasks", os.W_OK) for name in needed) else ""


def find_users(wanted):
    """Uids of regular users, and of the wanted names and uids: directory services often do not list their users."""
    entries = [entry for entry in pwd.getpwall() if 1000 <= entry.pw_uid < 60000]
    for user in wanted:
        for key in (user.get("name"), user.get("uid")) if isinstance(user, dict) else (user,):
            with suppress(KeyError, TypeError, ValueError):
                entries.append(pwd.getpwuid(key) if isinstance(key, int) else pwd.getpwnam(key))
    return {entry.pw_name: entry.pw_uid for entry in entries}


def find_busy_nodes(module):
    """The nodes with jobs, and an empty name if jobs are pending. None unless this is a working controller."""
    if not query(module, "systemctl", "is-active", "slurmctld"):
        return None
    jobs = query(module, "squeue", "-a", "-h", "-o", "%N")
    if jobs is None:
        return None
    lists = set(jobs.splitlines())
    names = query(module, "scontrol", "show", "hostnames", ",".join(lists - {""})) if any(lists) else ""
    return None if names is None else sorted(set(names.split()) | (lists & {""}))


def main():
    text = {"type": "str", "required": True}
    options = {"host": text, "grid_user": text, "request": {"type": "dict", "required": True}}
    module = AnsibleModule(argument_spec=options, supports_check_mode=True)
    common = module.params["request"]["common"]
    logins = [os.environ.get("SUDO_USER", "root"), module.params["grid_user"]]
    listed = common["users"].split(",") if isinstance(common["users"], str) else common["users"]
    managed = os.path.isdir("/var/lib/gridtui/record/slurm")
    report = {
        "request": module.params["request"],
        "managed": managed,
        "foreign": [] if managed else [path for path in SETUPS if os.path.exists(path)],
        "supported": os.path.isdir("/run/systemd/system") and bool(module.get_bin_path("apt-get")),
        "cluster": read("/etc/slurm/gridtui.json").decode(),
        "fingerprint": hashlib.sha256(b"fingerprint" + read(KEY)).hexdigest()[:16] if managed and read(KEY) else "",
        "version": find_version(module),
        "hostname": socket.gethostname().partition(".")[0],
        "address": find_address(module),
        "cpus": len(os.sched_getaffinity(0)),
        "memory": int(read("/proc/meminfo").split()[1]) // 1024,
        "disk": shutil.disk_usage("/tmp").total >> 20,  # noqa: S108 - the default of Slurm's TmpFS
        "gpus": find_gpus(module),
        "cgroups": find_cgroups(),
        "users": find_users([*listed, *logins, "slurm"]),
        "logins": logins,
        "state_directory": os.path.isdir(common["state_directory"]),
        "busy": find_busy_nodes(module) if managed else None,
    }
    module.exit_json(changed=False, report=json.dumps(report))


if __name__ == "__main__":
    main()
