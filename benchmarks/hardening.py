"""What Lynis, ssh-audit, nmap and `gridtui posture` find on one lab node before and after the shipped playbooks.

    python -m benchmarks.hardening [--debian 12|13] [PLAYBOOK...]

Needs root and a lab that is down (docs/DEVELOPMENT.md); the node is removed afterwards. It also runs a web server on
port 8080, as an example of a forgotten service. A container shares its host's kernel, so kernel settings and auditing
improve less than on a real machine.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.lab import image
from tests.lab.docker import LabError
from tests.lab.lab import Lab, narrate

NODE = "node1"
PLAYBOOKS = ("base", "ssh", "firewall", "sandbox", "updates", "ids")
# Without the tests that query DNS servers or look for a new release of Lynis.
LYNIS = """
printf '%s\\n' skip-upgrade-test=yes skip-test=NETW-2704 skip-test=NETW-2705 >/etc/lynis/custom.prf
lynis audit system --cronjob >/dev/null
cat /var/log/lynis-report.dat
"""


def run(*words: str | Path, accepted: tuple[int, ...] = (0,)) -> str:
    """A program's output. Raises LabError unless its exit status is accepted."""
    done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=1800, check=False)
    if done.returncode not in accepted:
        raise LabError(f"{words[0]} exited with {done.returncode}: {(done.stdout + done.stderr)[-2000:]}")
    return done.stdout


def gridtui(lab: Lab, *words: str, accepted: tuple[int, ...] = (0,)) -> str:
    return run(Path(sys.executable).with_name("gridtui"), "-i", lab.inventory, *words, accepted=accepted)


def audit(lab: Lab) -> dict[str, object]:
    """One column of the table."""
    address = lab.node(NODE).address
    (posture,) = json.loads(gridtui(lab, "posture", "--json", accepted=(0, 1)))["nodes"]
    lynis = lab.run(NODE, ["sh", "-ec", LYNIS], timeout=900).stdout
    (index,) = re.findall(r"^hardening_index=(\d+)", lynis, re.MULTILINE)
    ports = run("nmap", "-n", "-Pn", "-sT", "--max-retries=1", "-oG", "-", address)
    # Newer versions open many connections to test rate limits. Exit statuses 2 and 3 mean warnings and failures.
    options = re.findall("--skip-rate-test", run("ssh-audit", "--help"))[:1]
    algorithms = run("ssh-audit", "--no-colors", *options, address, accepted=(0, 2, 3))
    return {
        "Lynis hardening index": index,
        "Lynis warnings": ",".join(re.findall(r"^warning\[\]=([\w-]+)", lynis, re.MULTILINE)) or "none",
        "Lynis suggestions": lynis.count("\nsuggestion[]="),
        "ssh-audit failures": algorithms.count("[fail]"),
        "ssh-audit warnings": algorithms.count("[warn]"),
        "nmap open TCP ports (top 1000)": ",".join(re.findall(r"(\d+)/open/", ports)) or "none",
        "posture score": posture["score"],
        "posture findings": len(posture["findings"]),
    }


def compare(lab: Lab, playbooks: list[str]) -> None:
    """Audit a new node, run the playbooks, audit again, and print both."""
    lab.up(1)
    lab.run(NODE, ["sh", "-c", image.INSTALL, "install", "lynis"], timeout=600)
    lab.run(NODE, ["systemd-run", "--unit=web", "busybox", "httpd", "-f", "-p", "8080", "-h", "/srv"])
    before = audit(lab)
    gridtui(lab, "playbook", "run", "--confirm-within=240", *playbooks)
    after = audit(lab)
    print(f"{'':32}{'before':>20} {'after':>20}")
    for name, value in before.items():
        print(f"{name:32}{value!s:>20} {after[name]!s:>20}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--debian", type=int, choices=sorted(image.DEBIAN), default=12)
    parser.add_argument("playbooks", nargs="*", default=list(PLAYBOOKS), metavar="PLAYBOOK")
    options = parser.parse_args()
    print(f"hardening; Debian {options.debian}; {' '.join(options.playbooks)}", flush=True)
    try:
        run(Path(__file__).parents[1] / "tests/needs.sh", "nmap", "ssh-audit", "ssh", "debootstrap", "dockerd")
        lab = Lab(recipe=image.DEBIAN[options.debian], say=narrate, login="root")
        with lab.lock(), tempfile.TemporaryDirectory(prefix="gridtui-hardening-") as state:
            if lab.nodes:
                raise LabError("the lab is in use; fix: run `tests/lab/lab down`, or set another GRIDTUI_LAB_NUMBER")
            os.environ["XDG_STATE_HOME"] = state
            try:
                compare(lab, options.playbooks)
            finally:
                lab.down()
    except LabError as error:
        sys.exit(f"hardening: {error}")


if __name__ == "__main__":
    main()
