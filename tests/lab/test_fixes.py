"""Every printed fix must fix: provoke a problem, paste its command into a shell, and see the problem end.

The login's sudo asks for a password, the inventory is named with -i, sshd has another port, and all paths contain a
space.
"""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pexpect
import pytest

from ..program import Program
from .lab import Lab

pytestmark = pytest.mark.timeout(120)

PASSWORD = "correct horse"
NODES = ("node1", "node2")
PREPARE = f"""
echo 'lab:{PASSWORD}' | chpasswd
sed -i 's/NOPASSWD: //' /etc/sudoers.d/*
printf 'Port 22\\nPort 2222\\n' >/etc/ssh/sshd_config.d/ports.conf
systemctl restart ssh
"""
FUNCTIONS = """
cd
configure() { printf '%s\\n' "$@" | cat - .ssh/config >new; mv new .ssh/config; }
make_key() { rm -f "$1"; ssh-keygen -q -N '' -t "$2" -f "$1"; }
stale_keys() {
    for type in ed25519 ecdsa rsa; do
        make_key old "$type"
        for name; do echo "$name $(cat old.pub)"; done
    done
}
"""
CHECK = "check"
EXEC = "exec -- true"
PUSH = "push file /tmp/"
UNKNOWN = "known_hosts"
CHANGED = "CHANGED"
STALE = 'stale_keys "$node1" "$node2" >.ssh/known_hosts'


@dataclass(frozen=True)
class Case:
    command: str
    problem: str
    """A part of the output, before the fix and never after it."""
    here: str = ""
    """The script that provokes it on the controller."""
    there: str = ""
    """The same on node1."""
    proof: str = "true"
    """A script that must succeed afterwards."""
    replaces: bool = False
    """The fix is a corrected command, so the first one is not repeated."""
    status: int | None = 0


CASES = {
    "unknown host keys": Case(CHECK, UNKNOWN, "rm .ssh/known_hosts", status=None),
    "unknown host keys, strict": Case(
        CHECK, UNKNOWN, "printf '# no newline' >.ssh/known_hosts; configure 'StrictHostKeyChecking yes'", status=None
    ),
    "unknown host key, alias": Case(
        "exec -w node1 -- true", UNKNOWN, "configure 'HostKeyAlias shop' \"UserKnownHostsFile '$HOME/no/file'\""
    ),
    "unknown host key, jump host": Case(
        f"{PUSH} -w node1",
        UNKNOWN,
        "echo node1 ansible_host=localhost ansible_port=2222 >hosts; "
        'configure "Host localhost" "ProxyJump $node2" "Host *"',
    ),
    "changed host keys": Case(CHECK, CHANGED, STALE, proof="test $(wc -l <.ssh/known_hosts) = 2", status=None),
    "changed host key, hashed, two files": Case(
        f"{PUSH} -w node1",
        CHANGED,
        f"{STALE}; ssh-keygen -Hf .ssh/known_hosts; cp .ssh/known_hosts linked; "
        "ln -s ../linked .ssh/known_hosts2; configure 'HashKnownHosts yes'",
        proof="! grep -v '^|' .ssh/known_hosts && test $(wc -l <linked) = 3",
    ),
    "changed host key, pattern": Case(
        "logs node1 --file /etc/hostname",
        CHANGED,
        "stale_keys '*' >.ssh/known_hosts; configure 'HostKeyAlgorithms rsa-sha2-512'",
        proof="grep '^[*]' .ssh/known_hosts",
    ),
    "new type of host key": Case(
        "exec -w node1 -- true",
        "presents an unknown",
        "ssh-keygen -qN '' -t ecdsa -b 521 -f old; echo \"$node1 $(cat old.pub)\" >.ssh/known_hosts",
    ),
    "key is not on the node": Case("exec -w node1 -- true", "permission denied", "make_key key ed25519"),
    "key has a passphrase": Case(EXEC, "encrypted", f"ssh-keygen -pf key -N '{PASSWORD}'"),
    "key is readable": Case(CHECK, "other users can read", "chmod 644 key", status=None),
    "default key is readable": Case(
        "doctor", "other users can read", "cat key | tee .ssh/id_rsa >.ssh/id_ecdsa", status=None
    ),
    "ssh_config is writable": Case(EXEC, "other users can write", "chmod 666 .ssh/config"),
    "selection after the command": Case("exec true -w node1", "select no nodes", replaces=True),
    "node in the destination": Case("push file node1:/tmp/", "select no nodes", replaces=True),
    "unknown node": Case("exec -w mail -- true", "unknown", replaces=True),
    "inventory in UTF-16": Case(EXEC, "must be UTF-8", "iconv -t UTF-16 hosts >new; mv new hosts"),
    "inventory from a web page": Case("inventory validate", "U+00A0", "sed -i 's/ /\N{NO-BREAK SPACE}/' hosts"),
    "no rsync": Case(f"{PUSH} --sftp never", "rsync is not installed", there="dpkg -r rsync"),
    "journal is closed": Case("logs node1 -n 1", "permission denied"),
    "journal is volatile": Case(
        "logs node1 --boot -1",
        "only in memory",
        status=1,
        there="gpasswd -a lab adm; rm -r /var/log/journal; "
        "echo Storage=volatile >>/etc/systemd/journald.conf; systemctl restart systemd-journald",
    ),
    "posture needs root": Case("posture -w node1", "needs root", replaces=True),
    "no firewall": Case("posture -w node1 -K", "[firewall-missing"),
    "password logins": Case("posture -w node1", "[ssh-password,"),
}


@pytest.fixture(scope="module")
def site(lab: Lab) -> Lab:
    for name in NODES:
        lab.run(name, ["sh", "-ec", PREPARE])
    return lab


@pytest.fixture
def user(site: Lab, tmp_path: Path) -> Iterator[Program]:
    with Program(tmp_path / "my files") as program:
        home = program.home
        addresses = {name: site.node(name).address for name in NODES}
        program.env |= {name: f"[{address}]:2222" for name, address in addresses.items()} | {"TERM": "dumb"}
        shutil.copy(site.key, home / "key")
        (home / "file").touch()
        (home / "hosts").write_text(
            "".join(
                f"{name} ansible_host={host} ansible_port=2222 ansible_user=lab\n" for name, host in addresses.items()
            )
        )
        (home / ".ssh/known_hosts").write_text(re.sub(r"(?m)^\S+", r"[\g<0>]:2222", site.known_hosts.read_text()))
        (home / ".ssh/config").write_text(
            f'User lab\nIdentityFile "{home}/key"\n'
            f'UserKnownHostsFile "{home}/.ssh/known_hosts" "{home}/.ssh/known_hosts2"\n'
        )
        yield program


def paste(user: Program, script: str) -> tuple[str, int]:
    """Run a script at a terminal, and answer its questions."""
    script = f"""trap '[ -z "$SSH_AGENT_PID" ] || kill $SSH_AGENT_PID' EXIT\n{script}"""
    answers = {r"(?i)(\[sudo\] password|'s password|enter passphrase)[^\n]*: $": f"{PASSWORD}\n", r"\[y/N\] $": "y\n"}
    text, status = pexpect.run(
        shlex.join(["bash", "-c", script]), 400, True, answers, cwd=user.home, env=user.env, encoding="utf-8"
    )
    return text.replace("\r", ""), status


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_the_fix_ends_the_problem(site: Lab, user: Program, case: Case) -> None:
    subprocess.run(["sh", "-ec", FUNCTIONS + case.here], env=user.env, check=True)
    site.run("node1", ["sh", "-ec", case.there])
    command = f'gridtui -i "$HOME/hosts" {case.command}'
    if "-K" not in command:  # at a terminal, gridtui would ask for passphrases and passwords itself
        command = f"(set -o pipefail; {command} 2>&1 | cat)"
    before, _ = paste(user, command)
    assert case.problem in before
    rest = before[before.index(case.problem) :]
    match = re.search(r"(?m)^ *fix: (.+)", rest) or re.search(
        r"fix: (.+)|(?:run|see|keys with|node with) `(.+?)`", rest
    )
    assert match, before
    fix = match[match.lastindex or 0]
    assert not fix.startswith("gridtui") or str(user.home / "hosts") in fix
    after, status = paste(user, fix if case.replaces else f"{{ {fix}\n}} && echo @fixed && {command}")
    assert case.replaces or "@fixed" in after, after
    assert case.problem not in after.rpartition("@fixed")[2], after
    # The verdict of `check` and `doctor` also depends on this machine.
    assert "fix for" not in after if case.status is None else status == case.status, after
    subprocess.run(["sh", "-c", case.proof], cwd=user.home, check=True)
