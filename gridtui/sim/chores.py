"""The packages, disk contents and accounts of simulated nodes: replies to the scripts of `gridtui.ops`.

The scripts are not run. Each function imitates the output of one of them, in which a line such as `@packages` begins a
section. An upgrade really changes the list of pending updates.
"""

from __future__ import annotations

import base64
import hashlib
import re
import shlex
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple
from weakref import WeakKeyDictionary

from . import large_files, proc
from .custom import decode_script
from .large_files import ACCOUNTS
from .machine import Machine
from .population import SimFault

_CALL = re.compile(
    r'set -- gridtui-(?P<script>updates|du|users|reboot|containers|services)\b(?P<arguments>.*) "\$@"\n'
    r'exec /bin/sh -s -- "\$@"',
    re.DOTALL,
)
"""Matches the call of a script that follows on standard input. It begins like `set -- gridtui-du /var "$@"`."""


class SimUpdate(NamedTuple):
    """An available update of one package."""

    installed: str
    candidate: str
    is_security: bool


UPDATES = {
    "openssl": SimUpdate("3.0.15-1", "3.0.17-1", True),
    "libssl3": SimUpdate("3.0.15-1", "3.0.17-1", True),
    "linux-image-generic": SimUpdate("6.8.0-51", "6.8.0-57", True),
    "curl": SimUpdate("8.5.0-2", "8.5.0-3", True),
    "tzdata": SimUpdate("2026a-1", "2026b-1", False),
    "git": SimUpdate("2.43.0-1", "2.43.0-2", False),
    "rsync": SimUpdate("3.2.7-1", "3.2.7-2", False),
    "docker-ce": SimUpdate("27.3.1-1", "28.0.4-1", False),
    "nvidia-driver-550": SimUpdate("550.120-0", "550.144-0", False),
}
_HELD = "docker-ce"
"""The package that is on hold, so that no plan upgrades it."""
_GPU_PACKAGES = (_HELD, "nvidia-driver-550")
_COMMON_PACKAGES = [name for name in UPDATES if name not in _GPU_PACKAGES]


class _SimFile(NamedTuple):
    """A file that takes up disk space."""

    blocks: int
    uid: int


@dataclass(slots=True)
class SimPackages:
    """The state of one machine's package manager."""

    pending: list[str]
    """The packages that have an update."""
    age: float
    """Seconds since the package lists were refreshed."""
    changed: float = 0.0
    """When packages were last installed."""
    outcome: str = ""
    """The sections that describe the last upgrade."""
    needs_reboot: bool = False


_packages: WeakKeyDictionary[Machine, SimPackages] = WeakKeyDictionary()


def get_packages(machine: Machine) -> SimPackages:
    """Return a machine's packages. At first, they depend only on its name and hardware."""
    if machine not in _packages:
        seed = zlib.crc32(machine.profile.name.encode())  # makes nodes differ, in the same way in every run
        already_updated = seed % 5 * 2  # from 0 to 8 packages
        pending = _COMMON_PACKAGES[already_updated:]
        if machine.profile.hardware.gpus:
            pending += _GPU_PACKAGES
        has_stale_lists = seed % 11 == 0
        age = 40 * 86400 if has_stale_lists else seed % 40_000  # 40 days, or up to 11 hours
        _packages[machine] = SimPackages(pending, age)
    return _packages[machine]


def needs_reboot(machine: Machine) -> bool:
    """Whether an upgrade or the fault REBOOT requires a reboot. The fault is gone for an hour after each boot."""
    if get_packages(machine).needs_reboot:
        return True
    return SimFault.REBOOT in machine.profile.faults and machine.uptime > 3600


def describe_packages(machine: Machine) -> str:
    """Imitate the probe `packages`: the package manager and the time, and when packages and their lists changed."""
    packages = get_packages(machine)
    listed = (machine.now - packages.age) // 600 * 600  # rounded, so that it is the same in consecutive samples
    # The last two lines are the times of the lists' directory and of one list in it.
    return f"apt {machine.now:.0f}\n{packages.changed:.0f}\n{listed:.0f}\n{listed:.0f}\n"


def list_updates(machine: Machine) -> str:
    """Imitate the listing of pending updates, whose sections have the output of `apt-cache policy` and `apt-get -s`."""
    pending = get_packages(machine).pending
    # 500 is apt's default priority of a source, and `mirror` stands for its URL.
    sources = "".join(f" 500 mirror {suite}\n     release a={suite}\n" for suite in ("stable", "stable-security"))
    versions = ""
    for name, update in UPDATES.items():
        if name in pending:
            suite = "stable-security" if update.is_security else "stable"
            versions += (
                f"{name}:\n  Installed: {update.installed}\n  Candidate: {update.candidate}\n"
                f"     {update.candidate} 500\n        500 mirror {suite}\n"
            )
    return (
        f"@packages\n{describe_packages(machine)}@sources\n{sources}@versions\n{versions}"
        f"@held\n{_HELD}\n@possible\n{_format_plan(pending)}@end\n"
    )


def list_installable(machine: Machine) -> list[str]:
    """Return the packages that have an update, and are not on hold."""
    return [name for name in get_packages(machine).pending if name != _HELD]


def _format_plan(names: list[str]) -> str:
    """Imitate the lines of `apt-get -s` for an upgrade of these packages."""
    plan = ""
    for name in names:
        if name != _HELD:
            update = UPDATES[name]
            plan += f"Inst {name} [{update.installed}] ({update.candidate} stable)\n"
    return plan


def _update(
    machine: Machine, verb: str, keep: str = "", wanted: str = "", drivers: str = "", continues: str = ""
) -> str:
    """Imitate the script for updates, which has the same arguments after `machine`.

    The verb `list` reports the state, `refresh` renews the package lists, `plan` shows what an upgrade would do, and
    `start` does it. `wanted` lists the packages to upgrade. `continues` is not empty if this continues the last
    upgrade. The simulation ignores `keep`, `drivers` and other verbs.
    """
    packages = get_packages(machine)
    names = [name for name in wanted.split() if name in packages.pending]
    if verb == "list":
        reboot_reason = "/run/reboot-required exists" if needs_reboot(machine) else ""
        return f"{packages.outcome}@reboot\n{reboot_reason}\n{list_updates(machine)}"
    if verb == "plan":
        return f"@plan\n{_format_plan(names)}@end\n"
    if verb == "refresh":
        packages.age = 0.0
    elif verb == "start":
        upgrade(machine, names, continues=bool(continues))
    return ""


def upgrade(machine: Machine, names: list[str], continues: bool = False) -> None:
    """Install the updates of these packages at once, and record the outcome.

    With `continues`, the changes are added to the outcome of the last upgrade. A kernel or GPU driver needs a reboot.
    """
    packages = get_packages(machine)
    if not (continues and packages.outcome):
        packages.outcome = f"@started\n{machine.now:.0f}\n@status\n0\n@changes\n"
    for name in names:
        update = UPDATES[name]
        packages.outcome += f"{name} {update.installed} {update.candidate}\n"
        if name.startswith(("linux-", "nvidia-")):
            packages.needs_reboot = True
    packages.pending = [name for name in packages.pending if name not in names]
    packages.changed = machine.now


def _measure(machine: Machine, path: str) -> str:
    """Imitate the script that reports what takes up the disk space below `path`. Sizes are in blocks of 512 bytes."""
    if not path.startswith("/"):
        path = "/"
    path = path.rstrip("/") or "/"
    volume = large_files.find_volume(machine, path)
    blocks = volume.size // 512
    used = int(blocks * proc.usage(machine, volume))
    free = blocks - used

    mount = volume.mount.rstrip("/")  # empty for the root file system
    originally_used = used * 100 // large_files.sum_remaining_percent(machine, volume)
    open_file_blocks = originally_used * large_files.OPEN_FILE_PERCENT // 100
    files = {
        file_path: _SimFile(originally_used * file.percent // 100, ACCOUNTS[file.owner])
        for file_path, file in large_files.list_large_files(machine, volume).items()
    }

    lines = [
        f"root {path}",
        f"mount {volume.mount}",
        # The block size; all, free and available blocks; all and free inodes; the login's uid; the type.
        f"system 512 {blocks} {free} {free} 0 0 0 {volume.kind}",
        # A deleted file that is still open: its blocks, and the pid, user and program that hold it, and its path.
        f"deleted {open_file_blocks} 812 root rsyslogd/{mount}/var/log/syslog.1",
    ]
    lines += [f"user {uid} {name}" for name, uid in ACCOUNTS.items()]
    lines += _describe_directory(files, path.rstrip("/"), shown_as=".")
    return "\n".join([*lines, "complete", "end 0\n"])  # 0 directories were unreadable


def _describe_directory(files: dict[str, _SimFile], directory: str, shown_as: str) -> list[str]:
    """Return the lines about a directory, after those about its subdirectories.

    `files` are all files by absolute path. `shown_as` is the directory's path relative to the start of the scan. The
    only name that is not a directory is `data`. The lines are:

        directory BLOCKS FILES -,UID:BLOCKS,UID:BLOCKS PATH    the totals, and the blocks of each owner
        cache BLOCKS PATH                                      a directory that may be a known cache
        entry BLOCKS FILES KIND UID NAME                       one file (f) or directory (d) in it
    """
    prefix = f"{directory}/"
    inside: list[_SimFile] = []
    files_by_entry: dict[str, list[_SimFile]] = {}
    for path, file in files.items():
        if path.startswith(prefix):
            entry, _, _ = path.removeprefix(prefix).partition("/")
            inside.append(file)
            files_by_entry.setdefault(entry, []).append(file)

    lines = []
    for subdirectory in files_by_entry.keys() - {large_files.NAME}:
        lines += _describe_directory(files, prefix + subdirectory, f"{shown_as}/{subdirectory}")

    total = sum(file.blocks for file in inside)
    owners = ""
    for uid in {file.uid for file in inside}:
        owned = sum(file.blocks for file in inside if file.uid == uid)
        owners += f",{uid}:{owned}"
    file_count = len(inside) + 1  # the directory itself counts too
    lines.append(f"directory {total} {file_count} -{owners} {shown_as}")
    if shown_as != ".":
        lines.append(f"cache {total} {shown_as}")

    for entry, entry_files in files_by_entry.items():
        blocks = sum(file.blocks for file in entry_files)
        kind = "f" if entry == large_files.NAME else "d"
        largest = max(entry_files)  # by `blocks`, the first field
        lines.append(f"entry {blocks} {len(entry_files)} {kind} {largest.uid} {entry}")
    return lines


def _list_accounts(machine: Machine) -> str:
    """Imitate the script that lists the accounts, with their logins, SSH keys and sudo rules.

    ops/accounts/reply.py describes the lines.
    """
    # The 1 says that the script has run as root.
    lines = [f"node:1:{machine.now:.0f}", "login:grace:2026-11-03T09:12:00", "sshd:root:permitrootlogin:no"]
    lines += [f"login:{session.user}:now" for session in machine.sessions()]
    for name, uid in ACCOUNTS.items():
        expiry_day = "1" if name == "linus" else ""  # in days since 1970, so this account has expired
        lines += [
            f"account:{name}:{uid}:{uid}:files:listed:/home/{name}:/bin/bash",
            f"group:{uid}:{name}:",
            f"shadow:{name}:none:{expiry_day}:0",  # `none`: it has no password
            f"representatives:{name}:root:{name}",
            f"sudo_answer:{name}",
        ]
        if name in ("sim", "ada", "grace"):
            digest = hashlib.sha256(name.encode()).digest()
            fingerprint = base64.b64encode(digest).decode().rstrip("=")
            lines.append(f"key:{name}:256 SHA256:{fingerprint} {name}@laptop (ED25519)")
        if name in ("sim", "ada"):
            lines.append(f"sudo:{name}:(ALL : ALL) ALL")
    return "\n".join([*lines, "end\n"])


def reply_to_script(command: str, machine: Machine) -> str | None:
    """Return the output of a command that runs one of the known scripts, or None for other commands."""
    if command == "exec /bin/sh -s gridtui-updates count":  # the monitor's query for pending updates
        return list_updates(machine)
    script = decode_script(command)
    call = _CALL.fullmatch(script)
    if call is None:
        return None
    try:
        arguments = shlex.split(call["arguments"])
    except ValueError:
        return None
    return run_script(call["script"], arguments, machine)


def run_script(name: str, arguments: Sequence[str], machine: Machine) -> str:
    """Imitate one of the scripts in `_CALL`, and return its output. This may change the machine."""
    if name in ("containers", "services"):
        return ""  # a simulated reboot loses none
    if name == "updates":
        return _update(machine, *arguments)
    if name == "du":
        return _measure(machine, arguments[0])
    if name == "reboot":
        return _reboot(machine, arguments)
    return _list_accounts(machine)


def _reboot(machine: Machine, arguments: Sequence[str]) -> str:
    """Imitate the script that reboots a machine."""
    # Without arguments, the script only reports what a reboot would disturb.
    if not arguments:
        return _list_uses(machine)
    machine.boot(machine.now)
    get_packages(machine).needs_reboot = False
    return ""


def _list_uses(machine: Machine) -> str:
    """Imitate the report of the people and jobs that are using a machine."""
    uses = "".join(f"terminal {session.user} has a terminal: {session.tty}\n" for session in machine.sessions())
    return f"\n== uses\n{uses}{list_work(machine)}end\n== end\n"


def list_work(machine: Machine) -> str:
    """Return the lines of that report for jobs and for programs on GPUs."""
    lines = ["job demo has running jobs\n"] if machine.spool.has_unfinished() else []
    processes = map(machine.gpu_process, range(len(machine.profile.hardware.gpus)))
    lines += [f"gpu {process.user} uses a GPU: {process.command}\n" for process in processes if process]
    return "".join(lines)
