"""docs/examples/provision.py turns a bare machine into a node.

The other examples need no lab: tests/fleet/test_sync.py.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from ..program import Program
from ..ssh.openssh import keygen
from .bare import bare_nodes
from .image import ROOT_PASSWORD
from .lab import Lab

EXAMPLE = Path(__file__).parents[2] / "docs" / "examples" / "provision.py"


@pytest.mark.timeout(900)
def test_provision(lab: Lab, tmp_path: Path) -> None:
    with bare_nodes(lab, 1) as bare, Program(tmp_path) as program:
        bare.inventory(tmp_path, key=keygen(tmp_path / "key"), known_hosts=tmp_path / "known_hosts", user="grid")
        (tmp_path / "fingerprints.txt").write_text(f"bare1 {bare.fingerprints('bare1')['ED25519']}\n")
        done = subprocess.run(
            [sys.executable, EXAMPLE, "fingerprints.txt"],
            input=f"{ROOT_PASSWORD}\n",
            capture_output=True,
            text=True,
            cwd=tmp_path,
            env=program.env,
            start_new_session=True,  # without a terminal, getpass reads standard input
        )
        assert (done.returncode, done.stdout) == (0, "<Results 1 changed>\n"), done
        assert program.run("exec", "--", "id -un").stdout.split() == ["bare1:", "grid"]
