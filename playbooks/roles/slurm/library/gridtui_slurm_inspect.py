#!/usr/bin/python
"""Report what the plan of a Slurm cluster needs to know about a node. Changes nothing.

A "member" is a node of the cluster. In the functions below, `module` is Ansible's object for this run.
"""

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
"""Slurm's version in each Debian release, for new nodes without package lists."""
SETUPS = (
    "/etc/slurm/slurm.conf",
    "/etc/slurm/slurmdbd.conf",
    "/etc/slurm-llnl/slurm.conf",
    "/usr/local/etc/slurm.conf",
    "/run/slurm/conf",
    KEY,
)
"""Paths that show that someone has set up Slurm, or munge, the service through which its nodes trust each other."""
AMD_VENDOR_ID = b"0x1002"
REGULAR_UIDS = range(1000, 60000)
"""The uids of people. The others belong to the system."""


def read(path):
    """Return the bytes of a file, or b"" if it cannot be read."""
    with suppress(OSError):
        return Path(path).read_bytes()
    return b""


def query(module, *command):
    """Return a command's output, or None if it fails or takes more than 30 seconds."""
    status, output, _ = module.run_command(["timeout", "30", *command], environ_update={"LC_ALL": "C"})
    return None if status else output


def find_version(module):
    """Return the version of Slurm that is installed, or else available, such as `22.05`. It is "" if there is none."""
    text = query(module, "dpkg-query", "-W", "-f", "${db:Status-Status}: ${Version}", "slurm-wlm-basic-plugins") or ""
    if not text.startswith("installed"):
        text = query(module, "apt-cache", "policy", "slurmd") or ""
    # dpkg-query prints a text such as `installed: 22.05.8-4`, and apt-cache a line such as `Candidate: 22.05.8-4`.
    match = re.search(r"(?:installed|Candidate): (\d+\.\d+)", text)
    if match:
        return match[1]
    debian_release = read("/etc/debian_version").partition(b".")[0]
    return RELEASES.get(debian_release, "")


def find_address(module):
    """Return the node's address for the other members, or "" if it has none.

    It prefers the address that Ansible connects to, and then one on an interface with a default route.
    """
    output = query(module, "ip", "-o", "address", "show", "scope", "global") or ""
    links = re.findall(r"^\d+: (\S+) +inet6? ([^/ ]+)", output, re.M)  # from `2: eth0    inet 192.0.2.1/24 ...`
    default_routes = query(module, "ip", "route", "show", "default") or ""
    routed_interfaces = re.findall(r" dev (\S+)", default_routes)
    inventory_addresses = set()
    with suppress(OSError, UnicodeError):
        answers = socket.getaddrinfo(module.params["host"], None)
        inventory_addresses = {socket_address[0] for *_, socket_address in answers}

    def rate(link):
        interface, address = link
        return address in inventory_addresses, interface in routed_interfaces

    _, best_address = max(links, key=rate, default=("", ""))
    return best_address


def find_gpus(module):
    """Return the device files of the node's NVIDIA GPUs, or else of its AMD GPUs, in the order of their numbers."""
    query(module, "nvidia-smi", "-L")  # the driver creates its device files on first use
    devices = glob.glob("/dev/nvidia[0-9]*")
    if not devices and os.path.exists("/dev/kfd"):  # AMD's driver for computing
        cards = Path("/dev/dri").glob("renderD*")
        devices = [str(card) for card in cards if AMD_VENDOR_ID in read(f"/sys/class/drm/{card.name}/device/vendor")]
    # Shorter paths come first, so that nvidia2 precedes nvidia10.
    return sorted(devices, key=lambda path: (len(path), path))


def find_cgroups():
    """Return the version of cgroups that Slurm can use to confine jobs: "v2", "v1", or "" for none."""
    root = "/sys/fs/cgroup"
    v2_controllers = set(read(f"{root}/cgroup.controllers").split())  # only version 2 has this file
    if {b"cpuset", b"memory"} <= v2_controllers:
        if not os.access(root, os.W_OK):
            return ""
        # With version 2, Slurm asks systemd to create its cgroup. That request needs D-Bus.
        return "v2" if os.path.exists("/run/dbus/system_bus_socket") else ""

    # Version 1 has a directory for each controller.
    needed = ("freezer", "cpuset", "memory", "devices")
    return "v1" if all(os.access(f"{root}/{name}/tasks", os.W_OK) for name in needed) else ""


def find_users(wanted):
    """Return the uids of the regular users, and of the wanted users that exist, by name.

    A wanted user is a name, a uid, or a mapping with both. They are looked up one by one, because directory services
    often do not list their users.
    """
    accounts = [account for account in pwd.getpwall() if account.pw_uid in REGULAR_UIDS]
    for user in wanted:
        names_and_uids = [user.get("name"), user.get("uid")] if isinstance(user, dict) else [user]
        for key in names_and_uids:
            look_up = pwd.getpwuid if isinstance(key, int) else pwd.getpwnam
            with suppress(KeyError, TypeError, ValueError):
                accounts.append(look_up(key))
    return {account.pw_name: account.pw_uid for account in accounts}


def find_busy_nodes(module):
    """Return the names of the nodes that run jobs, and also the name "" if jobs are pending.

    The result is None unless this node is a working controller, which runs the scheduler slurmctld.
    """
    if not query(module, "systemctl", "is-active", "slurmctld"):
        return None
    # One line per job, with its nodes in a form such as `web[1-3]`. The line of a pending job is empty.
    output = query(module, "squeue", "-a", "-h", "-o", "%N")
    if output is None:
        return None
    node_lists = set(output.splitlines())

    busy = set()
    if "" in node_lists:
        busy.add("")
        node_lists.remove("")
    if node_lists:
        names = query(module, "scontrol", "show", "hostnames", ",".join(node_lists))
        if names is None:
            return None
        busy.update(names.split())
    return sorted(busy)


def compute_key_fingerprint():
    """Return a digest that identifies the munge key and does not reveal it, or "" if there is no key."""
    key = read(KEY)
    return hashlib.sha256(b"fingerprint" + key).hexdigest()[:16] if key else ""


def read_memory_mb():
    """Return the node's memory in MiB. The first line of /proc/meminfo is like `MemTotal: 8192000 kB`."""
    return int(read("/proc/meminfo").split()[1]) // 1024


def main():
    """Return the node's report to Ansible. gridtui_slurm_plan.py makes the plan from the reports of all nodes."""
    options = {
        "host": {"type": "str", "required": True},
        "grid_user": {"type": "str", "required": True},
        "request": {"type": "dict", "required": True},
    }
    module = AnsibleModule(argument_spec=options, supports_check_mode=True)
    common = module.params["request"]["common"]  # the settings for the whole cluster
    # The users that run the playbook and gridtui's jobs.
    logins = [os.environ.get("SUDO_USER", "root"), module.params["grid_user"]]
    # The setting slurm_users is a list, or a text such as `a,b`.
    listed_users = common["users"].split(",") if isinstance(common["users"], str) else common["users"]
    managed = os.path.isdir("/var/lib/gridtui/record/slurm")  # whether the role has set up this node

    report = {
        "request": module.params["request"],
        "managed": managed,
        # Signs of a setup that someone else has made.
        "foreign": [] if managed else [path for path in SETUPS if os.path.exists(path)],
        "supported": os.path.isdir("/run/systemd/system") and bool(module.get_bin_path("apt-get")),
        "cluster": read("/etc/slurm/gridtui.json").decode(),  # the node's copy of the cluster's definition
        "fingerprint": compute_key_fingerprint() if managed else "",
        "version": find_version(module),
        "hostname": socket.gethostname().partition(".")[0],
        "address": find_address(module),
        "cpus": len(os.sched_getaffinity(0)),
        "memory": read_memory_mb(),
        "disk": shutil.disk_usage("/tmp").total // 1024**2,  # noqa: S108 - the default of Slurm's TmpFS
        "gpus": find_gpus(module),
        "cgroups": find_cgroups(),
        "users": find_users([*listed_users, *logins, "slurm"]),
        "logins": logins,
        "state_directory": os.path.isdir(common["state_directory"]),  # the controllers share this directory
        "busy": find_busy_nodes(module) if managed else None,
    }
    module.exit_json(changed=False, report=json.dumps(report))


if __name__ == "__main__":
    main()
