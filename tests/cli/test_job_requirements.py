"""`gridtui job submit --requirements`."""

from __future__ import annotations

import hashlib
import shutil
import zipfile
from collections.abc import Iterator

import pytest

from gridtui.jobs.functions.environments import Environment
from gridtui.jobs.model import Mount, Spec

from .. import leftovers
from ..program import Program

pytestmark = pytest.mark.timeout(120)

SCRIPT = """\
#!/usr/bin/env python3
import subprocess, sys
import gridtui_number
print(gridtui_number.NUMBER, *sys.argv[1:], flush=True)
subprocess.run(["python", "-c", "import gridtui_number"], check=True)
"""
FILE = """\
defaults: {requirements: requirements.txt}
jobs:
  script: {script: train.py, arguments: [a b, c]}
  command: {run: "python train.py d", inputs: [train.py]}
"""


@pytest.fixture
def number(program: Program) -> Iterator[Program]:
    """A lock file for one local wheel, and an inventory with this machine and an unreachable node."""
    wheel = program.folder / "gridtui_number-1.0-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as file:
        file.writestr("gridtui_number.py", "NUMBER = 42\n")
        about = "gridtui_number-1.0.dist-info/"
        file.writestr(f"{about}METADATA", "Metadata-Version: 2.1\nName: gridtui-number\nVersion: 1.0\n")
        file.writestr(f"{about}WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        file.writestr(f"{about}RECORD", "")
    digest = hashlib.sha256(wheel.read_bytes()).hexdigest()
    (program.folder / "requirements.txt").write_text(
        f"--no-index\n--find-links {program.folder}\ngridtui-number==1.0 \\\n    --hash=sha256:{digest}\n"
    )
    (program.folder / "train.py").write_text(SCRIPT)
    program.inventory(
        "all:\n  vars: {gridtui_slots: 4}\n  hosts:\n    here: {ansible_connection: local}\n"
        "    dead: {ansible_host: 127.0.0.1, ansible_port: 1}\n"
    )
    yield program
    for path in leftovers.environments(program.folder):
        shutil.rmtree(path)
    left = leftovers.end(program.folder)
    assert not left, left


def test_scripts_and_commands_have_their_packages(number: Program) -> None:
    (number.folder / "jobs.yaml").write_text(FILE)
    done = number.run("job", "submit", "--wait", "-f", "jobs.yaml")
    assert (done.status, done.stdout) == (0, "1\n2\n"), done
    assert done.stderr.startswith("skipping nodes without the Python environment: dead: ")
    assert number.run("job", "logs", "1", "2").stdout == "--- 1\n42 a b c\n--- 2\n42 d\n"


def test_nothing_is_submitted_if_installation_fails_everywhere(number: Program) -> None:
    lock = number.folder / "requirements.txt"
    lock.write_text(lock.read_text().replace("sha256:", "sha256:0")[:-2])
    done = number.run("job", "submit", "--requirements", lock, "train.py")
    assert (done.status, done.stdout) == (2, "")
    assert "cannot create the Python environment: here: ERROR: THESE PACKAGES DO NOT MATCH THE HASHES" in done.stderr
    assert number.run("job", "list", "--json").json["jobs"] == []


@pytest.mark.parametrize(
    ("command", "run"),
    [
        ("python x.py", "#!/e/run /bin/sh\npython x.py"),
        ("#!/usr/bin/env python3\r\nx\r\n", "#!/e/run /usr/bin/env python3\nx\n"),
        ("#! /bin/bash -e", "#!/e/run /bin/bash -e\n"),
    ],
)
def test_the_interpreter_runs_within_the_environment(command: str, run: str) -> None:
    spec = Environment(Mount("/e"), "n[1-2]").equip(Spec(command, where="@a"))
    assert (spec.command, spec.where, spec.sandbox.mounts) == (run, "(@a) & (n[1-2])", (Mount("/e"),))
