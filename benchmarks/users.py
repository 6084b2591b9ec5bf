"""The CPU time that `gridtui users` costs a node with many accounts: local ones, and those of a real slapd.

    python -m benchmarks.users [--accounts 500] [--sources files nslcd sssd] [--script FILE]

Each account has a home with a key, and is in two of 20 groups. Every tenth has a sudo rule of its own, and sshd has a
Match block. The script runs as root. Its time includes all programs that it starts. The time of the directory's daemon
on the node is shown apart; sssd starts with an empty cache.
"""

from __future__ import annotations

import argparse
import json
import os
from pathlib import Path

from benchmarks import measure
from gridtui.ops.accounts import build_script
from tests.lab import directory
from tests.lab.lab import Lab, narrate

NODE = "node1"
FIRST_UID = 30000
FIRST_GID = 25000
GROUPS = 20
SECONDS_PER_ACCOUNT = 2 / 500
CREATE = """
import os, sys
count, is_local = int(sys.argv[1]), sys.argv[2] == "files"
key = open("/root/.ssh/authorized_keys").read()
def append(path, line):
    with open(path, "a") as file:
        print(line, file=file)
for uid in range(30000, 30000 + count):
    home = f"/home/{uid}"
    os.makedirs(f"{home}/.ssh", 0o700)
    append(f"{home}/.ssh/authorized_keys", key)
    for path in (home, f"{home}/.ssh", f"{home}/.ssh/authorized_keys"):
        os.chown(path, uid, 20000)
    if uid % 10 == 0:
        append(f"/etc/sudoers.d/user{uid}", f"user{uid} ALL=(ALL) NOPASSWD: ALL")
    if is_local:
        append("/etc/passwd", f"user{uid}:x:{uid}:20000::{home}:/bin/bash")
        append("/etc/shadow", f"user{uid}:*:20000:0:99999:7:::")
append("/etc/sudoers.d/groups", "%group0 ALL=(ALL) ALL")
append("/etc/ssh/sshd_config", "Match Group group1\\nPasswordAuthentication no")
"""
MEASURE = """
import glob, json, os, resource, subprocess
def read_daemons():
    ticks = 0
    for path in glob.glob("/proc/[0-9]*/stat"):
        try:
            fields = open(path).read().split()
        except OSError:  # the process has ended
            continue
        if fields[1].startswith(("(nslcd", "(sssd")):
            ticks += int(fields[13]) + int(fields[14])
    return ticks / os.sysconf("SC_CLK_TCK")
before = read_daemons()
output = subprocess.run(["sh", "/srv/script"], capture_output=True, text=True).stdout
usage = resource.getrusage(resource.RUSAGE_CHILDREN)
print(json.dumps([usage.ru_utime + usage.ru_stime, read_daemons() - before, output.count("SHA256:")]))
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--accounts", type=int, default=500)
    parser.add_argument("--sources", nargs="+", choices=["files", "nslcd", "sssd"], default=["files", "nslcd", "sssd"])
    parser.add_argument("--script", type=Path, help="measure this script instead, such as that of another release")
    options = parser.parse_args()
    script = options.script.read_text() if options.script else build_script()

    print(f"users; {measure.machine()}; load {os.getloadavg()[0]:.1f} before")
    lab = Lab(recipe=directory.IMAGE, say=narrate)
    with lab.lock(timeout=60):
        try:
            for source in options.sources:
                lab.remake()
                prepare(lab, source, options.accounts)
                report(lab, script, source, options.accounts)
        finally:
            lab.down()


def prepare(lab: Lab, source: str, count: int) -> None:
    lab.run(NODE, ["python3", "-c", CREATE, str(count), source], timeout=600)
    uids = range(FIRST_UID, FIRST_UID + count)
    members = {
        number: [f"user{uid}" for uid in uids if number in (uid % GROUPS, uid // GROUPS % GROUPS)]
        for number in range(GROUPS)
    }
    if source == "files":
        lines = [f"group{number}:x:{FIRST_GID + number}:{','.join(names)}" for number, names in members.items()]
        directory.run(lab, NODE, directory.write(">/etc/group", "\n".join(lines)))
        return

    entries = [directory.format_account(f"user{uid}", uid) for uid in uids]
    for number, names in members.items():
        entries.append(directory.format_group(f"group{number}", FIRST_GID + number, names))
    directory.start_server(lab, NODE, entries)
    use_directory = directory.use_nslcd if source == "nslcd" else directory.use_sssd
    use_directory(lab, NODE, NODE)


def report(lab: Lab, script: str, source: str, count: int) -> None:
    directory.run(lab, NODE, directory.write("/srv/script", script))
    output = lab.run(NODE, ["python3", "-c", MEASURE], timeout=1200).stdout
    seconds, daemon_seconds, keys = json.loads(output)
    assert keys >= count, f"the script has found only {keys} keys"
    print(f"  {count:,} accounts from {source}: {seconds:.2f} s of CPU, and {daemon_seconds:.2f} s in the daemon")
    measure.check_target("seconds of CPU", seconds + daemon_seconds, SECONDS_PER_ACCOUNT * count)


if __name__ == "__main__":
    main()
