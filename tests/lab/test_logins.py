"""An administrator whose sudo needs a password provisions a node and follows the closing advice.

The tests build on each other.
"""

from __future__ import annotations

import asyncio
import os
import re
import signal
from collections.abc import Iterator

import pytest

from gridtui.fleet import Fleet
from gridtui.settings import Settings

from ..program import Done, Program
from ..ssh.openssh import keygen
from .lab import Lab

DEBIAN = (pytest.param(12, marks=pytest.mark.repeat), 13)
PASSWORD = "open sesame-4711"

pytestmark = pytest.mark.timeout(200)


@pytest.fixture(scope="module")
def program(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Program]:
    folder = tmp_path_factory.mktemp("logins")
    public = keygen(folder / "key").with_suffix(".pub").read_text()
    setup = (
        'userdel -r grid; useradd -m -s /bin/bash -G sudo admin && echo "admin:$1" | chpasswd && '
        'mkdir ~admin/.ssh && echo "$2" >~admin/.ssh/authorized_keys && chown -R admin ~admin'
    )
    lab.run("node1", ["sh", "-c", setup, "sh", PASSWORD, public])
    (folder / "profile.yaml").write_text("profiles: {default: {playbooks: [base, ssh, firewall]}}")
    with Program(folder) as program:
        program.inventory(
            f"all:\n  hosts:\n    node1:\n  vars:\n    ansible_host: {lab.node('node1').address}\n"
            f"    ansible_ssh_common_args: -o UserKnownHostsFile={lab.known_hosts}\n"
        )
        yield program


def run(program: Program, line: str, *command: str, password: str = "", status: tuple[int, ...] = (0,)) -> Done:
    reader, writer = os.pipe()
    os.write(writer, password.encode())
    os.close(writer)
    words = [*line.split(), *(["--become-password-fd", str(reader)] if password else []), *command]
    with os.fdopen(reader):
        done = program.run(
            "-i",
            "inventory.yaml",
            *words,
            **({"pass_fds": (reader,)} if password else {}),  # type: ignore[arg-type]
        )
    assert done.status in status and PASSWORD not in done.stdout + done.stderr, done
    return done


def test_provision_with_user_and_key_as_options(program: Program) -> None:
    done = run(program, "provision --json --user admin --key key.pub --profile profile.yaml", password=PASSWORD)
    advice = re.findall("put `(.*)` into the inventory", done.stderr)
    key = program.folder / "key"
    assert advice == ["ansible_user: admin", "gridtui_job_user: grid", f"ansible_ssh_private_key_file: {key}"]
    with (program.folder / "inventory.yaml").open("a") as inventory:
        inventory.writelines(f"    {line}\n" for line in advice)
    (firewall,) = [step for step in done.json["results"][0]["steps"] if step["name"] == "firewall"]
    assert any("198.18." in line for line in firewall["messages"])
    assert all(line in done.stderr for line in firewall["messages"])


def test_playbooks_work_after_the_advice(lab: Lab, program: Program) -> None:
    assert run(program, "playbook rollback", password=PASSWORD).stdout.startswith("rolled-back: node1")
    assert "gridtui" not in lab.run("node1", ["nft", "list", "tables"]).stdout
    run(program, "playbook run firewall --no-confirm --confirm-within 10min", password=PASSWORD)
    assert run(program, "playbook confirm", password=PASSWORD).stdout == "confirmed: node1\n"


def test_posture_and_exec_take_the_password(program: Program) -> None:
    assert run(program, "posture --json", password=PASSWORD, status=(0, 1)).json["nodes"][0]["root"] is True
    assert "the password was refused" in run(program, "posture", password="wrong", status=(1,)).stderr
    done = run(program, "exec --json --sudo", "echo $SUDO_USER $(id -un)", password=PASSWORD)
    assert done.json["results"][0]["stdout"] == "admin root\n"


async def test_the_dashboard_uses_the_admin_login(lab: Lab, program: Program) -> None:
    async with Fleet.open([program.folder / "inventory.yaml"], Settings()) as fleet:
        while fleet.status("node1").sample is None:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        users = lab.run("node1", ["ps", "-o", "user=", "-C", "sh"]).stdout.split()
        assert "admin" in users and "grid" not in users
        assert {one.user for one in await fleet.top("node1", 1000) if one.ours} == {"admin"}


def test_running_jobs_survive_the_new_job_login(lab: Lab, program: Program) -> None:
    inventory = program.folder / "inventory.yaml"
    text = inventory.read_text() + "    gridtui_slots: 4\n"
    inventory.write_text(text.replace("gridtui_job_user: grid", ""))
    waits = "touch /tmp/runs.$$; id -un | tee who >left; until [ -e /tmp/go ]; do sleep 0.2; done; cat who"
    for _ in range(2):
        run(program, "job submit --sandbox plain --output who --into old --", waits)
    dispatcher = program.start("-i", inventory, "job", "wait")
    lab.run("node1", ["sh", "-c", "until [ $(ls /tmp/runs.* | wc -l) = 2 ]; do sleep 0.2; done"], timeout=200)
    dispatcher.send(signal.SIGKILL)
    dispatcher.wait()
    # The release before gridtui_job_user did not store logins.
    next(program.folder.rglob("job-logins.json")).unlink()

    inventory.write_text(text)
    run(program, "job cancel 2")
    run(
        program,
        "job submit --wait --sandbox plain --input key.pub --output who --into new --",
        "stat -Lc %U . key.pub >who",
    )
    assert (program.folder / "new/who").read_text() == "grid\ngrid\n"
    run(program, "job wait 2", status=(1,))
    lab.run("node1", ["touch", "/tmp/go"])
    run(program, "job wait 1")
    assert run(program, "job logs 1").stdout == "admin\n"
    run(program, "job fetch 1 --output left")
    assert [(program.folder / "old" / name).read_text() for name in ("who", "left")] == ["admin\n"] * 2
    assert lab.run("node1", ["sh", "-c", "stat -c %U /tmp/runs.*"]).stdout == "admin\n" * 2
