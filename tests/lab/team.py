"""A team in the lab: node1 is the watcher, and each person has a laptop, which is a home directory on this machine."""

import json
import subprocess
import sys
from shlex import quote

from ..program import Program
from ..thresholds import disable_rules
from . import controller

SETTINGS = "[notify]\nlimit = 1000\n[posture]\ncheck = false\n" + disable_rules()
_SESSION = f"cd; export PATH={quote(sys.prefix)}/bin:$PATH LANG=C.UTF-8 SSH_AUTH_SOCK=~/agent\n"


class Laptop(Program):
    """The laptop of the person `login`, with a key of its own."""

    def __init__(self, lab, folder, login, settings=""):
        super().__init__(folder / login)
        self.login = login
        self.key = self.home / ".ssh/id_ed25519"
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", login, "-f", self.key], check=True)
        config = self.home / ".ssh/config"
        config.write_text(
            f"User {login}\nIdentityFile {self.key}\nIdentitiesOnly yes\nUserKnownHostsFile {lab.known_hosts}\n"
        )
        self.settings(f"[ssh]\nconfig = {json.dumps(str(config))}\n{settings}{SETTINGS}")
        self.project = self.folder / "project"
        self.project.mkdir()
        self.env["GRIDTUI_INVENTORY"] = str(folder / "inventory.yaml")

    @property
    def public_key(self):
        return self.key.with_suffix(".pub").read_text()


def add_login(lab, name, public_key, *, sudo=False):
    """Give a key an account on all nodes. An account that exists only gets the key."""
    script = f"""
        id {name} || useradd --create-home --shell /bin/bash {name}
        runuser -u {name} -- sh -c 'mkdir -p ~/.ssh; cat >> ~/.ssh/authorized_keys' <<END\n{public_key}END
    """
    if sudo:
        script += f"echo '{name} ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/{name}"
    for node in lab.nodes:
        lab.run(node.name, ["sh", "-ec", script])


class WatcherMachine:
    """node1, on which the owner of `laptop` has gridtui, her key in an agent, and a web server for alerts."""

    def __init__(self, lab, laptop, settings=""):
        self.lab = lab
        self.login = laptop.login
        self.container = lab.node("node1").container
        controller.copy(self.container, *controller.INSTALLATION)
        self.root(f"touch /tmp/messages; systemd-run -q -p StandardError=null python3 -c {quote(controller.RECEIVER)}")
        self.shell("mkdir -p .config/gridtui; ssh-agent -a ~/agent")
        self.shell(f"printf %s {quote(laptop.key.read_text())} | ssh-add -")
        self.write(".ssh/known_hosts", lab.known_hosts.read_text())
        self.write(".config/gridtui/config.toml", settings + SETTINGS)

    def root(self, script):
        return self.lab.run("node1", ["sh", "-ec", script]).stdout

    def shell(self, script, login=None, check=True):
        argv = ["runuser", "-u", login or self.login, "--", "sh", "-ec", _SESSION + script]
        return self.lab.run("node1", argv, check=check, timeout=300)

    def write(self, path, text):
        self.shell(f"printf %s {quote(text)} > {path}")

    def type(self, script):
        """Run a script in a terminal, and answer its questions."""
        argv = ["docker", "exec", "-it", "-u", self.login, self.container, "sh", "-ec", _SESSION + script]
        return controller.converse(argv)

    def read_messages(self):
        """Return the lines of all notifications, without their footers."""
        messages = [json.loads(line)["message"] for line in self.root("cat /tmp/messages").splitlines()]
        return [line for message in messages for line in message.splitlines()[:-2]]
