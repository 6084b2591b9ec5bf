"""sshd's `Match` blocks count also if they do not apply to the login that scans."""

from __future__ import annotations

import os
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from gridtui.monitor import posture
from gridtui.monitor.posture.findings import drift
from gridtui.monitor.posture.scan import Scan, from_json, to_json

from ...ssh.openssh import keygen

pytestmark = pytest.mark.needs("sshd")
KEYS_ONLY = "PasswordAuthentication no\n"
CHECKED = ("ssh-password", "ssh-root-password", "ssh-empty-password", "ssh-x11")


def scan_config(folder: Path, config: str) -> Scan:
    """Run the scan's part for sshd as the login `admin`, with the real sshd and this configuration."""
    (file := folder / "sshd_config").write_text(
        f"HostKey {keygen(folder / 'key')}\nKbdInteractiveAuthentication no\n{config}"
    )
    script = posture.script(nonce := posture.new_nonce()).decode()
    functions = script.removesuffix("main\n")
    steps = f"""
        login_user=admin ssh_connection='192.0.2.1 9 192.0.2.2 22'
        print_running_sshd_options() {{ echo -f{file}; }}
        begin_section who; echo 0
        scan_sshd
        begin_section end
    """
    done = subprocess.run(["sh", "-c", functions + steps], capture_output=True, check=True)
    scan = posture.parse(done.stdout, nonce, 0.0)
    assert scan is not None
    return scan


@pytest.mark.skipif(os.geteuid() != 0 or not os.path.isdir("/run/sshd"), reason="`sshd -T` needs root")
@pytest.mark.parametrize(
    ("config", "expected"),
    [
        (KEYS_ONLY + "Match User backup\nX11Forwarding no\n", {}),
        (KEYS_ONLY + "Match Address 10.*\nPasswordAuthentication yes\n", {"ssh-password": "Match Address 10.*"}),
        ("Match User admin\n" + KEYS_ONLY, {"ssh-password": "outside the Match blocks"}),
        (KEYS_ONLY + "Match Group lab\nPermitEmptyPasswords yes\n", {"ssh-empty-password": "Match Group lab"}),
        (KEYS_ONLY + "Match User b\nPasswordAuthentication yes\nAuthenticationMethods publickey,password\n", {}),
        (
            KEYS_ONLY + "PermitRootLogin yes\nMatch User backup\nPasswordAuthentication yes\n",
            {"ssh-password": "Match User backup"},
        ),
        (
            KEYS_ONLY + "Match User root Address 10.*\nPasswordAuthentication yes\nPermitRootLogin yes\n",
            dict.fromkeys(("ssh-password", "ssh-root-password"), "Match User root Address 10.*"),
        ),
        ("PermitRootLogin yes\nMatch User root,admin\n" + KEYS_ONLY, {"ssh-password": "outside the Match blocks"}),
    ],
)
def test_findings_name_the_block(tmp_path: Path, config: str, expected: dict[str, str]) -> None:
    scan = scan_config(tmp_path, config)
    assert scan.sshd.effective
    findings = {finding.id: finding for finding in posture.assess("n", scan).findings if finding.id in CHECKED}
    assert findings.keys() == expected.keys()
    for name, where in expected.items():
        assert findings[name].seen.endswith(f"({where})")
        assert not findings[name].playbook
    assert from_json(to_json(scan)) == scan
    older = replace(scan, sshd=replace(scan.sshd, other_logins=None))
    assert not drift("n", older, scan).worse
