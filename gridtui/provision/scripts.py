"""Builds the shell commands for provisioning from the `.sh` files in this directory, and parses their output.

They inspect a node, add a key, take a lock, install Python, confirm a change and check readiness. The "guard" is the
script on a node that rolls back a playbook's change unless it is confirmed in time. The "grid user" is the account that
runs jobs.

Output from a node is untrusted: the parsers accept only lines of the expected form, and sanitise them.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass
from functools import cache
from importlib.util import find_spec
from pathlib import Path

from .._base.scripts import read_stripped_script
from ..model import clean
from ..ssh import portable, quote

GUARD = "/var/lib/gridtui/guard"
MAX_REPLY_BYTES = 64 << 10
"""How much of a short script's output is read."""


def _build_script(name: str, **variables: str) -> str:
    """Return the text of a script in this directory, after lines that set the given shell variables."""
    assignments = "".join(f"{variable}={quote(value)}\n" for variable, value in variables.items())
    return assignments + read_stripped_script(Path(__file__).with_name(name))


AUTHORIZE_SCRIPT = _build_script("authorize.sh")
"""Adds the key on standard input to authorized_keys, unless the role `users` has revoked it."""


def build_lock_script(holder: str) -> str:
    """Return the script that holds the node's lock until the connection closes. Other controllers see `holder`."""
    return _build_script("lock.sh", holder=holder)


def build_writable_script() -> str:
    """Return the script that fails if the node's system is read-only."""
    return _build_script("check_writable.sh")


def build_confirm_script(change: str) -> str:
    """Return the script that tells the guard to keep the change with this id."""
    return _build_script("confirm_change.sh", guard_path=GUARD, change=change)


@dataclass(frozen=True, slots=True)
class PythonRange:
    """The versions of Python 3 that Ansible can use on a node, as minor version numbers."""

    least: int = 9
    """The oldest that runs Ansible's modules."""
    newest: int = 12
    """The newest that Ansible looks for by name."""

    @property
    def _minors(self) -> range:
        """All minor versions, beginning with the newest."""
        return range(self.newest, self.least - 1, -1)

    @property
    def programs(self) -> list[str]:
        """The interpreters in the order in which Ansible looks for them."""
        versioned = [f"python3.{minor}" for minor in self._minors]
        return [*versioned, "/usr/bin/python3", "python3"]

    @property
    def install_script(self) -> str:
        """The script for root that installs one of these versions. It also succeeds if there are only older ones."""
        minors = " ".join(map(str, self._minors))
        return _build_script("install_python.sh", oldest_minor=str(self.least), minors=minors)


@cache
def required_python() -> PythonRange:
    """Return the versions of Python that the installed ansible-core can use on a node."""
    spec = find_spec("ansible")
    if not spec or not spec.origin:
        return PythonRange()
    return read_python_range(Path(spec.origin).parent)


def read_python_range(package: Path) -> PythonRange:
    """Read the range from the files of Ansible's package, because no command prints it.

    If they lack it, return the default range, which suits ansible-core 2.17 to 2.22.
    """
    try:
        basic_module = (package / "module_utils/basic.py").read_bytes()
        base_config = (package / "config/base.yml").read_bytes()
    except OSError:
        return PythonRange()

    # The module has a line such as `_PY_MIN = (3, 9)`.
    least = re.search(rb"^_PY_MIN = \(3, (\d+)\)", basic_module, re.M)
    # The list of interpreters begins with the newest: `  - python3.14`.
    newest = re.search(rb"^ +- python3\.(\d+)$", base_config, re.M)
    if least and newest:
        return PythonRange(int(least[1]), int(newest[1]))
    return PythonRange()


_INFO_LINE = re.compile(r"(uid|user|has|python|machine|os)=([\x20-\x7e]{1,200})")
"""A line of inspect_node.sh: `NAME=VALUE`, with a value in printable ASCII."""
_PYTHON_VERSION = re.compile(r"[0-9]{1,2}\.[0-9]{1,3}")
_USER = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.@+\\-]{0,63}\$?")
"""Local and directory account names, without characters that are special in Ansible's templates."""


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """Facts about a node, as seen by the login user."""

    uid: int = -1
    """The login's uid, or -1 if the node did not run the script."""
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
    interpreters = [python] if python else required_python().programs
    return "exec " + portable(_build_script("inspect_node.sh"), *interpreters)


def parse_node_info(output: bytes) -> NodeInfo:
    """Parse the output of inspect_node.sh, ignoring invalid lines."""
    uid = -1
    user = ""
    machine = ""
    os = ""
    python = None
    has: set[str] = set()
    for line in _split_lines(output):
        match = _INFO_LINE.fullmatch(line)
        if not match:
            continue
        name, value = match.groups()
        if name == "uid" and re.fullmatch(r"[0-9]{1,10}", value, re.ASCII):
            uid = int(value)
        elif name == "user" and _USER.fullmatch(value):
            user = value
        elif name == "has" and re.fullmatch(r"[a-z-]{1,20}", value):  # an installed program, as in `has=apt-get`
            has.add(value)
        elif name == "python" and _PYTHON_VERSION.fullmatch(value):
            major, minor = value.split(".")
            python = (int(major), int(minor))
        elif name == "machine" and re.fullmatch(r"[0-9a-f]{32}", value):
            machine = value
        elif name == "os":
            os = clean(value.strip("\"'"), 40)
    return NodeInfo(uid, user, frozenset(has), python, machine, os)


def _split_lines(output: bytes) -> list[str]:
    return output[:MAX_REPLY_BYTES].decode("utf-8", "replace").splitlines()


def last_line(data: bytes) -> str:
    """Return the last non-blank line of a command's output, sanitised, or ''."""
    lines = data[-8192:].decode("utf-8", "replace").splitlines()
    for line in reversed(lines):
        text = clean(line.strip(), 300)
        if text:
            return text
    return ""


@dataclass(frozen=True, slots=True)
class ReadinessCheck:
    """A command that tests a playbook's effect, not its files. On failure, its last line of output is the reason."""

    name: str
    playbook: str
    """The check applies if this playbook is in the profile. A failure makes it run again next time."""
    text: str
    """The shell code."""
    failure: str
    """What it means if the code fails."""


# The grid user runs GRID_CHECKS, and root runs ROOT_CHECKS.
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
    ReadinessCheck(
        "sshd",
        "ssh",
        '{ sshd -T || sshd -T -C lport=1; } | grep -qix "passwordauthentication no"',  # `Match LocalPort` needs a port
        "sshd still accepts passwords",
    ),
    ReadinessCheck(
        "firewall", "firewall", "nft list tables | grep -qw gridtui", "the gridtui nftables table is missing"
    ),
    ReadinessCheck(
        "guard",
        "firewall",
        f"[ -x {GUARD} ] && ! {GUARD} status | grep -qw armed",  # `armed` means that a change awaits confirmation
        "the guard is missing, or a change is unconfirmed",
    ),
)

_CHECK_LINE = re.compile(r"(?P<verdict>ok|no)=(?P<name>[a-z]{1,20})(?: (?P<reason>.{0,300}))?")
"""A line of check_readiness.sh: `ok=NAME`, or `no=NAME REASON`."""


def select_checks(checks: Collection[ReadinessCheck], playbooks: Collection[str]) -> list[ReadinessCheck]:
    """Return the checks that apply to a node with these playbooks."""
    return [check for check in checks if check.playbook in playbooks]


def build_check_command(checks: Collection[ReadinessCheck]) -> str:
    """Return a command that runs all checks in any login shell."""
    # check_readiness.sh defines the function `run_check`, which prints a `_CHECK_LINE`.
    calls = [quote("run_check", check.name, check.text) for check in checks]
    script = _build_script("check_readiness.sh") + "\n".join([*calls, "exit 0"])
    return "exec " + portable(script)


def parse_failed_checks(checks: Collection[ReadinessCheck], output: bytes) -> list[tuple[ReadinessCheck, str]]:
    """Return the failed checks with their reasons. A missing result is a failure."""
    answers: dict[str, tuple[str, str]] = {}  # the verdict and the reason, by the check's name
    for line in _split_lines(output):
        if match := _CHECK_LINE.fullmatch(line):
            reason = match["reason"] or ""
            answers[match["name"]] = (match["verdict"], clean(reason.strip(), 200))

    failed = []
    for check in checks:
        verdict, reason = answers.get(check.name, ("no", "no result"))
        if verdict != "ok":
            message = f"{check.failure}: {reason}" if reason else check.failure
            failed.append((check, message))
    return failed
