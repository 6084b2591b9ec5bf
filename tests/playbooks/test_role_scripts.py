"""The roles' scripts on systems that the lab lacks, with a temporary root directory and fake programs."""

from __future__ import annotations

import hashlib
import json
import os
import re
import runpy
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

ROLES = Path(__file__).parents[2] / "playbooks" / "roles"
TOOLS = ("sh", "awk", "cat", "chmod", "cut", "date", "getconf", "grep", "head", "install", "mkdir", "mktemp", "mv")
RECORD_SCRIPT = "record/adopted.sh record/record.sh"
BPF = "kernel.unprivileged_bpf_disabled"


class FakeNode:
    def __init__(self, root: Path) -> None:
        self.root = root
        (root / "bin").mkdir()
        for tool in (*TOOLS, "rm", "sed", "sha256sum", "sort", "timeout", "tr", "wc", "xargs"):
            (root / "bin" / tool).symlink_to(shutil.which(tool) or tool)

    def file(self, name: str, text: str = "") -> Path:
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text + "\n")
        return path

    def program(self, name: str, script: str) -> None:
        # It may be a link to the system's program, which writing would overwrite.
        (self.root / "bin" / name).unlink(missing_ok=True)
        self.file(f"bin/{name}", f"#!/bin/sh\n{script}").chmod(0o755)

    def relocate(self, text: str) -> str:
        """A script or module with its paths below the temporary root."""
        text = re.sub(r"(?m)^PATH=.*", "", text).replace('"/run"', f'"{self.root}"')
        return re.sub(
            r"(?<![\w}])/(?=(etc|proc|run|sys|usr|var|boot|efi|lib/modules|dev/shm|tmp/gridtui)/"
            r"|home/\*|dev/nvidia|\.dockerenv)",
            f"{self.root}/",
            text,
        )

    def run(self, script: str, *words: str, status: int = 0, **variables: str) -> str:
        text = self.relocate("".join((ROLES / name.replace("/", "/files/")).read_text() for name in script.split()))
        env = {"PATH": f"{self.root}/bin", **variables}
        done = subprocess.run(
            ["sh", "-c", text, script, *words], input="", env=env, capture_output=True, text=True, check=False
        )
        assert done.returncode == status, done.stderr
        return (done.stderr if status else done.stdout).replace(str(self.root), "")


@pytest.fixture
def node(tmp_path: Path) -> FakeNode:
    return FakeNode(tmp_path)


@pytest.mark.parametrize(
    ("version", "option"),
    [
        ("Aide 0.15.1", "database"),
        ("Aide 0.16", "database"),
        ("Aide 0.17.3", "database_in"),
        ("AIDE 0.19.1", "database_in"),
    ],
)
def test_aide_gets_the_option_of_its_version(node: FakeNode, version: str, option: str) -> None:
    node.file("etc/gridtui/aide.conf")
    node.file("var/lib/gridtui/ids/ids")
    node.program("aide", f'if [ "$1" = --version ]; then echo {version} >&2; else grep ^{option}= >aide.db.new; fi')
    assert "made a baseline" in node.run("ids/ids.sh", "apply", "0", "keep", "", BANS="0", FILES="1", AUDIT="none")
    assert (node.root / "usr/local/etc/aide.conf").read_text().startswith(f"{option}=file:")


def test_exemptions_of_an_earlier_release_are_found(node: FakeNode) -> None:
    node.file("run/systemd/system/unit")
    node.file("etc/fail2ban/jail.d/gridtui.local", "ignoreip = 192.0.2.1 127.0.0.0/8 ::1 2001:db8::1")
    assert node.run("ids/ids.sh", "look").partition("controllers=")[2].split() == ["192.0.2.1", "2001:db8::1"]


def test_only_single_unprotected_addresses_are_shared() -> None:
    bannable = runpy.run_path(str(ROLES / "ids/filter_plugins/ids_addresses.py"))["bannable"]
    invalid = ["", "--all", "0.0.0.0/0", "example.org", "192.0.2.256", "192.0.2.3 x", "127.0.0.1", "::", "fe80::1"]
    protected = ["198.51.100.7", "::ffff:198.51.100.7", "2001:DB8:0::1"]
    reports = [invalid, protected, ["192.0.2.9", "2001:db8::2"], ["192.0.2.9"]]
    assert bannable(reports, ["198.51.100.0/24", "2001:db8::1"]) == ["192.0.2.9", "2001:db8::2"]
    assert len(bannable([[f"2001:db8::{n}" for n in range(999)]], [])) == 200


@pytest.mark.parametrize(
    ("needs_restarting", "installed", "why"),
    [
        (None, 900, ""),
        (None, 2000, "glibc was updated after the last boot"),
        ("echo No such command >&2; exit 1", 900, ""),
        ("echo Reboot should not be necessary.", 2000, ""),
        ("echo Reboot is required; exit 1", 900, "required by updates (needs-restarting -r)"),
        ("echo '  * kernel'; echo Reboot is required; exit 1", 900, ""),  # no other kernel boots next
    ],
)
def test_a_needed_reboot_on_red_hat(node: FakeNode, needs_restarting: str | None, installed: int, why: str) -> None:
    node.file("proc/stat", "btime 1000")
    node.file("proc/1/stat", "1 (systemd) S" + " 5" * 30)
    node.program("rpm", f"echo package kernel-rt is not installed; echo {installed}:glibc")
    if needs_restarting:
        node.program("needs-restarting", needs_restarting)
    assert node.run("reboot/next_boot.sh reboot/reboot.sh", "look").splitlines()[-1] == f"why={why}"


@pytest.mark.parametrize("version", [3, 4])
def test_the_apparmor_profile_is_written_only_where_it_parses(node: FakeNode, version: int) -> None:
    node.file("proc/sys/kernel/apparmor_restrict_unprivileged_userns", "0")
    node.program("id", "echo 1000")
    node.program("apparmor_parser", f'grep -q abi/{version} "$3"')
    lines = node.run("sandbox/look.sh", "grid", "90", "80", "50", "50", "65536").splitlines()
    is_removed = "remove /etc/apparmor.d/gridtui-bwrap" in lines
    assert ("todo apparmor" in lines, is_removed) == (version == 4, version == 3)


@pytest.mark.parametrize("limit", ["0", "15000"])
def test_the_sandbox_takes_no_sysctls_from_files_of_other_users(node, limit):
    node.file("proc/sys/user/max_user_namespaces", limit)
    node.program("id", "echo 1000")
    node.program("mktemp", f"echo {node.file('temp')}")
    node.file("temp.2", "kernel.planted = 1")
    output = node.run("sandbox/look.sh", "grid", "90", "80", "50", "50", "65536")
    assert "planted" not in output
    assert ("user.max_user_namespaces = 15000" in output) == (limit == "0")


@pytest.mark.parametrize(("now", "container", "settable"), [("0", False, [BPF]), ("1", False, []), ("0", True, [])])
def test_locked_and_host_sysctls_are_left_out(node: FakeNode, now: str, container: bool, settable: list[str]) -> None:
    node.file("proc/sys/" + BPF.replace(".", "/"), now)
    node.program("systemd-detect-virt", f"exit {int(not container)}")
    output = node.run("base/base.sh", "look", "", f"{BPF}=2\nfs.missing=1")
    assert re.findall("sysctl (.*)", output) == settable


def test_sysctls_get_their_first_values_back(node: FakeNode) -> None:
    node.file("var/lib/gridtui/record/base/files")
    files = [node.file("proc/sys/kernel/a", "0"), node.file("proc/sys/net/eth0.5/b", "1")]

    def after(*words: str) -> list[int]:
        node.run("base/base.sh", *words)
        return [int(file.read_text()) for file in files]

    assert after("apply", "1", "grid", "keep", "", "kernel.a=2\nnet.*.b=0") == [0, 1]
    assert after("apply", "0", "grid", "keep", "", "kernel.a=2\nnet.*.b=0") == [2, 0]
    assert after("apply", "0", "grid", "keep", "", "kernel.a=1") == [1, 1]
    assert after("apply", "0", "grid", "keep", "", "kernel.a=3\nkernel.*=4") == [3, 1]
    assert after("undo", "0", "grid") == [0, 1]


def test_keys_are_added_unless_they_are_to_be_replaced(node: FakeNode) -> None:
    file = node.file("home/.ssh/authorized_keys", "ssh-rsa AAAAown")
    node.program("getent", f"echo grid:x:1:1::{node.root}/home:")
    node.program("runuser", 'shift 3; exec "$@"')

    def after(mode: str, key: str) -> list[str]:
        node.run("base/base.sh", "apply", "0", "grid", mode, key, "")
        return [line for line in file.read_text().splitlines() if line[0] != "#"]

    after("add", "ssh-rsa AAAAa ann")
    after("add", "ssh-rsa AAAAb bob")
    assert after("add", "restrict ssh-rsa AAAAa") == ["ssh-rsa AAAAown", "restrict ssh-rsa AAAAa", "ssh-rsa AAAAb bob"]
    assert "and loses them: restrict\n" in node.run("base/base.sh", "apply", "1", "grid", "add", "ssh-rsa AAAAa", "")
    assert after("replace", "ssh-rsa AAAAb") == ["ssh-rsa AAAAown", "ssh-rsa AAAAb"]


def test_undo_refuses_a_user_with_running_work(node: FakeNode) -> None:
    node.file("var/lib/gridtui/record/base/users", "grid")
    node.program("id", "echo 1000")
    node.program("sleep", "")
    node.program("ps", "echo Ss 7 systemd; echo R 9 povray")
    assert "nothing was changed: it runs povray (9);" in node.run("base/base.sh", "undo", "0", "grid", status=1)


def test_an_undo_on_a_full_disk_keeps_the_original_for_the_next_run(node: FakeNode) -> None:
    changed = node.file("etc/a.conf", "changed")
    node.file("var/lib/gridtui/record/role/files", f"kept {changed}\nkept {node.root}/gone/b.conf")
    node.file(f"var/lib/gridtui/record/role/copies{changed}", "original")
    for tool in ("cmp", "dirname", "tail"):
        (node.root / "bin" / tool).symlink_to(shutil.which(tool) or tool)
    undo = RECORD_SCRIPT, "undo", "role", "0", "1", "0"

    node.program("cp", 'echo orig >"$3"; echo "No space left on device" >&2; exit 1')
    assert "cannot restore /etc/a.conf: No space left" in node.run(*undo, status=1)
    assert list(changed.parent.iterdir()) == [changed]

    node.program("cp", f'exec {shutil.which("cp")} "$@"')
    assert "b.conf is not restored, because its directory is gone" in node.run(*undo)
    assert changed.read_text() == "original\n"


def record_file(node: FakeNode, name: str, text: str) -> Path:
    """A file that a role has written as `ours`, and that now has this text."""
    for tool in ("cmp", "cp", "dirname", "stat", "tail"):
        (node.root / "bin" / tool).symlink_to(shutil.which(tool) or tool)
    path = node.file(name, "ours")
    node.file("var/lib/gridtui/record/role/files", f"absent {path}")
    node.file("var/lib/gridtui/record/role/checksums", f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path}")
    return node.file(name, text)


@pytest.mark.parametrize("verb", ["undo", "restore"])
@pytest.mark.parametrize(("text", "saved"), [("ours", []), ("mine", ["mine\n"])])
def test_an_undo_saves_edits(node: FakeNode, verb: str, text: str, saved: list[str]) -> None:
    path = record_file(node, "etc/my a.conf", text)
    assert ("would be saved" in node.run(RECORD_SCRIPT, verb, "role", "1", "1", "0")) == bool(saved)
    assert not (node.root / "var/backups").exists()

    assert ("are saved in /var/backups/gridtui/role-" in node.run(RECORD_SCRIPT, verb, "role", "0", "1", "0")) == bool(
        saved
    )
    assert [copy.read_text() for copy in node.root.glob("var/backups/gridtui/**/my a.conf")] == saved
    assert not path.exists()


@pytest.mark.parametrize(("text", "saved"), [("ours", []), ("mine", ["mine\n"])])
def test_a_second_run_saves_edits(node: FakeNode, text: str, saved: list[str]) -> None:
    path = record_file(node, "etc/sudoers.d/90-gridtui", text)
    files = "--file", str(path)
    assert ("would be saved" in node.run(RECORD_SCRIPT, "keep", "role", "1", "0", "0", *files)) == bool(saved)
    assert not (node.root / "var/backups").exists()

    assert ("are saved in" in node.run(RECORD_SCRIPT, "keep", "role", "0", "0", "0", *files)) == bool(saved)
    assert [copy.read_text() for copy in node.root.glob("var/backups/gridtui/**/90-gridtui")] == saved


def test_a_backup_in_the_same_second_keeps_the_first(node: FakeNode) -> None:
    (node.root / "bin/sleep").symlink_to(shutil.which("sleep") or "sleep")
    path = record_file(node, "etc/a.conf", "first")
    node.run(RECORD_SCRIPT, "save", "role", "0")
    path.write_text("second\n")
    node.run(RECORD_SCRIPT, "save", "role", "0")
    assert {copy.read_text() for copy in node.root.glob("var/backups/gridtui/**/a.conf")} == {"first\n", "second\n"}


def test_a_second_run_knows_edits_by_their_time_only_in_an_old_record(node: FakeNode) -> None:
    record_file(node, "etc/a.conf", "ours")
    later = node.file("etc/known_hosts", "written by a service")
    os.utime(later, (time.time() + 60,) * 2)
    node.file("var/lib/gridtui/record/role/files", f"absent {later}")
    assert node.run(RECORD_SCRIPT, "save", "role", "1") == ""
    (node.root / "var/lib/gridtui/record/role/checksums").unlink()
    assert "/etc/known_hosts would be saved" in node.run(RECORD_SCRIPT, "save", "role", "1")


def test_an_undo_refuses_to_remove_edited_sudo_rules(node: FakeNode) -> None:
    path = record_file(node, "etc/sudoers.d/90-gridtui", "mine")
    assert "move your own rules" in node.run(RECORD_SCRIPT, "undo", "role", "0", "1", "0", status=1)
    assert path.read_text() == "mine\n"


def test_an_undo_removes_only_the_certificates_that_the_role_has_written(node: FakeNode) -> None:
    ours = record_file(node, "etc/ssh/a-cert.pub", "ours")
    theirs = node.file("etc/ssh/b-cert.pub", "theirs")
    node.file("var/lib/gridtui/record/role/files", f"absent {ours}\nabsent {theirs}")
    assert node.run(RECORD_SCRIPT, "undo", "role", "0", "1", "0") == "removed /etc/ssh/a-cert.pub\n"
    assert list(ours.parent.iterdir()) == [theirs]


def test_a_saved_home_leaves_the_owner_of_files_that_are_linked_elsewhere(node: FakeNode) -> None:
    for tool in ("dirname", "find", "ls", "stat"):
        (node.root / "bin" / tool).symlink_to(shutil.which(tool) or tool)
    (node.root / "bin/install").unlink()
    node.program("install", 'shift 7; mkdir -p "$1"')
    node.program("chown", 'shift 2; for path; do echo "chown ${path##*/}"; done')
    node.file("home/jobs/own")
    (node.root / "elsewhere").hardlink_to(node.file("home/jobs/shared"))
    functions = node.relocate((ROLES / "record/files/record.sh").read_text().removesuffix('main "$@"\n'))
    call = f"save_home jobs {os.getuid()} {node.root}/home/jobs"
    variables = {"PATH": f"{node.root}/bin", "CHECK": "0", "LOG": os.devnull}
    output = subprocess.check_output(["sh", "-c", functions + call], env=variables, text=True)
    assert "chown own" in output and "chown shared" not in output


def test_an_edit_stays_if_it_cannot_be_saved(node: FakeNode) -> None:
    path = record_file(node, "etc/a.conf", "mine")
    (node.root / "bin/cp").unlink()
    node.program("cp", 'echo mi >"$3"; echo "No space left on device" >&2; exit 1')
    assert "so they stay: No space left" in node.run(RECORD_SCRIPT, "undo", "role", "0", "1", "0", status=1)
    assert path.read_text() == "mine\n"
    assert list((node.root / "var/backups/gridtui").iterdir()) == []


def test_htcondor_reports_text_as_it_is(node: FakeNode) -> None:
    node.file("run/systemd/system/unit")
    node.file("etc/condor/config.d/50-gridtui.conf", '# head: "a" {{ b }}')
    node.program("condor_master", "")
    node.program("hostname", "echo 192.0.2.1")
    lines = node.run("htcondor/htcondor.sh", "0", "inspect", "0", "", "web", SUDO_USER="LAB\\tom").splitlines()
    assert {'head="a" {{ b }}', "address=192.0.2.1", "login=LAB\\tom"} <= set(lines)


def install_sshd(node: FakeNode, without: str = "nothing") -> None:
    """An sshd that prints what OpenSSH 10.6 printed for `sshd -T -o PermitRootLogin=no -o AllowUsers=Alice`."""
    node.file("etc/ssh/sshd_config")
    node.program("sshd", f"grep -v '^{without} ' '{Path(__file__).with_name('sshd-10.6.txt')}'")


def plan_ssh(node: FakeNode) -> Any:
    module = node.file("module.py", node.relocate((ROLES / "ssh/library/gridtui_ssh_plan.py").read_text()))
    daemon = node.relocate((ROLES / "ssh/files/daemon.sh").read_text())
    wanted = "root\npick Ciphers aes256-ctr,unknown\n"
    arguments = {"daemon": daemon, "state": "present", "group": "ssh-login", "users": [], "wanted": wanted}
    request = json.dumps({"ANSIBLE_MODULE_ARGS": arguments}).encode()
    env = {"PATH": f"{node.root}/bin"}
    return json.loads(subprocess.check_output([sys.executable, module], input=request, env=env))["plan"]


def test_sshd_keywords_in_mixed_case(node: FakeNode) -> None:
    install_sshd(node)
    note = "logins are already restricted (allowusers Alice): AllowGroups is not set"
    plan = plan_ssh(node)
    assert plan["files"][-1]["content"].splitlines()[1:] == ["PermitRootLogin no", "Ciphers aes256-ctr"]
    assert plan["notes"] == [note]


@pytest.mark.parametrize("keyword", ["PermitRootLogin", "ListenAddress"])
def test_ssh_stops_if_sshd_omits_a_keyword(node: FakeNode, keyword: str) -> None:
    install_sshd(node, without=keyword)
    assert f"did not print {keyword.lower()}" in plan_ssh(node)["refused"]


@pytest.mark.parametrize(("without", "ports"), [("nothing", "22"), ("ListenAddress", "unknown")])
def test_the_firewall_reads_the_configured_ports(node: FakeNode, without: str, ports: str) -> None:
    install_sshd(node, without)
    assert f"== ports\n{ports}\n==" in node.run("firewall/firewall.sh", "look", "gridtui")


def test_known_host_keys_with_keywords_in_mixed_case(node: FakeNode) -> None:
    node.program("ssh", "echo HostKeyAlias Web; echo UserKnownHostsFile Hosts; echo HostKeyAlgorithms ssh-ed25519")
    node.program("ssh-keygen", '[ "$*" = "-F Web -f Hosts" ] && echo Web ssh-ed25519 KEY')
    assert node.run("ssh/known.sh", "web") == "known KEY\n"
