"""POSIX shell scripts for provisioning: inspect a node, add a key, install Python, and check readiness.

Output from a node is untrusted: the parsers accept only lines of the expected form, and sanitise them.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Collection
from dataclasses import dataclass
from functools import cache
from importlib.util import find_spec
from pathlib import Path

from ..model import clean
from ..ssh import portable

_INSTALL = r"""
LC_ALL=C; export LC_ALL DEBIAN_FRONTEND=noninteractive; PATH="$PATH:/usr/local/sbin:/usr/sbin:/sbin"; export PATH
exec </dev/null >&2
has() { command -v "$1" >/dev/null 2>&1; }
apt() { apt-get -q -y -o DPkg::Lock::Timeout=120 --no-install-recommends install "$@"; }
refresh() { dpkg --configure -a; apt-get -q update; }
if has apt-get; then
    # apt takes an unknown name with a dot for a regular expression.
    add() { apt-cache pkgnames "$1" | grep -qxF "$1" && apt "$1"; }
    if has python3; then refresh; else apt python3 python3-apt || { refresh && apt python3 python3-apt; } || exit; fi
elif has dnf; then add() { dnf -q -y install "$1"; }
elif has yum; then add() { yum -q -y install "$1"; }
elif has zypper; then add() { zypper -n -q install "$1"; }
elif has apk; then add() { apk add --quiet "$1"; }
elif has pacman; then add() { pacman -Sy --noconfirm --quiet "$1"; }
else echo "no apt-get, dnf, yum, zypper, apk or pacman"; exit 31; fi
fits() { "$1" -c "import sys, json; sys.exit(sys.version_info < (3, $least))" 2>/dev/null; }
fits python3 || add python3 || exit
fits python3 && exit
# EL8, SLES 15 and Ubuntu 20.04 have newer versions beside the system's: python3.12, python39.
for minor in $minors; do
    { add "python3.$minor" || add "python3$minor"; } && fits "python3.$minor" && exit
done
exit 0
"""


@dataclass(frozen=True, slots=True)
class PythonRange:
    """Minor versions of Python 3: the oldest that runs Ansible's modules, and the newest that Ansible looks for by name."""

    least: int = 9
    newest: int = 12

    @property
    def _minors(self) -> range:
        return range(self.newest, self.least - 1, -1)

    @property
    def programs(self) -> list[str]:
        """Interpreters in the order of Ansible's discovery."""
        return [*(f"python3.{minor}" for minor in self._minors), "/usr/bin/python3", "python3"]

    @property
    def install_script(self) -> str:
        """Shell text for root. It also succeeds where the distribution has only older versions."""
        return f"least={self.least} minors='{' '.join(map(str, self._minors))}'{_INSTALL}"


@cache
def required_python() -> PythonRange:
    """The range of the installed ansible-core."""
    spec = find_spec("ansible")
    return read_python_range(Path(spec.origin).parent) if spec and spec.origin else PythonRange()


def read_python_range(package: Path) -> PythonRange:
    """Read the range from Ansible's files, because no command prints it. The fallback suits ansible-core 2.17 to 2.22."""
    with contextlib.suppress(OSError):
        least = re.search(rb"^_PY_MIN = \(3, (\d+)\)", (package / "module_utils/basic.py").read_bytes(), re.M)
        newest = re.search(rb"^ +- python3\.(\d+)$", (package / "config/base.yml").read_bytes(), re.M)
        if least and newest:
            return PythonRange(int(least[1]), int(newest[1]))
    return PythonRange()


INSPECT_SCRIPT = r"""
LC_ALL=C; export LC_ALL; PATH="$PATH:/usr/local/sbin:/usr/sbin:/sbin"
echo "uid=$(id -u)"; echo "user=$(id -un)"
for t in sudo su apt-get dnf yum zypper apk pacman systemctl flock; do command -v "$t" >/dev/null 2>&1 && echo "has=$t"; done
for p; do
    command -v "${p%% *}" >/dev/null 2>&1 || continue
    $p -c 'import sys, json; print("python=%d.%d" % sys.version_info[:2])' 2>/dev/null
    break
done
[ -r /etc/machine-id ] && echo "machine=$(cat /etc/machine-id)"
[ -r /etc/os-release ] && sed -n 's/^ID=/os=/p' /etc/os-release
exit 0
"""

AUTHORIZE_SCRIPT = r"""
LC_ALL=C; export LC_ALL; umask 077
read -r key || exit 1
words=$(printf '%s\n' "$key" | cut -d' ' -f1-2)
d="$HOME/.ssh"; f="$d/authorized_keys"
if { grep '^# Revoked by gridtui_users (leaver)' "$f"; cat /var/lib/gridtui/leavers-keys; } 2>/dev/null | grep -qF -- "${words#* }"; then
    echo "it is a leaver's key; fix: use another, or list its owner as present in gridtui_users and run the playbook users" >&2
    exit 1
fi
mkdir -p "$d" || exit 1
[ -e "$f" ] || : >"$f" || exit 1
if grep -v '^[[:space:]]*#' "$f" | grep -qF -- "$words"; then result=present; else
    if [ -s "$f" ] && [ -n "$(tail -c 1 "$f")" ]; then printf '\n' >>"$f" || exit 1; fi
    printf '%s\n' "$key" >>"$f" || exit 1
    result=added
fi
chmod go-w "$d" "$f" || exit 1
if command -v restorecon >/dev/null 2>&1; then restorecon -R "$d" >/dev/null 2>&1; fi
echo "$result"
"""
"""Adds the key on standard input to authorized_keys, unless the role users has revoked it. sshd (StrictModes) ignores a file that others can write."""

LOCK_SCRIPT = r"""
umask 077; f=/run/gridtui-provision.lock
command -v flock >/dev/null 2>&1 || { echo held; cat >/dev/null; exit 0; }
exec 9>>"$f" || exit 1
flock -n 9 || { echo "another controller is provisioning this node: $(head -c 200 "$f")" >&2; exit 75; }
printf '%s\n' WHO >"$f"
echo held; cat >/dev/null
"""
"""Holds the node's lock until the connection closes."""

WRITABLE_SCRIPT = r'for d in /etc /var /usr; do [ -w "$d" ] || { echo "$d is read-only" >&2; exit 30; }; done'

_INFO_LINE = re.compile(r"(uid|user|has|python|machine|os)=([\x20-\x7e]{1,200})")
_USER = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.@+\\-]{0,63}\$?")
"""Local and directory account names, without characters that are special in Ansible's templates."""


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """Facts about a node, as seen by the login user."""

    uid: int = -1
    user: str = ""
    has: frozenset[str] = frozenset()
    """Names of installed programs."""
    python: tuple[int, int] | None = None
    machine: str = ""
    """machine-id(5)."""
    os: str = ""

    @property
    def usable_python(self) -> bool:
        """Whether the node's Python can run Ansible's modules."""
        return self.python is not None and self.python >= (3, required_python().least)


def build_inspect_command(python: str = "") -> str:
    """Return the command that reports `NodeInfo`, for `python` or the interpreter that Ansible would discover."""
    return f"exec {portable(INSPECT_SCRIPT, *([python] if python else required_python().programs))}"


def parse_node_info(output: bytes) -> NodeInfo:
    """Parse the output of `INSPECT_SCRIPT`, ignoring invalid lines."""
    uid = -1
    user = ""
    machine = ""
    os = ""
    python = None
    has: set[str] = set()
    for line in output[:65536].decode("utf-8", "replace").splitlines():
        match = _INFO_LINE.fullmatch(line)
        if not match:
            continue
        name = match[1]
        value = match[2]
        if name == "uid" and re.fullmatch(r"[0-9]{1,10}", value, re.ASCII):
            uid = int(value)
        elif name == "user" and _USER.fullmatch(value):
            user = value
        elif name == "has" and re.fullmatch(r"[a-z-]{1,20}", value):
            has.add(value)
        elif name == "python" and (parts := re.fullmatch(r"([0-9]{1,2})\.([0-9]{1,3})", value, re.ASCII)):
            python = (int(parts[1]), int(parts[2]))
        elif name == "machine" and re.fullmatch(r"[0-9a-f]{32}", value):
            machine = value
        elif name == "os":
            os = clean(value.strip("\"'"), 40)
    return NodeInfo(uid, user, frozenset(has), python, machine, os)


def last_line(data: bytes) -> str:
    """Return the last non-blank line, sanitised, or ''."""
    lines = data[-8192:].decode("utf-8", "replace").splitlines()
    return next((text for line in reversed(lines) if (text := clean(line.strip(), 300))), "")


GUARD = "/var/lib/gridtui/guard"


@dataclass(frozen=True, slots=True)
class ReadinessCheck:
    """A command that tests a playbook's effect, not its files. On failure, its last line of output is the reason."""

    name: str
    playbook: str
    """The check applies if this playbook is in the profile. A failure makes it run again next time."""
    text: str
    failure: str


GRID_CHECKS = (
    ReadinessCheck("python", "base", "python3 -c 'import json, subprocess'", "python3 does not run for the grid user"),
    ReadinessCheck("rsync", "base", "rsync --version", "rsync is missing"),
    ReadinessCheck(
        "sandbox",
        "sandbox",
        "bwrap --ro-bind / / --dev /dev --proc /proc --unshare-all --die-with-parent true",
        "a sandboxed command does not run for the grid user",
    ),
)
ROOT_CHECKS = (
    ReadinessCheck("sudo", "base", "visudo -cqf /etc/sudoers.d/90-gridtui", "the sudo rule is missing or invalid"),
    ReadinessCheck("sshd", "ssh", 'sshd -T | grep -qix "passwordauthentication no"', "sshd still accepts passwords"),
    ReadinessCheck(
        "firewall", "firewall", "nft list tables | grep -qw gridtui", "the gridtui nftables table is missing"
    ),
    ReadinessCheck(
        "guard",
        "firewall",
        f"[ -x {GUARD} ] && ! {GUARD} status | grep -qw armed",
        "the guard is missing, or a change is unconfirmed",
    ),
)

_CHECK_LINE = re.compile(r"(ok|no)=([a-z]{1,20})(?: (.{0,300}))?")


def select_checks(checks: Collection[ReadinessCheck], playbooks: Collection[str]) -> list[ReadinessCheck]:
    return [check for check in checks if check.playbook in playbooks]


def build_check_command(checks: Collection[ReadinessCheck]) -> str:
    """Return a command that runs all checks in any login shell."""
    lines = [
        "LC_ALL=C; export LC_ALL",
        'PATH="$PATH:/usr/local/sbin:/usr/sbin:/sbin"; export PATH',
        *(_wrap_check(check) for check in checks),
        "exit 0",
    ]
    return f"exec {portable(chr(10).join(lines))}"


def _wrap_check(check: ReadinessCheck) -> str:
    return (
        f"if output=$( ( {check.text}\n) 2>&1 </dev/null); then echo ok={check.name}; else "
        f'printf \'no={check.name} %s\\n\' "$(printf %s "$output" | tail -n 1 | cut -c1-200)"; fi'
    )


def parse_failed_checks(checks: Collection[ReadinessCheck], output: bytes) -> list[tuple[ReadinessCheck, str]]:
    """Return the failed checks with their reasons. A missing result is a failure."""
    answers: dict[str, tuple[str, str]] = {}
    for line in output[:65536].decode("utf-8", "replace").splitlines():
        if match := _CHECK_LINE.fullmatch(line):
            answers[match[2]] = (match[1], clean((match[3] or "").strip(), 200))
    failed = []
    for check in checks:
        verdict, reason = answers.get(check.name, ("no", "no result"))
        if verdict != "ok":
            failed.append((check, f"{check.failure}: {reason}" if reason else check.failure))
    return failed
