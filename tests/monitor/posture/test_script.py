"""The scan script, run on this machine in dash and busybox."""

from __future__ import annotations

import re
import subprocess
import time
from pathlib import Path

import pytest

from gridtui.monitor import posture
from gridtui.monitor.posture.protocol import split_sections
from gridtui.monitor.posture.scan import Firewall

SHELLS = (("dash",), ("busybox", "sh"), ("bash", "--posix"))


def ask(*shell: str, path: str = "", **options: object) -> tuple[str, bytes]:
    nonce = posture.new_nonce()
    text = posture.script(nonce, **options)  # type: ignore[arg-type]
    if path:
        text = text.replace(
            b"\nPATH=/usr/sbin:/usr/bin:/sbin:/bin:/usr/local/sbin:/usr/local/bin:$PATH\n", f"\nPATH={path}\n".encode()
        )
    words = [*shell, "-c", 'q=$(cat); eval "$q"']
    done = subprocess.run(words, input=text, capture_output=True, timeout=120, check=True)
    assert done.stderr == b""
    return nonce, done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("shell", SHELLS, ids=lambda shell: shell[0])
def test_each_shell_answers_every_part(shell: tuple[str, ...]) -> None:
    nonce, text = ask(*shell)
    assert len(text) < posture.LIMIT / 4
    found, refused = split_sections(text, nonce)
    parts = {name.split(".")[0] for name in (*found, *refused)}
    wanted = {
        "who",
        "os",
        "container",
        "ports",
        "sshd",
        "firewall",
        "updates",
        "automatic",
        "clock",
        "accounts",
        "sudo",
        "writable",
        "mac",
        "sysctls",
        "ids",
        "reboot",
        "lynis",
        "services",
        "cost",
        "end",
    }
    assert parts == wanted
    answer = posture.parse(text, nonce, time.time())
    assert answer is not None and answer.user and answer.cpu is not None
    assert posture.assess("here", answer).score is not None


def test_bare_busybox_answers(tmp_path: Path) -> None:
    """A node with nothing else: no ss, no systemd, no package manager that is known, no nft."""
    done = subprocess.run(["busybox", "--install", "-s", str(tmp_path)], capture_output=True, check=True)
    assert done.returncode == 0
    (tmp_path / "sudo").unlink(missing_ok=True)
    nonce, text = ask("busybox", "sh", path=str(tmp_path))
    answer = posture.parse(text, nonce, time.time())
    assert answer is not None
    assert not hasattr(answer.ports, "why")
    assert posture.assess("here", answer).score is not None


def test_script_arguments_are_validated() -> None:
    with pytest.raises(ValueError, match="invalid nonce or checksum"):
        posture.script("0; rm -rf /")
    with pytest.raises(ValueError, match="invalid nonce or checksum"):
        posture.script("00", services="$(id)")
    assert re.fullmatch(r"[0-9a-f]{16}", posture.new_nonce())


@pytest.mark.slow
def test_a_hostile_login_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """SSH_CONNECTION is influenced by the client, and login names can come from a directory service."""
    monkeypatch.setenv("SSH_CONNECTION", "$(touch /tmp/owned) ; 1 2 3")
    monkeypatch.setenv("U", "x'; echo owned; '")
    monkeypatch.setenv("IFS", "/")
    nonce, text = ask("dash")
    found, _ = split_sections(text, nonce)
    assert found["who"].split(b"\n")[1] == b"root"
    assert b"owned" not in text


def install_programs(folder, programs):
    """Fill a folder with BusyBox's programs, and with these fake ones, whose shell code is given by name."""
    subprocess.run(["busybox", "--install", "-s", str(folder)], check=True)
    for name, text in programs.items():
        (folder / name).unlink(missing_ok=True)  # it may be a link to BusyBox, which writing would overwrite
        (folder / name).write_text(f"#!/bin/sh\n{text}\n")
        (folder / name).chmod(0o755)


def test_docker_behind_ufw_without_nft(tmp_path: Path) -> None:
    iptables = """case $* in
        -V) echo 'v1.8.11 (nf_tables)' ;;
        *INPUT) echo '-P INPUT DROP' ;;
        *nat*) echo '-A DOCKER ! -i docker0 -p tcp -m tcp --dport 8080 -j DNAT --to-destination x' ;;
    esac"""
    install_programs(tmp_path, {"iptables": iptables, "ip6tables": iptables, "id": "echo 0"})
    nonce, output = ask("dash", path=str(tmp_path))
    answer = posture.parse(output, nonce, 0.0)
    assert answer is not None and answer.firewall == Firewall(True, True, "iptables, ip6tables")
    assert [(port.address, port.port) for port in answer.published or ()] == [("0.0.0.0", 8080), ("::", 8080)]
    assert posture.from_json(posture.to_json(answer)) == answer


def scan_with_files(folder, files, programs):
    """Scan with bare BusyBox and these programs. The files take the place of the system's, by absolute path."""
    install_programs(folder, programs)
    nonce = posture.new_nonce()
    text = re.sub(r"(?m)^PATH=.*", f"PATH={folder}", posture.script(nonce).decode())
    for number, (path, content) in enumerate(files.items()):
        (folder / str(number)).write_text(content)
        text = text.replace(path, str(folder / str(number)))
    output = subprocess.check_output(["dash", "-c", 'eval "$(cat)"'], input=text.encode(), timeout=120)
    return posture.parse(output, nonce, 0.0)


def test_selinux_is_read_from_a_file_without_a_newline(tmp_path):
    scan = scan_with_files(tmp_path, {"/sys/fs/selinux/enforce": "0"}, {})
    assert "selinux-permissive" in [finding.id for finding in posture.assess("here", scan).findings]


def test_dnf_automatic_is_on_if_its_settings_apply_updates(tmp_path):
    programs = {"dnf": "", "rpm": "", "systemctl": 'if [ "$2" = dnf-automatic.timer ]; then echo enabled; fi'}
    scan = scan_with_files(tmp_path, {"/etc/dnf/automatic.conf": "[commands]\napply_updates = yes\n"}, programs)
    assert scan.automatic.on


@pytest.mark.parametrize("folder", ["/etc/pam.d", "/etc/ssh", "/etc/ssh/sshd_config.d", "/usr/lib/systemd/system"])
def test_a_file_that_everybody_may_change_is_found(tmp_path, folder):
    stand_in = tmp_path / "folder"
    stand_in.mkdir()
    for name, mode in (("open", 0o666), ("closed", 0o664)):
        (stand_in / name).touch()
        (stand_in / name).chmod(mode)
    nonce = posture.new_nonce()
    text = re.sub(rf"(?<= ){folder}(?=[ '])", str(stand_in), posture.script(nonce).decode())

    output = subprocess.check_output(["dash", "-c", 'eval "$(cat)"'], input=text.encode(), timeout=120)

    writable = posture.parse(output, nonce, 0.0).writable
    assert [path for path in writable if path.startswith(str(stand_in))] == [f"{stand_in}/open"]


@pytest.mark.parametrize("include", ["Include {}/more/*.conf", 'include=/none "{}/more/a b.conf"'])
def test_match_blocks_are_found_in_all_included_files(tmp_path, include):
    (tmp_path / "more").mkdir()
    (tmp_path / "more/a b.conf").write_text(f"Include {tmp_path}/inner\n")
    block = "Match Address 10.0.0.1\nPermitRootLogin yes\nPasswordAuthentication yes\n"
    (tmp_path / "inner").write_text(f"{block}Include {tmp_path}/inner\n")
    settings = "permitrootlogin no\npasswordauthentication no\nkbdinteractiveauthentication no\n"
    settings += "usepam yes\nauthenticationmethods any\n"
    main = settings + include.format(tmp_path)

    scan = scan_with_files(tmp_path, {"/etc/ssh/sshd_config": main}, {"sshd": f"echo '{settings}'"})

    assert "ssh-root-password" in [finding.id for finding in posture.assess("here", scan).findings]


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("X11Fowarding no", "Bad configuration option: X11Fowarding"),
        ("PermitRootLogin yes please", "line 2"),
        ("Ciphers none-such", "Bad SSH2 cipher spec"),
        ("HostKey /none", None),
    ],
)
def test_a_configuration_that_sshd_rejects_is_a_finding(tmp_path, line, error):
    files = {"/etc/ssh/sshd_config": f"RSAAuthentication yes\n{line}\n"}
    scan = scan_with_files(tmp_path, files, {"sshd": f'exec /usr/sbin/sshd -f {tmp_path}/0 "$@"'})

    evidence = {finding.id: finding.seen for finding in posture.assess("here", scan).findings}
    if error:
        assert error in evidence["ssh-config"]
    else:
        assert "ssh-config" not in evidence
