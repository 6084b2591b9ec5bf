"""A key that opens `ansible_user`, but not the job login."""

from pathlib import Path

import pytest

from ..program import Program
from ..ssh.openssh import Sshd
from .conftest import calm

pytestmark = [pytest.mark.slow, pytest.mark.needs("sshd")]


@pytest.mark.parametrize(
    ("grid_user", "fix"),
    [("nobody", "provision 'n[1-2]'` to add your key"), ("grid", "put a public key into ~nobody/.ssh/authorized_keys")],
)
def test_doctor_and_jobs_name_the_fix(tmp_path: Path, grid_user: str, fix: str) -> None:
    with Sshd(tmp_path / "sshd", options=["DenyUsers nobody"]) as sshd, Program(tmp_path) as program:
        calm(program)
        lines = [
            f"{sshd.inventory_line(name).strip()} gridtui_job_user=nobody gridtui_grid_user={grid_user}"
            for name in ("n1", "n2")
        ]
        inventory = program.inventory("\n".join(lines), "hosts.ini")
        findings = program.run("-i", inventory, "doctor", "--json").json["findings"]
        [finding] = [finding for finding in findings if finding["name"] == "job limits"]
        assert finding["text"].startswith("n[1-2]: not checked, because the job login fails: permission denied")
        assert fix in finding["fix"]
        assert fix.replace("'n[1-2]'", "n1") in program.run("-i", inventory, "job", "nodes").stdout
