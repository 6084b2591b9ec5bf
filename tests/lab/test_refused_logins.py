"""`check`, `exec` and `push` show the node's message for accounts that sshd, PAM or the shell refuse."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ..program import Done, Program
from .lab import Lab

pytestmark = pytest.mark.timeout(120)

BANNER = "Authorised use only. All activity is logged."
EXPIRED = "Your password has expired"
REFUSED = {
    "root": EXPIRED,
    "password": EXPIRED,
    "account": "login refused by the server: Your account has expired",
    "closed": "This account is currently not available",
    "silent": "the login shell runs no commands, and prints nothing",
    "denied": "permission denied",
    "backup1": "the login runs a forced command: Only backups here",
}
"""The expected message for each account."""

SETUP = f"""
set -e
for name in password account closed silent denied backup1 well; do
    useradd -m -s /bin/bash $name
    echo $name:Secret-1 | chpasswd
    mkdir -m 700 /home/$name/.ssh
    cp /root/.ssh/authorized_keys /home/$name/.ssh/
    chown -R $name: /home/$name/.ssh
done
chage -d 0 root
chage -d 0 password
chage -E 1 account
usermod -s /usr/sbin/nologin closed
usermod -s /bin/false silent
sed -i 's/^/command="echo Only backups here; exit 1" /' /home/backup1/.ssh/authorized_keys
echo '{BANNER}' > /etc/ssh/banner
printf 'DenyUsers denied\\nBanner /etc/ssh/banner\\n' > /etc/ssh/sshd_config.d/refused.conf
systemctl reload ssh
"""
UNDO = """
for name in password account closed silent denied backup1 well; do userdel -rf $name; done
chage -d -1 root
rm -f /run/nologin /etc/ssh/banner /etc/ssh/sshd_config.d/refused.conf
systemctl reload ssh
"""


@pytest.fixture
def program(lab: Lab, tmp_path: Path) -> Iterator[Program]:
    try:
        lab.run("node1", ["bash", "-c", SETUP])
        with Program(tmp_path) as program:
            yield program
    finally:
        lab.run("node1", ["bash", "-c", UNDO], check=False)


def inventory(lab: Lab, folder: Path, *users: str) -> Path:
    path = folder / "accounts.json"
    common = {
        "ansible_host": lab.node("node1").address,
        "ansible_ssh_private_key_file": str(lab.key),
        "ansible_ssh_common_args": f"-o UserKnownHostsFile={lab.known_hosts}",
    }
    path.write_text(json.dumps({"all": {"hosts": {user: {**common, "ansible_user": user} for user in users}}}))
    return path


def test_refused_logins_show_the_server_message(lab: Lab, program: Program, tmp_path: Path) -> None:
    accounts = inventory(lab, tmp_path, *REFUSED, "well")
    (tmp_path / "file").write_text("x")

    checked = program.run("-i", accounts, "check", "--json")
    seen = {one["name"]: one.get("error") or "" for one in checked.json["nodes"]}
    ran = results(program.run("-i", accounts, "exec", "--json", "--", "echo hi"))
    sent = results(program.run("-i", accounts, "push", "--json", tmp_path / "file", "/tmp/refused-logins"))
    for user, words in REFUSED.items():
        assert words in seen[user], (user, seen[user])
        assert words in sent[user]["error"], (user, sent[user])
        # `exec` shows a forced command's output, whether or not it was detected as one.
        assert words in (ran[user]["error"] or "") or ran[user]["stdout"] == "Only backups here\n", (user, ran[user])
        assert BANNER not in f"{seen[user]} {ran[user]['error']} {sent[user]['error']}"
    assert (seen["well"], ran["well"]["stdout"], sent["well"]["status"]) == ("", "hi\n", "ok")


def test_nologin_message_is_shown(lab: Lab, program: Program, tmp_path: Path) -> None:
    accounts = inventory(lab, tmp_path, "well")
    (tmp_path / "file").write_text("x")
    lab.run("node1", ["sh", "-c", "echo 'Kernel update, back at 14:00' > /run/nologin"])
    for words in (("exec", "--json", "--", "echo hi"), ("push", "--json", "file", "/tmp/refused-logins")):
        error = results(program.run("-i", accounts, *words))["well"]["error"]
        assert "Kernel update, back at 14:00" in error
        assert BANNER not in error


def results(done: Done) -> dict[str, Any]:
    return {one["node"]: one for one in done.json["results"]}
