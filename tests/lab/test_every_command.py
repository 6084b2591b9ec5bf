"""Every command works on accounts with an unusual shell as on any other.

Their login shell is fish or tcsh, or their .bashrc prints text for each command.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from gridtui.fleet import Fleet
from gridtui.settings import Settings

from ..cli.terminal import Terminal
from ..program import Program
from ..thresholds import disable_rules
from .docker import docker
from .lab import Lab
from .test_node_page import change, watched

pytestmark = pytest.mark.timeout(120)

NAMES = ("fish", "noisy", "tcsh")
ALL = r"^fish,noisy,tcsh \(3\)$\n-+\n"
"""The header of identical output. Text from login shells must not split the group."""

# `tcsh` is another root: what runs as root must not need a POSIX login shell either.
ACCOUNTS = r"""
set -e
export DEBIAN_FRONTEND=noninteractive
install() { apt-get -q -y --no-install-recommends install "$@"; }
install fish tcsh || { apt-get -q update && install fish tcsh; }
account() {
    useradd -o -u "$2" -m -s "$3" "$1"
    cp -r ~grid/.ssh "/home/$1/" && mkdir -p "/home/$1/.config/fish"
    cat >"/home/$1/$4"
    chown -R "$2" "/home/$1"
}
account fish 2001 /usr/bin/fish .config/fish/config.fish <<END
echo hello from fish; echo fish complains >&2
END
account tcsh 0 /bin/tcsh .tcshrc <<END
echo hello from tcsh
END
account noisy 2002 /bin/bash .bashrc <<END
printf 'load: '; date +%N; echo careful >&2; sleep 0.3
printf 'no newline'
END
printf '%s ALL=(ALL) NOPASSWD: ALL\n' fish noisy >/etc/sudoers.d/accounts
"""

PLAYBOOK = """
- name: A file of its own
  hosts: all
  gather_facts: false
  become: true
  tasks:
    - name: Write a file
      ansible.builtin.copy: {content: "{{ inventory_hostname }}\\n", dest: "/srv/{{ inventory_hostname }}", \
mode: "0644"}
"""


@dataclass(frozen=True)
class Call:
    """A command line, and what its output must contain: a regular expression, `{}` for the name of each node."""

    line: str
    contains: str
    stdin: bytes = b""
    timeout: float = 60


SUM = "cksum <data >sum; echo on $GRIDTUI_NODE"
CALLS = [
    Call("check", "OK: 3 nodes up"),
    Call("ping -c 1 --interval 0.1", r"^{} .* 0% "),
    Call("facts", r"^{} +Debian GNU/Linux 12"),
    Call("doctor", "3 nodes from"),
    Call("posture", r"^{} +\d+ "),
    Call("exec -b -- uname", f"{ALL}Linux$\n3 nodes"),
    Call("exec -- ls /none", r"^{}: +(/bin/)?ls: cannot access '?/none'?: No such file or directory$"),
    Call("exec -b --sudo -- id -un", f"{ALL}root$\n3 nodes"),
    Call("exec -b --sudo --stdin -- cat", f"{ALL}what came in$\n3 nodes", b"what came in\n"),
    Call("logs -u systemd-journald", r"^\S+ \S+ {} +systemd-journald: Journal started"),
    Call("logs --file /etc/sudoers.d/acc*", r" {} +/etc/sudoers.d/accounts: fish ALL"),
    Call("push data there/", "3 nodes in .*: 3 ok; 3 files"),
    Call("push --sftp only data sftp/", "3 nodes in .*: 3 ok; 3 files"),
    Call("push --via peers data peers/", "3 nodes in .*: 3 ok; 3 files"),
    Call("exec -b -- cmp there/data sftp/data && cmp there/data peers/data && echo same", f"{ALL}same$"),
    Call("pull there/data back", "3 nodes in .*: 3 ok; 3 files"),
    Call("pull --sftp only there/data back-sftp", "3 nodes in .*: 3 ok; 3 files"),
    *(Call(f"job submit -w {name} --input data --output sum --into {name} -- {SUM}", r"^\d$") for name in NAMES),
    Call("job wait", "3 jobs in .*: 3 succeeded"),
    *(Call(f"job logs {number}", f"^on {name}$") for number, name in enumerate(NAMES, 1)),
    Call("history", "^{} .* up"),
    Call("playbook run ./own.yml", r"3 nodes in .*: 3 changed"),
    Call("playbook run base --check", r"3 nodes in .*: 3 would change"),
    Call("provision -w tcsh --profile profile.yaml", "1 ready"),
]


@pytest.fixture(scope="module")
def program(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Program]:
    """gridtui with an inventory of the accounts, in a folder with what the commands need."""
    folder = tmp_path_factory.mktemp("every")
    node = lab.node("node1")
    docker("exec", node.container, "sh", "-c", ACCOUNTS, timeout=120)
    hosts = {name: {"ansible_host": node.address, "ansible_user": name} for name in NAMES}
    settings = {
        "ansible_ssh_private_key_file": str(lab.key),
        "ansible_ssh_common_args": f"-o UserKnownHostsFile={lab.known_hosts}",
        "gridtui_slots": 8,
    }
    with Program(folder) as program:
        program.inventory(json.dumps({"all": {"hosts": hosts, "vars": settings}}))
        program.settings(disable_rules())
        (folder / "data").write_bytes(bytes(range(256)) * 1000)
        (folder / "own.yml").write_text(PLAYBOOK)
        (folder / "profile.yaml").write_text("profiles:\n  default:\n    playbooks: [own.yml]\n")
        yield program


def words(line: str) -> list[str]:
    """A command line as it is typed; what follows `--` is one word."""
    before, dashes, command = line.partition(" -- ")
    return [*before.split(), *(["--", command] if dashes else [])]


def test_every_command(program: Program) -> None:
    folder = program.folder
    wrong = []
    for call in CALLS:
        (folder / "stdin").write_bytes(call.stdin)
        with (folder / "stdin").open("rb") as stdin:
            done = program.run("-i", folder / "inventory.yaml", *words(call.line), timeout=call.timeout, stdin=stdin)
        output = f"{done.stdout}{done.stderr}"
        for name in NAMES:
            if not re.search(call.contains.replace("{}", name), output, re.MULTILINE):
                wrong.append(f"$ gridtui {call.line}\n{output}")
                break
    assert not wrong, "\n".join(wrong)
    data = (folder / "data").read_bytes()
    for name in NAMES:
        for place in ("back", "back-sftp"):
            assert (folder / place / name / "data").read_bytes() == data
        raw = program.run("-i", folder / "inventory.yaml", "exec", "-w", name, "--raw", "--", "cat there/data")
        assert raw.out == data
        assert len({(folder / one / "sum").read_text() for one in NAMES}) == 1


def test_the_dashboard_and_a_shell_of_a_job(program: Program, tmp_path: Path) -> None:
    gridtui: list[str | Path] = [sys.executable, "-m", "gridtui", "-i", program.folder / "inventory.yaml"]
    with Terminal(tmp_path, env=program.env) as terminal:
        terminal.run(gridtui)
        terminal.until(lambda: sorted(re.findall(r"(\w+) +● up ", terminal.screen())) == [*NAMES], 45, "not all up")
        terminal.press("q")
        terminal.until(terminal.at_prompt, 10)
        terminal.run([*gridtui, "job", "shell", "-w", "fish"])
        terminal.until(lambda: "hello from fish" in terminal.screen(), 45, "no shell")
        terminal.type('echo "it is $GRIDTUI_NODE"; exit')
        terminal.until(lambda: "it is fish" in terminal.screen() and "exit=0" in terminal.screen(), 20, "no answer")


async def test_services_and_processes(program: Program) -> None:
    unit = "fstrim.timer"
    async with Fleet.open([program.folder / "inventory.yaml"], Settings()) as fleet:
        await watched(fleet)
        for name in NAMES:
            assert "ssh.service" in {one.name for one in await fleet.services.units(name)}
            assert (await change(fleet, "stop", unit, name)).results[name].error == ""
            assert any("/usr/sbin/sshd -D" in one.command for one in await fleet.top(name, 1000))
