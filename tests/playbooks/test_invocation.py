"""The invocation of ansible-playbook: host keys, user overrides, secrets and batches."""

from __future__ import annotations

import shlex
import subprocess
from pathlib import Path

import pytest

from gridtui.errors import UsageError
from gridtui.playbooks import batches, invocation
from gridtui.settings import SshSettings


@pytest.fixture(autouse=True)
def _no_ansible_of_the_user(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("ANSIBLE_CONFIG", "ANSIBLE_PIPELINING", "ANSIBLE_SSH_ARGS"):
        monkeypatch.delenv(name, raising=False)


def environment(**options: object) -> dict[str, str]:
    return invocation.build_environment(Path("/run/x"), "20260101T000000-abcd", SshSettings(), **options)  # type: ignore[arg-type]


@pytest.mark.invariant
def test_host_key_checking_cannot_be_disabled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ANSIBLE_HOST_KEY_CHECKING", "False")
    monkeypatch.setenv("ANSIBLE_SSH_ARGS", "-o StrictHostKeyChecking=no -o Compression=yes")
    found = environment()
    assert found["ANSIBLE_HOST_KEY_CHECKING"] == "True"
    words = shlex.split(found["ANSIBLE_SSH_ARGS"])
    assert words.index("StrictHostKeyChecking=yes") < words.index("StrictHostKeyChecking=no")
    assert "Compression=yes" in words


@pytest.mark.parametrize(
    ("ssh", "expected"),
    [
        (SshSettings(), ["StrictHostKeyChecking=yes"]),
        (SshSettings(host_keys="accept-new"), ["StrictHostKeyChecking=accept-new"]),
        (SshSettings(config="none"), ["-F", "none"]),
        (SshSettings(config="/a b/c"), ["-F", "/a b/c"]),
        (SshSettings(known_hosts="/k h%"), ['UserKnownHostsFile="/k h%%"']),
    ],
)
def test_settings_reach_ssh(ssh: SshSettings, expected: list[str]) -> None:
    words = shlex.split(invocation.build_ssh_args(ssh))
    assert all(word in words for word in expected), words


def test_settings_reach_the_ssh_of_a_jump_host(tmp_path: Path) -> None:
    """It gets the file of `-F`, and no other option."""
    (tmp_path / "own config").write_text("Host inner\n  ProxyJump gate\nHost gate\n  Port 7\n")
    ssh = invocation.with_jump_hosts(tmp_path, SshSettings(config=str(tmp_path / "own config"), known_hosts="/k h%"))
    seen = subprocess.run(["ssh", "-G", "-F", ssh.config, "gate"], capture_output=True, text=True, check=True).stdout
    assert {"port 7", "userknownhostsfile /k h%", "stricthostkeychecking true"} <= set(seen.splitlines())
    ssh = invocation.with_jump_hosts(tmp_path, SshSettings())  # HOME is not where ssh looks
    seen = subprocess.run(["ssh", "-G", "-F", ssh.config, "gate"], capture_output=True, text=True, check=True).stdout
    assert f"userknownhostsfile {Path.home()}/.ssh/known_hosts " in seen


def test_user_settings_override_the_defaults(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    assert environment()["ANSIBLE_PIPELINING"] == "True"
    (tmp_path / "ansible.cfg").write_text("[ssh_connection]\npipelining = false\n")
    assert "ANSIBLE_PIPELINING" not in environment()
    monkeypatch.setenv("ANSIBLE_PIPELINING", "0")
    assert environment()["ANSIBLE_PIPELINING"] == "0"


def test_the_stored_environment_has_no_secrets() -> None:
    found = {
        "ANSIBLE_BECOME_PASSWORD": "x",
        "ANSIBLE_VAULT_PASSWORD_FILE": "x",
        "AWS_SECRET": "x",
        "ANSIBLE_PIPELINING": "True",
    }
    assert invocation.strip_secrets(found) == {"ANSIBLE_PIPELINING": "True"}


def test_forks() -> None:
    assert invocation.choose_forks(3) == 3
    assert invocation.choose_forks(100_000) < 100_000
    assert invocation.choose_forks(3, 50) == 50


@pytest.mark.parametrize(
    ("count", "sizes", "expected"),
    [
        (0, (), []),
        (5, (), [5]),
        (5, ("1", "10%", "100%"), [1, 1, 3]),
        (100, ("1", "10%", "100%"), [1, 10, 89]),
        (5, ("2",), [2, 2, 1]),
        (2, ("7",), [2]),
    ],
)
def test_batches(count: int, sizes: tuple[str, ...], expected: list[int]) -> None:
    nodes = [f"n{number}" for number in range(count)]
    parts = batches.split(nodes, sizes)
    assert [len(part) for part in parts] == expected
    assert [name for part in parts for name in part] == nodes


@pytest.mark.parametrize("text", ["", "0", "1,", "101%", "-1", "a", "1;2", "0%"])
def test_invalid_batch_sizes(text: str) -> None:
    with pytest.raises(UsageError):
        batches.parse(text)
