"""What a user can do to their own log.

This follows the manual's description of the format, and uses none of gridtui's code.
"""

import hashlib
import json
import subprocess


def sign(key, statement):
    argv = ["ssh-keygen", "-Y", "sign", "-n", "gridtui-audit", "-f", str(key)]
    return "".join(
        subprocess.run(argv, input=statement, text=True, capture_output=True, check=True).stdout.splitlines()[1:-1]
    )


def rewrite_log(path, key, old, new):
    """Replace text, and repair the chain and the signatures."""
    lines = []
    previous = ""
    for line in path.read_text().splitlines():
        body, signature = line.split("\t")
        entry = {**json.loads(body.replace(old, new)), "prev": previous}
        body = json.dumps(entry, separators=(",", ":"))
        previous = hashlib.sha256(f"{body}\n".encode()).hexdigest()
        signature = signature if signature == "-" else sign(key, f"{entry['log']} {entry['number']} {previous}\n")
        lines.append(f"{body}\t{signature}\n")
    path.write_text("".join(lines))
