"""The reply of a simulated node to the posture scan. monitor/posture/protocol.py describes the format.

The reply follows the node's files, units and packages. So a playbook, an edit or an upgrade changes the findings.
"""

from __future__ import annotations

import re

from . import chores, probe_loop
from .file_tree import SSHD_CONFIG, get_tree
from .machine import Machine
from .playbooks import is_applied
from .population import USER
from .services import list_running

_NONCE = re.compile(rb"^NONCE=([0-9a-f]{1,32}) ", re.MULTILINE)
_SOCKETS = {
    "sshd": "0.0.0.0:22",
    "nginx": "0.0.0.0:443",
    "redis-server": "127.0.0.1:6379",
    "postgres": "127.0.0.1:5432",
    "pgbouncer": "0.0.0.0:6432",
    "smbd": "0.0.0.0:445",
    "unbound": "0.0.0.0:53",
    "mosquitto": "0.0.0.0:1883",
}
"""Where each program listens."""
_SSHD_DEFAULTS = """\
passwordauthentication yes
permitrootlogin prohibit-password
kbdinteractiveauthentication no
usepam no
authenticationmethods any
permitemptypasswords no
x11forwarding no
ciphers chacha20-poly1305@openssh.com,aes256-gcm@openssh.com
macs hmac-sha2-256-etm@openssh.com
kexalgorithms curve25519-sha256"""
_SYSCTLS = """\
/proc/sys/kernel/randomize_va_space:2
/proc/sys/kernel/dmesg_restrict:1
/proc/sys/net/ipv4/tcp_syncookies:1
/proc/sys/fs/protected_fifos:{protects_fifos:d}"""
_FIREWALL = "inet gridtui|input|type filter hook input priority filter; policy drop;|tcp dport 22 accept"
_AUTOMATIC_UPDATES = 'program\nAPT::Periodic::Unattended-Upgrade "1";\ntimer enabled'


def answer_scan(machine: Machine, script: bytes) -> bytes:
    """Return the output of the scan's script, as if it had run as root. Raises ValueError for another script."""
    nonce = _NONCE.search(script)
    if nonce is None:
        raise ValueError("simulated nodes cannot run scripts or transfer files")
    sshd_config = get_tree(machine).get(SSHD_CONFIG, b"").decode(errors="replace")
    sections = {
        "who": f"0\n{USER}\n{machine.now:.0f}",
        "os": f"ID={machine.profile.hardware.os}",
        "ports.ss": _list_sockets(machine),
        "sshd.effective": f"{sshd_config}\n{_SSHD_DEFAULTS}",  # the first value of a keyword counts
        "firewall.nft": _FIREWALL if is_applied(machine, "firewall") else "",
        "updates.apt": _list_updates(machine),
        "automatic.apt": _AUTOMATIC_UPDATES if is_applied(machine, "updates") else "",
        "clock": "" if machine.clock else "NTPSynchronized=yes\nchronyd",
        "accounts": "uid0 root\nshadow",
        "accounts.directories": "",
        "sudo": "",
        "writable": "",
        "mac": "apparmor Y",
        "sysctls": _SYSCTLS.format(protects_fifos=is_applied(machine, "base")),
        "sysctls.redirects": "",
        "ids": probe_loop.ids(machine),
        "reboot": "file\ncomplete" if chores.needs_reboot(machine) else "complete",
        "lynis.none": "",
        "services": "1\nsystemd-journald.service 4.3 OK",  # a checksum, and each unit's exposure
        "end": "",
    }
    return "".join(f"\n@{nonce[1].decode()} {name}\n{text}\n" for name, text in sections.items()).encode()


def _list_sockets(machine: Machine) -> str:
    """Imitate `ss` for the programs that run."""
    listeners = [process for process in list_running(machine) if process.command in _SOCKETS]
    return "\n".join(
        f'tcp LISTEN 0 128 {_SOCKETS[process.command]} 0.0.0.0:* users:(("{process.command}",pid={process.pid},fd=3))'
        for process in listeners
    )


def _list_updates(machine: Machine) -> str:
    """Return when the package lists were fetched, the name of one, and what `apt-get -s` would install."""
    fetched = machine.now - chores.get_packages(machine).age
    lines = [f"listed {fetched:.0f}", "list mirror_dists_stable-security_main_Packages"]
    for name in chores.list_installable(machine):
        update = chores.UPDATES[name]
        suite = "stable-security" if update.is_security else "stable"
        lines.append(f"Inst {name} [{update.installed}] ({update.candidate} {suite})")
    return "\n".join([*lines, "complete"])
