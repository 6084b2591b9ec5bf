"""Set up node1 as a user's computer.

It has gridtui, cron without a mail server, a key that only an agent can use, and a web server for alerts.
"""

import re
import subprocess
import sys
from pathlib import Path
from shlex import quote

import pytest
from ptyprocess import PtyProcessUnicode

from ..thresholds import disable_rules
from . import image
from .docker import ENV

IMAGES = {12: image.Recipe(name="controller", base=image.NODE, packages=("cron",), setup="")}
TESTING = image.Recipe(name="controller-testing", base=image.NODE_TESTING, packages=("cron", "pipx"), setup="")
SAME_PYTHON = pytest.mark.skipif(sys.base_prefix == "/usr", reason="the system's Python cannot be copied to a node")
URL = "json://localhost:8099/secret-topic"
RECEIVER = """
import http.server

class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        with open("/tmp/messages", "ab") as file:
            file.write(self.rfile.read(int(self.headers["Content-Length"])) + b"\\n")
        self.send_response(200)
        self.end_headers()

http.server.HTTPServer(("", 8099), Handler).serve_forever()
"""
ROOT = Path(__file__).parents[2]
PYTHON = tuple(dict.fromkeys([Path(sys.base_prefix).resolve(), Path(sys.base_prefix)]))
"""The directory of this Python, and a link to it if there is one. The nodes' own Python is too old for gridtui."""
INSTALLATION = (*PYTHON, Path(sys.prefix), ROOT / "gridtui", ROOT / "playbooks")
"""All that a node needs to run gridtui."""
_SESSION = (
    f"cd; export PATH={quote(sys.prefix)}/bin:~/.local/bin:$PATH LANG=C.UTF-8 SSH_AUTH_SOCK=~/agent "
    "XDG_RUNTIME_DIR=/run/user/$(id -u)\n"
)


class Controller:
    """The user is `grid`, who has no sudo."""

    def __init__(self, lab):
        self.lab = lab
        self.container = lab.node("node1").container
        self._install()
        self.root(f"touch /tmp/messages; systemd-run -q -p StandardError=null python3 -c {quote(RECEIVER)}")
        self.shell(
            "ssh-agent -a ~/agent; mkdir -p .ssh .config/gridtui; ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519\n"
            "ssh-add; ssh-keygen -p -N passphrase -f .ssh/id_ed25519"
        )
        self.write(".config/gridtui/config.toml", disable_rules())

    def _install(self):
        """Copy this environment. Debian testing gets the newest libraries instead, as the manual says."""
        if self.lab.recipe is TESTING:
            project = [ROOT / name for name in ("gridtui", "playbooks", "pyproject.toml", "README.md", "LICENSE")]
            copy(self.container, *PYTHON, *project, image.AUTHORITIES)
            python = quote(f"{sys.base_prefix}/bin/python3")
            self.shell(f"PIP_CERT={quote(str(image.AUTHORITIES))} pipx install --python {python} {quote(str(ROOT))}")
        else:
            copy(self.container, *INSTALLATION)

    def root(self, script, node="node1"):
        return self.lab.run(node, ["sh", "-ec", script]).stdout

    def shell(self, script, status=0):
        """Run a script without a terminal, and return both streams."""
        argv = ["runuser", "-u", "grid", "--", "sh", "-ec", f"exec 2>&1; {_SESSION}{script}"]
        done = self.lab.run("node1", argv, check=False, timeout=300)
        assert done.returncode == status, done.stdout
        return done.stdout

    def write(self, path, text):
        self.shell(f"printf %s {quote(text)} > {path}")

    def authorize(self, node, user):
        script = f"cd; mkdir -p .ssh; printf %s {quote(self.shell('ssh-add -L'))} >> .ssh/authorized_keys"
        self.lab.run(node, ["runuser", "-u", user, "--", "sh", "-ec", script])

    def read_messages(self):
        return self.root("cat /tmp/messages")

    def type(self, script, consent="y", status=0):
        """Run a script in a terminal, and answer its questions."""
        argv = ["docker", "exec", "-it", "-u", "grid", self.container, "sh", "-ec", _SESSION + script]
        return converse(argv, consent, status)


def copy(container, *paths):
    script = f'tar -cP "$@" | docker exec -i {container} sh -c "tar -xP && chmod a+x /root"'
    subprocess.run(["sh", "-c", script, "sh", *paths], env=ENV, check=True)


def converse(argv, consent="y", status=0):
    answers = {r"(?i)password[^\n]*: $": image.ADMIN_PASSWORD, r"\[y/N\]:? $": consent, r"URL \(.*\): $": URL}
    terminal = PtyProcessUnicode.spawn(argv, env=ENV, dimensions=(50, 200))
    text = ""
    try:
        while True:
            text += terminal.read()
            for question, answer in answers.items():
                if re.search(question, text[-200:]):
                    terminal.write(f"{answer}\n")
    except EOFError:
        assert terminal.wait() == status, text
    finally:
        terminal.close()
    return re.sub(r"\x1b\[[0-9;?]*\w", "", text).replace("\r\n", "\n")
