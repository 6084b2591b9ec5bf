"""The packages, disk contents and accounts of simulated nodes: replies to the scripts of `gridtui.ops`. Upgrades really change the list."""

from __future__ import annotations

import base64
import hashlib
import re
import shlex
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from weakref import WeakKeyDictionary

from . import proc
from .machine import Machine
from .population import SimFault

_CALL = re.compile(r"set -- gridtui-(updates|du|users|reboot)\b(.*?) \"\$@\"", re.S)
_UPDATES = {
    "openssl": ("3.0.15-1", "3.0.17-1", True),
    "libssl3": ("3.0.15-1", "3.0.17-1", True),
    "linux-image-generic": ("6.8.0-51", "6.8.0-57", True),
    "curl": ("8.5.0-2", "8.5.0-3", True),
    "tzdata": ("2026a-1", "2026b-1", False),
    "git": ("2.43.0-1", "2.43.0-2", False),
    "rsync": ("3.2.7-1", "3.2.7-2", False),
    "docker-ce": ("27.3.1-1", "28.0.4-1", False),
    "nvidia-driver-550": ("550.120-0", "550.144-0", False),
}
"""Installed and new version, and whether it is a security update."""
_HELD = "docker-ce"
_FILES = {
    "home/ada/.cache/huggingface/hub": (24, 1001),
    "home/ada/runs/checkpoints": (17, 1001),
    "home/grace/miniconda3/pkgs": (7, 1002),
    "home/grace/datasets/scans": (21, 1002),
    "var/lib/docker/overlay2": (14, 0),
    "var/log/journal": (3, 0),
    "usr/lib": (8, 0),
}
"""Directories with their percentage of the used space, and their owner."""
_PEOPLE = {"root": 0, "sim": 1000, "ada": 1001, "grace": 1002, "linus": 1003}


@dataclass(slots=True)
class SimPackages:
    pending: list[str]
    age: float
    changed: float = 0.0
    outcome: str = ""
    needs_reboot: bool = False


_packages: WeakKeyDictionary[Machine, SimPackages] = WeakKeyDictionary()


def get_packages(machine: Machine) -> SimPackages:
    if machine not in _packages:
        seed = zlib.crc32(machine.profile.name.encode())
        has_gpu = bool(machine.profile.hardware.gpus)
        names = [*list(_UPDATES)[seed % 5 * 2 : 7], *[_HELD, "nvidia-driver-550"] * has_gpu]
        _packages[machine] = SimPackages(names, 40 * 86400 if seed % 11 == 0 else seed % 40_000)
    return _packages[machine]


def needs_reboot(machine: Machine) -> bool:
    return get_packages(machine).needs_reboot or (SimFault.REBOOT in machine.profile.faults and machine.uptime > 3600)


def describe_packages(machine: Machine) -> str:
    """The section of the probe `packages`."""
    packages = get_packages(machine)
    listed = (machine.now - packages.age) // 600 * 600
    return f"apt {machine.now:.0f}\n{packages.changed:.0f}\n{listed:.0f}\n{listed:.0f}\n"


def list_updates(machine: Machine) -> str:
    pending = get_packages(machine).pending
    sources = "".join(f" 500 mirror {suite}\n     release a={suite}\n" for suite in ("stable", "stable-security"))
    versions = "".join(
        f"{name}:\n  Installed: {old}\n  Candidate: {new}\n     {new} 500\n        500 mirror stable{'-security' * is_security}\n"
        for name, (old, new, is_security) in _UPDATES.items()
        if name in pending
    )
    return (
        f"@packages\n{describe_packages(machine)}@sources\n{sources}@versions\n{versions}"
        f"@held\n{_HELD}\n@possible\n{_format_plan(pending)}@end\n"
    )


def _format_plan(names: list[str]) -> str:
    return "".join(
        f"Inst {name} [{_UPDATES[name][0]}] ({_UPDATES[name][1]} stable)\n" for name in names if name != _HELD
    )


def _update(
    machine: Machine, verb: str, keep: str = "", wanted: str = "", drivers: str = "", continues: str = ""
) -> str:
    packages = get_packages(machine)
    names = [name for name in wanted.split() if name in packages.pending]
    if verb == "list":
        return f"{packages.outcome}@reboot\n{'/run/reboot-required exists' * needs_reboot(machine)}\n{list_updates(machine)}"
    if verb == "plan":
        return f"@plan\n{_format_plan(names)}@end\n"
    if verb == "refresh":
        packages.age = 0.0
    elif verb == "start":
        changes = "".join(f"{name} {_UPDATES[name][0]} {_UPDATES[name][1]}\n" for name in names)
        packages.outcome = (continues and packages.outcome) or f"@started\n{machine.now:.0f}\n@status\n0\n@changes\n"
        packages.outcome += changes
        packages.pending = [name for name in packages.pending if name not in names]
        packages.changed = machine.now
        packages.needs_reboot |= any(name.startswith(("linux-", "nvidia-")) for name in names)
    return ""


def _measure(machine: Machine, path: str) -> str:
    volumes = machine.profile.hardware.volumes
    path = path.rstrip("/") or "/" if path.startswith("/") else "/"
    volume = max((volume for volume in volumes if path.startswith(volume.mount)), key=lambda volume: len(volume.mount))
    blocks = volume.size // 512
    used = int(blocks * proc.usage(machine, volume))
    top = volume.mount.rstrip("/")
    files = {
        f"{top}/{name.rpartition('/')[2] if top else name}/data": (used * share // 100, uid)
        for name, (share, uid) in _FILES.items()
    }
    lines = [
        f"root {path}",
        f"mount {volume.mount}",
        f"system 512 {blocks} {blocks - used} {blocks - used} 0 0 0 {volume.kind}",
    ]
    lines += [
        f"deleted {used * 6 // 100} 812 root rsyslogd/{top}/var/log/syslog.1",
        *(f"user {uid} {name}" for name, uid in _PEOPLE.items()),
    ]

    def describe(directory: str, shown: str) -> None:
        inside = {
            name.removeprefix(f"{directory}/"): file for name, file in files.items() if name.startswith(f"{directory}/")
        }
        children: dict[str, list[tuple[int, int]]] = {}
        for name, file in inside.items():
            children.setdefault(name.partition("/")[0], []).append(file)
        for name in children.keys() - {"data"}:
            describe(f"{directory}/{name}", f"{shown}/{name}")
        total = sum(size for size, _ in inside.values())
        owners = "".join(
            f",{uid}:{sum(size for size, own in inside.values() if own == uid)}"
            for uid in {uid for _, uid in inside.values()}
        )
        lines.append(f"directory {total} {len(inside) + 1} -{owners} {shown}")
        if shown != ".":
            lines.append(f"cache {total} {shown}")
        for name, own in children.items():
            lines.append(
                f"entry {sum(size for size, _ in own)} {len(own)} {'f' if name == 'data' else 'd'} {max(own)[1]} {name}"
            )

    describe(path.rstrip("/"), ".")
    return "\n".join([*lines, "complete", "end 0\n"])


def _list_accounts(machine: Machine) -> str:
    lines = [
        f"node 1 {machine.now:.0f}",
        "login grace 2026-11-03T09:12:00",
        *(f"login {session.user} now" for session in machine.sessions()),
    ]
    for name, uid in _PEOPLE.items():
        fingerprint = base64.b64encode(hashlib.sha256(name.encode()).digest()).decode().rstrip("=")
        lines += [
            f"account {name} {uid} /bin/bash",
            f"groups {name}",
            "sshd permitrootlogin no",
            f"shadow none {'1' * (name == 'linus')}",
        ]
        lines += [f"key 256 SHA256:{fingerprint} {name}@laptop (ED25519)"] * (uid in (1000, 1001, 1002))
        lines += ["sudo (ALL : ALL) ALL"] * (uid in (1000, 1001))
    return "\n".join([*lines, "end\n"])


def reply_to_script(command: str, machine: Machine) -> str | None:
    """Return None for other commands."""
    if command == "exec /bin/sh -s gridtui-updates count":
        return list_updates(machine)
    if "gridtui-" not in command or "exec /bin/sh -s --" not in command:
        return None
    # Each layer of sudo and the login shell has quoted it once.
    while not (call := _CALL.search(command)) or "\\0" in call[2] or "'\"'\"'" in call[2]:
        words = [word for word in shlex.split(command) if "exec /bin/sh -s --" in word]
        if not words:
            return None
        command = words[0]
        if command.startswith("shift\\0"):
            command = re.sub(r"\\0([0-3][0-7]{2})", lambda code: chr(int(code[1], 8)), command)
    return run_script(call[1], shlex.split(call[2]), machine)


def run_script(name: str, arguments: Sequence[str], machine: Machine) -> str:
    if name == "reboot" and arguments:
        machine.boot(machine.now)
        get_packages(machine).needs_reboot = False
        return ""
    if name == "reboot":
        jobs = any(not attempt.ended for attempt in machine.spool.attempts.values())
        users = "".join(f"terminal {session.user} has a terminal: {session.tty}\n" for session in machine.sessions())
        return f"\n== uses\n{users}{'job demo has running jobs' * jobs}\nend\n== end\n"
    if name == "updates":
        return _update(machine, *arguments)
    return _measure(machine, arguments[0]) if name == "du" else _list_accounts(machine)
