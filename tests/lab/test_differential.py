"""A playbook gives the same results and files under stock ansible-playbook and under gridtui.

Each of the two runs it on its own node, and the nodes are equal.
"""

import json
import re
import subprocess
from pathlib import Path

import pytest
import yaml

from ..program import Program

DEBIAN = (13,)
FOLDER = Path(__file__).with_name("differential")
FILES = r"""
find /srv /etc/ansible /etc/systemd/system/*web* /etc/systemd/system/*/web* /home/member /tmp/clone \
    -name .git -prune -o -name .ansible -prune \
    -o -printf '%p %y %m %u %g %l\n' -type f -exec cksum {} \; | sort
cksum /etc/passwd /etc/group; dpkg --get-selections; crontab -l
"""
# Times, process and inode numbers, and whole inventories of the machine.
VOLATILE = re.compile(
    r"_ansible.*|invocation|start|stop|end|delta|elapsed|date|last_modified"
    r"|[acm]time|inode|dev|version|attempts|status|services"
    r"|cache_update_time|ansible_job_id|results_file|attr_flags|attributes|exception|mimetype|charset"
    r"|warnings"  # with pipelining, a module warns when it creates its temporary directory
)
NOISY = {"gather_facts": "ansible_facts", "apt": "std", "raw": "stderr", "script": "stderr", "pause": "stdout"}
RANDOM = re.compile(r"\S*/ansible-(module)?tmp-\S*|/tmp/ansible\.\w+|node[12]")


def normalise(value):
    if isinstance(value, dict):
        return {name: normalise(item) for name, item in value.items() if not VOLATILE.fullmatch(name)}
    if isinstance(value, str):
        return RANDOM.sub("*", value)
    return list(map(normalise, value)) if isinstance(value, list) else value


def read_results(path):
    lines = normalise([json.loads(line) for line in path.read_text().splitlines()])
    return [
        [*head, {name: value for name, value in result.items() if not name.startswith(NOISY.get(head[1], "?"))}]
        for *head, result in lines
    ]


@pytest.mark.timeout(300)
def test_results_and_files_equal_ansibles(lab, tmp_path):
    (tmp_path / "password").write_text("open sesame\n")
    (tmp_path / "secrets.yml").write_text("secret: hidden\nb: overridden\n")
    vault = ("--vault-password-file", tmp_path / "password")
    words = (
        FOLDER / "play.yml",
        *vault,
        "-e",
        f"@{tmp_path}/secrets.yml",
        "-e",
        "version=1.10 mode=0640",
        "-e",
        "a=1 b='x y'",
    )
    words += ("-e", '{"nested": {"n": 1}}', "--skip-tags", "unwanted", "-u", "lab")

    def write_inventory(name):
        group = yaml.safe_load(lab.inventory.read_text())["lab"]
        del group["vars"]["ansible_user"]
        group["vars"]["ansible_ssh_extra_args"] = "-o SetEnv=LC_PAPER=POSIX"
        (path := tmp_path / f"{name}.json").write_text(
            json.dumps({"lab": {**group, "hosts": {name: group["hosts"][name]}}})
        )
        return path

    with Program(tmp_path) as program:
        env = program.env | {"ANSIBLE_CONFIG": str(FOLDER / "ansible.cfg"), "LC_TIME": "POSIX"}
        env.pop("LC_ALL", None)
        program.env = env
        subprocess.run(
            ["ansible-vault", "encrypt", *vault, tmp_path / "secrets.yml"], env=env, check=True, capture_output=True
        )
        ours = program.start(
            "-i", write_inventory("node2"), "playbook", "run", *words, env={"RECORD": f"{tmp_path}/node2"}
        )
        stock = subprocess.run(
            ["ansible-playbook", "-i", write_inventory("node1"), *words],
            env=env | {"RECORD": f"{tmp_path}/node1", "ANSIBLE_SSH_CONTROL_PATH_DIR": str(lab.folder / "cp")},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
        )
        done = ours.wait()
    assert stock.returncode == 0, stock.stdout + stock.stderr
    assert done.status == 0, done
    expected = read_results(tmp_path / "node1")
    found = read_results(tmp_path / "node2")
    assert len({result[1] for result in expected}) >= 40
    assert [pair for pair in zip(expected, found, strict=True) if pair[0] != pair[1]] == []
    assert lab.run("node2", ["sh", "-c", FILES]).stdout == lab.run("node1", ["sh", "-c", FILES]).stdout
