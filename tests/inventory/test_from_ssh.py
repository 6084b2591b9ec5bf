"""Inventories made of ssh_config and known_hosts, with the real `ssh -G`.

The result is read by our reader and by Ansible.
"""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
import yaml

from gridtui import inventory
from gridtui.errors import InventoryError
from gridtui.inventory.from_ssh import import_hosts

from . import peer


@pytest.mark.needs("ssh")
def test_include_match_tokens_and_wildcards(tmp_path: Path) -> None:
    (tmp_path / "more").mkdir()
    (tmp_path / "more" / "1.conf").write_text("Host included\n  ProxyCommand ssh -W '%h:%p' gw\n")
    config = tmp_path / "config"
    config.write_text(
        f"""
        # a comment
        Include {tmp_path}/more/*.conf {tmp_path}/not-there
        Host a b !c *.example.net
            HostName 10.0.0.1
            User someone-else
            Port=2222
            IdentityFile "~/.ssh/key of mine"
        Match originalhost m1,m2 exec "true"
            ProxyJump bastion
            HostName %h.example.net
        Match host nobody exec "false"
            Port 1
        host "-bad" q
        Host *
            ServerAliveInterval 5
        """
    )
    known = tmp_path / "known_hosts"
    known.write_text(
        "# comment\n10.0.0.1 ssh-ed25519 AAAA\n10.0.0.9,web9 ssh-ed25519 AAAA\n"
        "[web8]:2200,[10.0.0.8]:2200 ssh-ed25519 AAAA\n"
        "2001:db8::2 ssh-ed25519 AAAA\n|1|xxx|yyy ssh-rsa AAA\n|1|xx2|yyy ssh-rsa AAA\n"
        "@revoked bad ssh-rsa AAA\n*.x ssh-rsa AAA\n"
    )
    text = import_hosts(config, known)
    assert "2 hashed name(s)" in text
    assert "pattern *.example.net" in text
    assert "begins with `-`" in text
    file = tmp_path / "inventory.yaml"
    file.write_text(text)
    loaded = inventory.load([file])
    assert loaded.groups["ssh_config"] == ("included", "a", "b", "m1", "m2", "nobody", "q")
    assert loaded.groups["known_hosts"] == ("web9", "web8", "2001:db8::2")
    first = loaded.nodes["a"]
    assert (first.address, first.port, first.user) == ("10.0.0.1", 2222, "someone-else")
    assert first.identity == str(Path.home() / ".ssh" / "key of mine")
    jumping = loaded.nodes["m1"]
    assert (jumping.address, jumping.ssh_options["proxyjump"]) == ("m1.example.net", "bastion")
    assert loaded.nodes["included"].ssh_options["proxycommand"] == "ssh -W '%h:%p' gw"
    assert loaded.nodes["nobody"].port is None
    assert loaded.nodes["web8"].port == 2200
    assert loaded.nodes["q"].vars == {}
    assert peer.ours(loaded) == peer.theirs([file], tmp_path)


CODE_HOSTS = [
    "github.com",
    "[ssh.github.com]:443",
    "gitlab.com",
    "bitbucket.org",
    "codeberg.org",
    "git.sr.ht",
    "ssh.dev.azure.com",
    "vs-ssh.visualstudio.com",
    "hf.co",
    "git-codecommit.eu-west-1.amazonaws.com",
    "GitHub.com",
]
MACHINES = [
    "notgithub.com",
    "git.example.net",
    "gitlab.example.net",
    "ec2-192-0-2-1.compute.amazonaws.com",
    "192.0.2.1",
]


def test_code_hosts_are_left_out_of_known_hosts(tmp_path: Path) -> None:
    known = tmp_path / "known_hosts"
    lines = [f"{name} ssh-ed25519 {name}" for name in CODE_HOSTS + MACHINES]
    known.write_text("\n".join(["192.0.2.9 ssh-ed25519 github.com", *lines]))
    text = import_hosts(Path("/dev/null"), known)
    assert list(yaml.safe_load(text)["all"]["children"]["known_hosts"]["hosts"]) == MACHINES
    for name in (*CODE_HOSTS, "192.0.2.9"):
        assert f"# skipped: {name.removeprefix('[').removesuffix(']:443')} (code host)\n" in text


@pytest.mark.needs("ssh")
def test_code_hosts_are_left_out_of_ssh_config(tmp_path: Path) -> None:
    config = tmp_path / "config"
    known = tmp_path / "known_hosts"
    config.write_text(
        "Host work\n HostName github.com\nHost forge\n HostName git.example.net\n User git\n"
        "Host gitlab.example.net\n User admin\n"
    )
    known.write_text("git.example.net ssh-ed25519 AAAA\n")
    text = import_hosts(config, known)
    assert yaml.safe_load(text)["all"]["children"] == {
        "ssh_config": {"hosts": {"gitlab.example.net": {"ansible_user": "admin"}}},
        "known_hosts": {},
    }
    assert "# skipped: work (code host)\n# skipped: forge (code host: its user is git)\n" in text


def test_without_machines_it_is_an_example_to_complete(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    text = import_hosts()
    file = tmp_path / "inventory.yaml"
    file.write_text(text)
    loaded = inventory.load([file])
    assert not loaded.nodes
    assert peer.ours(loaded) == peer.theirs([file], tmp_path)
    file.write_text(text.replace("#web1", "web1"))
    assert inventory.load([file]).nodes["web1"].address == "192.0.2.10"


def test_explicit_file_must_exist(tmp_path: Path) -> None:
    with pytest.raises(InventoryError, match="cannot be read"):
        import_hosts(tmp_path / "none")


@pytest.mark.needs("ssh")
def test_ssh_config_error_is_reported(tmp_path: Path) -> None:
    config = tmp_path / "config"
    config.write_text("Host a\n  NoSuchOption 5\n")
    with pytest.raises(InventoryError, match=r"(?i)nosuchoption"):
        import_hosts(config, tmp_path / "config")


@pytest.mark.needs("ssh")
def test_include_loop_terminates(tmp_path: Path) -> None:
    config = tmp_path / "config"
    config.write_text(f"Include {config}\nHost a\n")
    with pytest.raises(InventoryError, match="recursive"):
        import_hosts(config, config)


@pytest.mark.slow
def test_ctrl_c_ends_programs_of_match_exec(tmp_path: Path) -> None:
    config = tmp_path / "config"
    config.write_text(f'Host a\nMatch exec "touch {tmp_path}/begun; sleep 15"\n')
    code = (
        "from pathlib import Path; from gridtui.inventory import from_ssh; "
        f"from_ssh.import_hosts(Path({str(config)!r}), Path('/dev/null'))"
    )
    with subprocess.Popen([sys.executable, "-c", code], stderr=subprocess.PIPE) as process:
        while not (tmp_path / "begun").exists():
            time.sleep(0.05)
        process.send_signal(signal.SIGINT)
        _, errors = process.communicate(timeout=8)
    assert b"KeyboardInterrupt" in errors
