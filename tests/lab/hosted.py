"""Run the tutorial with this machine as its only node: `python -m tests.lab.hosted`, for the Ubuntu of a hosted runner.

It adds users, hardens sshd and sets up a firewall, and undoes nothing. So it refuses any machine but a runner.
"""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from ..thresholds import disable_rules
from . import controller, image
from .test_tutorial import INVENTORY, STEPS

_PREPARE = f"""
sudo apt-get -q update && sudo apt-get -q -y install cron openssh-server rsync && sudo systemctl start cron ssh
sudo useradd -m -N -G sudo -s /bin/bash admin && echo admin:{image.ADMIN_PASSWORD} | sudo chpasswd
mkdir -p ~/.config/gridtui && printf %s "$1" >~/.config/gridtui/config.toml
ssh-keygen -q -t ed25519 -N '' -f key && ssh-add key && rm key
ssh-add -L | sudo -u admin sh -c 'mkdir -m 700 ~admin/.ssh && cat >~admin/.ssh/authorized_keys'
sudo systemd-run -q -p StandardError=null python3 -c "$2"
"""


def main():
    if os.environ.get("GITHUB_ACTIONS") != "true":
        sys.exit("this would harden the machine for good, so it runs only where GITHUB_ACTIONS is true")
    os.chdir(tempfile.mkdtemp())
    address = subprocess.check_output(["hostname", "-I"], text=True).split()[0]
    Path("inventory.yaml").write_text(re.sub(r".*node[23].*\n", "", INVENTORY).replace("192.0.2.1", address))
    subprocess.run(["sh", "-ec", _PREPARE, "sh", disable_rules(), controller.RECEIVER], check=True)
    script = "\n".join(command.replace("node[1-2]", "node1") for command, _ in STEPS)
    printed = controller.converse(["sh", "-exc", script])
    sys.stdout.write(printed)
    for text in ("1 node up", "node1: Welcome to the lab", "1 ready now", "49999995000000", "8 succeeded"):
        assert text in printed, text
    assert "This is a test" in Path("/tmp/messages").read_text()


if __name__ == "__main__":
    main()
