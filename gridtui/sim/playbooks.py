"""What some of gridtui's playbooks do to a simulated node, which cannot run Ansible.

Each of `PLAYBOOKS` writes one file, which the posture scan then finds. Its undo restores the original file. The demo
sends a request as JSON with the keys `playbook`, `check`, `undo` and `force`, and gets a list of `SimTask`.
"""

from __future__ import annotations

import difflib
import json
from collections.abc import Callable
from typing import NamedTuple

from . import chores
from .file_tree import SSHD_CONFIG, create_tree, delete_file, get_tree, store_file
from .machine import Machine

COMMAND = "gridtui-demo playbook"


class SimTask(NamedTuple):
    """The result of one task."""

    name: str
    has_changed: bool = False
    diff: str = ""


class SimPlaybook(NamedTuple):
    """A playbook whose task `task` writes `content` to `path`."""

    task: str
    path: str
    content: str
    last_task: Callable[[Machine, bool], SimTask] | None = None
    """A further task. It changes the machine unless its second argument says that this is a dry run."""


def _install_security_updates(machine: Machine, is_dry_run: bool) -> SimTask:
    names = [name for name in chores.list_installable(machine) if chores.UPDATES[name].is_security]
    if not is_dry_run:
        chores.get_packages(machine).age = 0.0
    if names and not is_dry_run:
        chores.upgrade(machine, names)
    diff = "\n".join(f"+{name} {chores.UPDATES[name].candidate}" for name in names)
    return SimTask("Install the security updates", bool(names), diff)


def _synchronise_clock(machine: Machine, is_dry_run: bool) -> SimTask:
    is_wrong = machine.clock != 0
    if not is_dry_run:
        machine.clock = 0.0
    return SimTask("Synchronise the clock", is_wrong)


PLAYBOOKS = {
    "base": SimPlaybook(
        "Set the kernel's protections",
        "/etc/sysctl.d/60-gridtui.conf",
        "fs.protected_fifos = 1\n",
        _synchronise_clock,
    ),
    "firewall": SimPlaybook(
        "Write the firewall's rules",
        "/etc/gridtui/firewall.nft",
        "table inet gridtui {\n"
        "  chain input {\n"
        "    type filter hook input priority filter; policy drop;\n"
        "    ct state established,related accept\n"
        "    tcp dport 22 accept\n"
        "  }\n"
        "}\n",
    ),
    "ssh": SimPlaybook(
        "Write sshd's settings",
        SSHD_CONFIG,
        "Port 22\nPermitRootLogin no\nPasswordAuthentication no\nUsePAM yes\nAllowGroups sim ada grace\n",
    ),
    "updates": SimPlaybook(
        "Turn on automatic security updates",
        "/etc/apt/apt.conf.d/52gridtui",
        'APT::Periodic::Update-Package-Lists "1";\nAPT::Periodic::Unattended-Upgrade "1";\n',
        _install_security_updates,
    ),
}


def is_applied(machine: Machine, name: str) -> bool:
    """Whether the file of a playbook exists."""
    return PLAYBOOKS[name].path in get_tree(machine)


def answer_request(machine: Machine, request: bytes) -> bytes:
    """Run the playbook that a request names, and return its tasks as JSON. Raises ValueError."""
    match json.loads(request):
        case {"playbook": "reboot", "check": bool(is_dry_run), "force": bool(is_forced)}:
            is_due = is_forced or chores.needs_reboot(machine)
            if is_due and not is_dry_run:
                chores.run_script("reboot", ["now"], machine)
            return json.dumps([SimTask("Reboot", has_changed=is_due)]).encode()
        case {"playbook": str(name), "check": bool(is_dry_run), "undo": bool(is_undo)} if name in PLAYBOOKS:
            return json.dumps(_run_playbook(machine, PLAYBOOKS[name], is_dry_run, is_undo)).encode()
    raise ValueError("invalid request for a playbook")


def _run_playbook(machine: Machine, playbook: SimPlaybook, is_dry_run: bool, is_undo: bool) -> list[SimTask]:
    path = playbook.path
    old = get_tree(machine).get(path)
    new = create_tree(machine).get(path) if is_undo else playbook.content.encode()
    if not is_dry_run and new != old:
        if new is None:
            delete_file(machine, path)
        else:
            store_file(machine, path, new)

    diff = difflib.unified_diff(_split_lines(old), _split_lines(new), path, path, lineterm="")
    name = f"Restore {path}" if is_undo else playbook.task
    tasks = [SimTask("Gathering Facts"), SimTask(name, new != old, "\n".join(diff))]
    if playbook.last_task and not is_undo:
        tasks.append(playbook.last_task(machine, is_dry_run))
    return tasks


def _split_lines(content: bytes | None) -> list[str]:
    return content.decode(errors="replace").splitlines() if content else []
