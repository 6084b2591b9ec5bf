"""`gridtui push` and `gridtui pull` on the lab's nodes.

The tests cover a power cut and a cut link in the middle, plain users, and the tools of Debian's rsync.
"""

from __future__ import annotations

import hashlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.waiting import until

from ..program import Program, Running
from ..push.trees import fill
from .lab import SUBNET, Lab

NAMES = ["node1", "node2", "node3"]
SIZE = 32 << 20
BLOCK = 1 << 17

pytestmark = pytest.mark.timeout(180)


@pytest.fixture
def program(lab: Lab, tmp_path: Path) -> Iterator[Program]:
    with Program(tmp_path) as program:
        yield program
    for node in lab.nodes:
        if lab.states().get(node.name) == "running":
            lab.run(node.name, ["sh", "-c", "rm -rf /srv/push /home/lab/push /home/grid/push"], check=False)


@pytest.fixture
def big(tmp_path: Path) -> Path:
    return fill(tmp_path / "big", SIZE)


def received(lab: Lab, name: str) -> int:
    """Bytes of `big` that are on the node, finished or not."""
    found = lab.run(
        name,
        [
            "sh",
            "-c",
            "cat /home/lab/push/big /home/lab/push/.big* /home/lab/push/.gridtui-partial/big 2>/dev/null | wc -c",
        ],
    )
    return int(found.stdout)


def digest(lab: Lab, name: str) -> str:
    return lab.run(name, ["sha256sum", "/home/lab/push/big"]).stdout.split()[0]


def half_way(lab: Lab, running: Running, name: str) -> None:
    until(lambda: received(lab, name) > SIZE // 3, running.so_far, timeout=60)


def test_push_and_pull(lab: Lab, program: Program, tmp_path: Path) -> None:
    for part in ("with blank", "new\nline", "'\"", "-n", os.fsdecode(b"\xff")):
        fill(tmp_path / "site" / part, 1000)
    pushed = program.run("-i", lab.inventory, "push", "--json", f"{tmp_path}/site/", "/home/lab/push")
    assert pushed.status == 0, pushed
    assert [result["files"] for result in pushed.json["results"]] == [5, 5, 5]
    pulled = program.run("-i", lab.inventory, "pull", "/home/lab/push/", "back")
    assert pulled.status == 0, pulled
    for name in NAMES:
        assert sorted(os.listdir(tmp_path / "back" / name)) == sorted(os.listdir(tmp_path / "site"))
    assert not lab.run("node1", ["sh", "-c", "ls -A /tmp | grep gridtui"], check=False).stdout


def test_one_dies_in_the_middle(lab: Lab, program: Program, big: Path) -> None:
    running = program.start("-i", lab.inventory, "push", "--json", "--bwlimit", "3m", big, "/home/lab/push/")
    half_way(lab, running, "node2")
    lab.stop("node2")
    done = running.wait(90)
    assert done.status == 4, done
    results = {result["node"]: result for result in done.json["results"]}
    assert [results[name]["status"] for name in ("node1", "node3")] == ["ok", "ok"]
    assert results["node2"]["status"] == "unreachable"
    expected = hashlib.sha256(big.read_bytes()).hexdigest()
    assert {digest(lab, name) for name in ("node1", "node3")} == {expected}
    lab.start("node2")
    again = program.run("-i", lab.inventory, "push", big, "/home/lab/push/")
    assert again.status == 0, again
    assert digest(lab, "node2") == expected


def test_a_link_is_cut_and_back(lab: Lab, program: Program, big: Path) -> None:
    running = program.start(
        "-i", lab.inventory, "push", "-w", "node1", "-t", "5", "--json", "--bwlimit", "4m", big, "/home/lab/push/"
    )
    half_way(lab, running, "node1")
    lab.run("node1", ["ip", "link", "set", "eth0", "down"])
    try:
        arrived = received(lab, "node1")
        done = running.wait(60)
        assert done.status in (1, 4), done
        assert done.json["results"][0]["status"] in ("timeout", "unreachable")
    finally:
        lab.run("node1", ["sh", "-c", f"ip link set eth0 up; ip route replace default via {SUBNET[1]}"])
    again = program.run(
        "-i", lab.inventory, "push", "-w", "node1", "-t", "5", "--wait", "90", "--json", big, "/home/lab/push/"
    )
    assert again.status == 0, again
    (result,) = again.json["results"]
    assert result["literal"] <= SIZE - arrived + BLOCK, (result, arrived)
    assert digest(lab, "node1") == hashlib.sha256(big.read_bytes()).hexdigest()
    assert lab.run("node1", ["ls", "-A", "/home/lab/push"]).stdout.split() == ["big"]


def as_grid(lab: Lab, program: Program) -> Path:
    """The inventory of a plain user."""
    return program.inventory(lab.inventory_as("grid"))


def test_a_plain_user(lab: Lab, program: Program, tmp_path: Path) -> None:
    source = fill(tmp_path / "file", 1000)
    inventory = as_grid(lab, program)
    refused = program.run("-i", inventory, "push", source, "/srv/push-no/")
    assert refused.status == 1, refused
    assert "failed: node[1-3]: permission denied: /srv/push-no" in refused.stderr
    home = program.run("-i", inventory, "push", source, "~/push/")
    assert home.status == 0, home
    assert lab.run("node1", ["stat", "-c", "%U %s", "/home/grid/push/file"]).stdout == "grid 1000\n"
    unreadable = program.run("-i", inventory, "pull", "-w", "node1", "/etc/shadow", "in")
    assert unreadable.status == 1, unreadable
    assert "permission denied: /etc/shadow" in unreadable.stderr


DEFAULT_ACL = "0200000001000700ffffffff04000700ffffffff20000000ffffffff"
"""user::rwx, group::rwx, other::---, as Linux stores it."""
SHARED_FOLDER = """
mkdir -p /srv/push && cd /srv/push
mkdir team mine
echo old | tee .netrc team/notes mine/script mine/tool mine/key >/dev/null
chown -R grid:grid .
chown lab team team/notes
chmod 2770 team && chmod 660 team/notes && chmod 700 mine && chmod 600 .netrc && chmod 640 mine/script && \
chmod 750 mine/tool
"""


@pytest.mark.invariant
@pytest.mark.parametrize("transport", [[], ["--sftp", "only"], ["--via", "peers"]], ids=["rsync", "sftp", "peers"])
def test_a_plain_user_keeps_existing_modes(lab, program, tmp_path, transport):
    modes = {
        # name: the source's mode, and the expected one
        ".netrc": (0o644, "600"),
        "team/notes": (0o644, "660"),
        "team/new": (0o664, "664"),
        "mine/script": (0o755, "750"),
        "mine/tool": (0o644, "640"),
        "mine/key": (0o600, "644"),
    }
    for name, (mode, _) in modes.items():
        fill(tmp_path / "source" / name, 1000).chmod(mode)
    lab.run("node1", ["sh", "-ec", SHARED_FOLDER])
    push = ("-i", as_grid(lab, program), "push", "-w", "node1", *transport, "source/", "/srv/push")
    done = program.run(*push)
    assert done.status == 0, done
    assert "node1: /srv/push/mine/key is private here, but stays readable for all" in done.stderr
    paths = [f"/srv/push/{name}" for name in ("team", "mine", *modes)]
    found = lab.run("node1", ["stat", "-c", "%a", *paths]).stdout.split()
    assert found == ["2770", "700", *(mode for _, mode in modes.values())]
    assert "; 0 files" in program.run(*push).stderr


TEAM_FOLDERS = f"""
getent group team || groupadd team
usermod -aG team grid
for top in /srv/push/ours /srv/push/cp; do
    mkdir -p $top/group $top/acl $top/plain && cd $top
    echo old | tee group/notes plain/notes >/dev/null
    echo new >group/same
    chown -R lab:team .
    chmod 2775 group && chmod 770 acl plain && chmod 660 group/notes plain/notes
    python3 -c "import os; os.setxattr('acl', 'system.posix_acl_default', bytes.fromhex('{DEFAULT_ACL}'))"
done
"""


@pytest.mark.invariant
@pytest.mark.parametrize("transport", [[], ["--sftp", "only"], ["--via", "peers"]], ids=["rsync", "sftp", "peers"])
def test_a_plain_user_gets_the_result_of_cp_in_shared_folders(lab, program, tmp_path, transport):
    for name in ("group/notes", "group/a/b/file", "group/same", "acl/file", "acl/a/file", "plain/notes"):
        fill(tmp_path / "source" / name, 300_000)
    (tmp_path / "source/group/same").write_text("new\n")
    lab.run("node1", ["sh", "-ec", TEAM_FOLDERS])
    push = ("-i", as_grid(lab, program), "push", "-w", "node1", *transport)
    assert program.run(*push, "source/", "~/push").status == 0
    lab.run("node1", ["rm", "/home/grid/push/group/same"])  # cp would fail to write what is already there
    copies = {"": "", "group/a/": "group/missing", "acl/a/": "acl/missing", "acl/file": "acl/renamed"}
    for source, target in copies.items():
        done = program.run(*push, f"source/{source}", f"/srv/push/ours/{target}")
        assert done.status == 0, done
        copy = f"umask 022; cp -rT /home/grid/push/{source} /srv/push/cp/{target}"
        lab.run("node1", ["su", "grid", "-c", copy])

    def describe(top):
        return lab.run("node1", ["sh", "-c", f"find /srv/push/{top} -printf '%P %u %g %m %s\\n' | sort"]).stdout

    assert describe("ours") == describe("cp")
    assert "; 0 files" in program.run(*push, "source/", "/srv/push/ours").stderr

    lab.run("node1", ["sh", "-c", "cd /srv/push/ours/group; echo secret >notes; chmod 600 notes"])
    before = describe("ours")
    assert program.run(*push, "source/group/notes", "/srv/push/ours/group/").status == 1
    assert describe("ours") == before


def test_a_plain_user_cannot_give_files_away(lab, program, tmp_path):
    lab.run("node1", ["sh", "-c", "getent group team || groupadd team; usermod -aG team grid"])
    push = ("-i", as_grid(lab, program), "push", "-w", "node1", fill(tmp_path / "file", 1000), "~/push/", "--chown")
    for owner in ("lab", ":lab", ":0"):
        refused = program.run(*push, owner)
        assert refused.status == 1, refused
        assert f"only root can give files to {owner} on the node; fix: add --sudo" in refused.stderr
    assert program.run(*push, "grid:team").status == 0
    assert lab.run("node1", ["stat", "-c", "%U:%G", "/home/grid/push/file"]).stdout == "grid:team\n"


@pytest.mark.parametrize("transport", [[], ["--sftp", "only"], ["--via", "peers"]], ids=["rsync", "sftp", "peers"])
def test_a_plain_user_keeps_a_group_that_is_not_theirs(lab, program, tmp_path, transport):
    lab.run(
        "node1",
        ["sh", "-ec", "install -d -o grid /srv/push; install -o grid -g daemon -m 640 /dev/null /srv/push/file"],
    )
    push = ("-i", as_grid(lab, program), "push", "-w", "node1", *transport)
    assert program.run(*push, fill(tmp_path / "file", 2 << 20), "/srv/push/").status == 0
    assert lab.run("node1", ["stat", "-c", "%U:%G %a %s", "/srv/push/file"]).stdout == "grid:daemon 640 2097152\n"


def test_a_chown_that_would_be_ignored_is_named(lab, program, tmp_path):
    prepare = "install -d -o grid /srv/push; install -o lab -g grid -m 664 /dev/null /srv/push/file"
    lab.run("node1", ["sh", "-ec", prepare])
    push = ("push", "-w", "node1", "--chown", "grid")
    refused = program.run("-i", as_grid(lab, program), *push, fill(tmp_path / "file", 1000), "/srv/push/")
    assert "only root can take /srv/push/file from its owner" in refused.stderr
    (tmp_path / "misc").mkdir()
    done = program.run("-i", program.inventory(lab.inventory_as("root")), *push, tmp_path / "misc", "/var/lib/")
    assert "the directory /var/lib/misc keeps its owner and mode" in done.stderr


def test_a_broadcast_keeps_exact_times(lab, program, tmp_path):
    source = fill(tmp_path / "source" / ("long" * 40), 2 << 20)
    os.utime(source, ns=(0, 1_700_000_000_012_345_678))
    done = program.run("-i", as_grid(lab, program), "push", "--json", "--via", "peers", "source/", "~/push")
    assert {result["via"] for result in done.json["results"]} == {"peers"}, done
    times = lab.run("node1", ["stat", "-c", "%.9Y", f"/home/grid/push/{source.name}"]).stdout
    assert times == "1700000000.012345678\n"


def test_a_broadcast_of_a_read_only_directory_leaves_nothing(lab, program, tmp_path):
    fill(tmp_path / "source/raw/data", 1000).parent.chmod(0o555)
    for seed in (1, 2):
        fill(tmp_path / "source/model", 2 << 20, seed)
        done = program.run("-i", as_grid(lab, program), "push", "--json", "--via", "peers", "source/", "~/push")
        assert {result["via"] for result in done.json["results"]} == {"peers"}, done
    assert lab.run("node1", ["find", "/home/grid", "-name", ".gridtui-peers-*"]).stdout == ""


def test_a_full_disk_names_the_risk_to_a_file_with_attributes(lab, program, tmp_path):
    prepare = "mkdir /srv/push; mount -t tmpfs -o size=1m none /srv/push; echo old >/srv/push/file"
    acl = "0200000001000600ffffffff02000600e803000004000000ffffffff10000600ffffffff20000000ffffffff"
    add_acl = f"import os; os.setxattr('/srv/push/file', 'system.posix_acl_access', bytes.fromhex('{acl}'))"
    lab.run("node1", ["sh", "-ec", prepare])
    try:
        lab.run("node1", ["python3", "-c", add_acl])
        for transport in ([], ["--sftp", "only"]):
            push = ("push", "-w", "node1", *transport, fill(tmp_path / "file", 2 << 20), "/srv/push")
            done = program.run("-i", program.inventory(lab.inventory_as("root")), *push)
            assert done.status == 1 and "may be incomplete until you repeat the push" in done.stderr, done
    finally:
        lab.run("node1", ["umount", "/srv/push"])


def test_sudo(lab: Lab, program: Program, tmp_path: Path) -> None:
    inventory = as_grid(lab, program)
    rule = "/etc/sudoers.d/push"
    source = fill(tmp_path / "file", 1000)
    words = ("push", "-w", "node1", "--sudo", "--chown", "root:root", source, "/srv/push/")
    refused = program.run("-i", inventory, *words)
    assert refused.status == 1, refused
    assert "sudo needs a password" in refused.stderr and "--become-password-fd" in refused.stderr
    lab.run("node1", ["sh", "-c", f"echo 'grid ALL=(root) NOPASSWD: /usr/bin/rsync' >{rule}; chmod 440 {rule}"])
    try:
        done = program.run("-i", inventory, *words)
    finally:
        lab.run("node1", ["rm", rule])
    assert done.status == 0, done
    assert lab.run("node1", ["stat", "-c", "%U", "/srv/push/file"]).stdout == "root\n"


SSHD_SETUP = """
cp -a /etc/ssh /tmp/ssh.before
mkdir /etc/ssh/lab /srv/sshd
printf 'Include sshd_config.d/*.conf\\nInclude lab/*.conf /srv/sshd/*.conf\\n' >/etc/ssh/sshd_config
printf 'UsePAM yes\\nPort 22\\nAllowUsers root\\n' >>/etc/ssh/sshd_config
echo 'AllowUsers lab' >/etc/ssh/lab/users.conf
echo 'Subsystem sftp internal-sftp' >/etc/ssh/lab/sftp.conf
echo 'X11Forwarding no' >/etc/ssh/linked
ln -s ../linked /etc/ssh/lab/linked.conf
touch /srv/sshd/target
ln -s /srv/sshd/target /etc/ssh/sshd_config.d/linked.conf
"""
WARNED = "keep a login open"
SSHD_PUSHES = [
    # The files by name, the destination, options, and what the output says. A Path is the target of a link.
    ({"users.conf": "AllowUsers lab\n"}, "/etc/ssh/lab", [], ""),
    ({"notes": "AllowUsers x", ".a.conf": "Port 1"}, "/etc/ssh/lab", [], ""),
    ({"a.conf": "Match User nobody\nX11Forwarding no"}, "/etc/ssh/sshd_config.d", [], WARNED),
    ({"a.conf": "AllowUsers grid\nPort 2222"}, "/etc/ssh/sshd_config.d", [], WARNED),
    ({"users.conf": "AllowUsers lab", "b.conf": "Subsystem sftp /bin/x"}, "/etc/ssh/lab", ["--delete"], WARNED),
    ({"a.conf": "Subsystem sftp /bin/x"}, "/etc/ssh/sshd_config.d", [], "lab/sftp.conf, line 1: Subsystem"),
    ({"a.conf": "ListenAddress 127.0.0.1"}, "/etc/ssh/sshd_config.d", [], "shuts out lab"),
    ({"users.conf": "AllowUsers lba"}, "/etc/ssh/lab", [], "shuts out lab"),
    ({"a.conf": ""}, "/etc/ssh/lab", ["--delete"], "shuts out lab"),
    ({"sshd/a.conf": "DenyUsers lab"}, "/srv", [], "shuts out lab"),
    ({"target": "DenyUsers lab"}, "/srv/sshd", [], "shuts out lab"),
    ({"a.conf": ""}, "/srv/sshd", ["--delete"], "linked.conf is a link to a missing file"),
    ({"a.conf": Path("../none")}, "/etc/ssh/lab", [], "a.conf is a link to a missing file"),
    ({"a": "Bogus yes", "b.conf": "X11Forwarding no"}, "/etc/ssh/sshd_config.d", [], WARNED),
    ({"a.conf": "Bogus yes"}, "/etc/ssh/lab", ["--allow-lockout"], WARNED),
    ({"linked": "DenyUsers lab"}, "/etc/ssh", [], "shuts out lab"),
    ({"deny": "DenyUsers lab", "a.conf": Path("deny")}, "/etc/ssh/lab", [], "shuts out lab"),
    ({"sshd_config": "Include new/*", "new/a": "DenyUsers lab"}, "/etc/ssh", [], "shuts out lab"),
    ({"a.conf": "\nAllowUser lab"}, "/etc/ssh/lab", [], "lab/a.conf, line 2: Bad configuration option"),
    ({"a.conf": "PasswordAuthentication off"}, "/etc/ssh/lab", [], 'line 1: unsupported option "off"'),
    ({"a.conf": "UsePrivilegeSeparation yes\nAFSTokenPassing no"}, "/etc/ssh/lab", [], WARNED),
    ({"a.conf": "Match Address 10.0.0.1/24"}, "/etc/ssh/lab", [], "line 1: Invalid Match address"),
    ({"a.conf": "HostKey /etc/ssh/none"}, "/etc/ssh/lab", [], "Unable to load host key"),
    ({"a.conf": "AuthorizedKeysCommand /bin/x"}, "/etc/ssh/lab", [], "without AuthorizedKeysCommandUser"),
    ({"a.conf": "Include lab/*.conf"}, "/etc/ssh/lab", [], "a.conf includes itself"),
]


def test_sshd_files_are_judged_together(lab, program, tmp_path):
    lab.run("node1", ["sh", "-ec", SSHD_SETUP])
    try:
        for number, (files, destination, options, expected) in enumerate(SSHD_PUSHES):
            source = tmp_path / f"source-{number}"
            for name, content in files.items():
                (source / name).parent.mkdir(parents=True, exist_ok=True)
                if isinstance(content, Path):
                    (source / name).symlink_to(content)
                else:
                    (source / name).write_text(content)
            confirmation = ["--yes-delete"] if "--delete" in options else []
            push = "-i", lab.inventory, "push", "-w", "node1", "--sudo", "--dry-run", *options, *confirmation

            done = program.run(*push, f"{source}/", destination)

            output = done.stdout + done.stderr
            is_accepted = expected in ("", WARNED)
            assert expected in output and done.status == (0 if is_accepted else 1), (files, done)
            assert (WARNED in output) == (expected == WARNED), (files, done)
    finally:
        lab.run("node1", ["sh", "-c", "rm -r /etc/ssh /srv/sshd; mv /tmp/ssh.before /etc/ssh"])


def test_other_peoples_homes_and_first_keys(lab, program, tmp_path):
    lab.run("node1", ["sh", "-ec", "mkdir -p /srv/push/people; useradd -m -d /srv/push/people/mia mia"])
    keys = tmp_path / "people/mia/.ssh/authorized_keys"
    keys.parent.mkdir(parents=True, mode=0o700)
    keys.write_text("")
    keys.chmod(0o644)

    def preview(*options):
        push = "-i", lab.inventory, "push", "-w", "node1", "--sudo", "--dry-run", *options
        return program.run(*push, f"{tmp_path}/people/", "/srv/push/people")

    try:
        assert "logins depend on /srv/push/people" in preview("--delete").stderr
        assert "mia could not enter it; add --chown mia" in preview().stderr
        assert "mia could not enter it; add --chmod Du+x" in preview("--chown", "mia", "--chmod", "600").stderr
        assert preview("--chown", "mia", "--chmod", "D700,F600").status == 0

        push = "-i", lab.inventory, "push", "-w", "node1", "--sudo", "--dry-run", "--chown", "mia"
        new_directory = "/srv/push/people/mia/.ssh"
        assert "could not enter it" in program.run(*push, "--chmod", "600", f"{keys.parent}/", new_directory).stderr
        assert "it would be a file" in program.run(*push, keys, new_directory).stderr
        assert program.run(*push, f"{keys.parent}/", new_directory).status == 0
    finally:
        lab.run("node1", ["userdel", "mia"])


def test_an_old_error_of_sshd_is_named(lab, program, tmp_path):
    lab.run("node1", ["sh", "-c", "echo 'Bogus yes' >/etc/ssh/sshd_config.d/old.conf"])
    (tmp_path / "new.conf").write_text("X11Forwarding no\n")
    push = "-i", lab.inventory, "push", "-w", "node1", "--sudo", "--dry-run"
    try:
        done = program.run(*push, tmp_path / "new.conf", "/etc/ssh/sshd_config.d/")
    finally:
        lab.run("node1", ["rm", "/etc/ssh/sshd_config.d/old.conf"])
    assert done.status == 0 and "old.conf, line 1" in done.stdout + done.stderr, done


@pytest.fixture
def more_sudoers(lab):
    setup = """
        touch /etc/sudoers.local /srv/rules
        echo '@include /etc/sudoers.local' >/etc/sudoers.d/more
        ln -s /srv/rules /etc/sudoers.d/linked
    """
    lab.run("node1", ["sh", "-ec", setup])
    yield
    lab.run("node1", ["rm", "/etc/sudoers.d/more", "/etc/sudoers.d/linked", "/etc/sudoers.local", "/srv/rules"])


@pytest.mark.parametrize("path", ["/etc/sudoers", "/etc/sudoers.d/x", "/etc/sudoers.local", "/srv/rules"])
def test_sudo_rules_are_judged_by_visudo(lab, program, tmp_path, more_sudoers, path):
    def preview(text, *options):
        (tmp_path / "file").write_text(
            f"{text}\n@includedir /etc/sudoers.d\n" if path == "/etc/sudoers" else f"{text}\n"
        )
        push = "-i", lab.inventory, "push", "-w", "node1", "--sudo", "--dry-run", *options
        return program.run(*push, tmp_path / "file", path)

    valid = preview("%sudo ALL=(ALL:ALL) DEFINED_ELSEWHERE")
    assert valid.status == 0 and "keep a root shell open" in valid.stdout + valid.stderr, valid
    refusals = {
        "syntax error": preview("%sudo ALL=(ALL:ALL ALL"),
        "fully-qualified path": preview("lab ALL=(ALL) NOPASSWD: all"),
        "unknown defaults entry": preview("Defaults timestamp_timout=5"),
        "--chown root": preview("", "--chown", "grid"),
        "--chmod 440": preview("", "--chmod", "666"),
    }
    for reason, done in refusals.items():
        assert done.status == 1 and "would make sudo fail" in done.stderr and reason in done.stderr, done


@pytest.mark.parametrize(
    ("checker", "path"), [("visudo", "/etc/sudoers.d/x"), ("sshd", "/etc/ssh/sshd_config.d/x.conf")]
)
def test_a_checker_that_cannot_run_is_named(lab, program, tmp_path, checker, path):
    (tmp_path / "file").write_text("not valid\n")
    broken = f"/usr/local/sbin/{checker}"  # root finds this one first
    lab.run("node1", ["ln", "-s", "/bin/false", broken])
    try:
        done = program.run("-i", lab.inventory, "push", "-w", "node1", "--sudo", "--dry-run", tmp_path / "file", path)
    finally:
        lab.run("node1", ["rm", broken])
    assert f"not checked, because {checker} cannot be run" in done.stdout + done.stderr, done


def test_without_rsync(lab: Lab, program: Program, tmp_path: Path) -> None:
    source = fill(tmp_path / "file", 100_000)
    lab.run("node3", ["mv", "/usr/bin/rsync", "/usr/bin/rsync.away"])
    try:
        refused = program.run("-i", lab.inventory, "push", "--sftp", "never", source, "/home/lab/push/")
        done = program.run("-i", lab.inventory, "push", source, "/home/lab/push/")
    finally:
        lab.run("node3", ["mv", "/usr/bin/rsync.away", "/usr/bin/rsync"])
    assert refused.status == 1, refused
    assert "failed: node3: rsync is not installed: run `apt-get install rsync`" in refused.stderr
    assert done.status == 0, done
    assert "over SFTP, without rsync: node3" in done.stderr
    assert lab.run("node3", ["stat", "-c", "%s", "/home/lab/push/file"]).stdout == "100000\n"


@pytest.mark.invariant
@pytest.mark.parametrize("transport", [[], ["--sftp", "only"], ["--via", "peers"]], ids=["rsync", "sftp", "peers"])
def test_root_keeps_its_home_and_the_system(lab, program, tmp_path, transport):
    """The sources belong to an ordinary user with Ubuntu's umask."""
    for path in ("plain/data", "dotfiles/.ssh/notes", "overlay/etc/ssh/notes", "overlay/bin/tool", "overlay/tmp/notes"):
        fill(tmp_path / path, 1 << 20)
    (tmp_path / "keys").mkdir()
    (tmp_path / "keys/authorized_keys").write_text(lab.ssh("node1", "cat .ssh/authorized_keys"))
    subprocess.run(
        "chmod -R g+w plain dotfiles overlay keys; chown -R 1000 plain dotfiles overlay keys", shell=True, cwd=tmp_path
    )
    describe = "stat -c '%N %U %a' / /etc /etc/ssh /bin /usr/bin /tmp /root /root/.ssh /root/.ssh/authorized_keys"
    before = lab.ssh("node1", describe)

    def push(*words):
        return program.run("-i", program.inventory(lab.inventory_as("root")), "push", "--json", *transport, *words)

    done = push("plain/", "~")
    via = transport[-1].replace("only", "sftp") if transport else "rsync"
    assert {result["via"] for result in done.json["results"]} == {via}, done
    assert [done.status, push("dotfiles/", "~").status, push("overlay/", "/").status] == [0, 0, 0]
    assert push("keys/", "~/.ssh").status == 0
    (tmp_path / "keys/authorized_keys").write_text("")
    refused = push("keys/", "~/.ssh")
    assert refused.status == 1 and all(
        "would make logins fail" in result["error"] for result in refused.json["results"]
    )
    for name in NAMES:
        assert lab.ssh(name, describe) == before
        lab.ssh(name, "rm data .ssh/notes /etc/ssh/notes /usr/bin/tool /tmp/notes")


def test_the_system_is_not_deleted_through_a_link(lab, program, tmp_path):
    fill(tmp_path / "site/index", 10)
    lab.ssh("node1", "ln -s /var/lib/dpkg push", user="grid")
    words = ["-i", program.inventory(lab.inventory_as("root")), "push", "-w", "node1", "--delete", "site/"]
    assert program.run(*words, "/var/lib/dpkg").status == 2
    assert "a link of the user grid" in program.run(*words, "/home/grid/push").stderr
    lab.ssh("node1", "chown -h root /home/grid/push")
    assert "the system depends on /var/lib/dpkg" in program.run(*words, "/home/grid/push").stderr
    lab.ssh("node1", "test -s /var/lib/dpkg/status")
