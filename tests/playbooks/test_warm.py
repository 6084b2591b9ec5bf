"""The warm connection with real versions of Ansible and a real sshd.

sudo and other logins are in tests/lab/test_rack.py.
"""

import json
import os
import shlex
import sys

import pytest

from gridtui import playbooks
from gridtui.fleet import Fleet
from gridtui.playbooks.catalogue import read_one
from gridtui.playbooks.warm.relay import parse_command
from gridtui.settings import PlaybookSettings, Settings

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ssh_user"), pytest.mark.timeout(240)]

PROBE = """#!/usr/bin/python
import os, sys
from ansible.module_utils import basic
module = basic.AnsibleModule({"crash": {"type": "bool"}}, supports_check_mode=True)
if module.params["crash"]:
    os.kill(os.getpid(), 9)
used, basic.used = hasattr(basic, "used"), True
module.exit_json(
    warm="<payload>" in basic.__file__, parent=os.getppid(), used=used, python=sys.executable, env=dict(os.environ)
)
"""


def probe(*conditions, **keywords):
    """Tasks that check how a module was run."""
    return [{"probe": {}, "register": "p", **keywords}, {"assert": {"that": list(conditions)}}]


@pytest.fixture
def play(shared, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "library").mkdir()
    (tmp_path / "library" / "probe.py").write_text(PROBE)

    async def run(tasks, *, warm=True, sshd=shared, status=("ok", "changed"), **variables):
        node = {
            "ansible_host": sshd.address,
            "ansible_port": sshd.port,
            "ansible_user": sshd.user,
            "ansible_ssh_private_key_file": str(sshd.identity),
            "ansible_python_interpreter": sys.executable,
            "ansible_remote_tmp": str(tmp_path / "remote"),
            "ansible_async_dir": str(tmp_path / "async"),
            "ansible_ssh_transfer_method": "piped",
            **variables,
        }
        inventory = tmp_path / "inventory.json"
        path = tmp_path / "play.yml"
        inventory.write_text(json.dumps({"all": {"hosts": {"n1": node}}}))
        path.write_text(json.dumps([{"hosts": "all", "gather_facts": False, "tasks": tasks}]))
        fleet = Fleet(
            Fleet.open([inventory]).inventory, Settings(ssh=sshd.settings(), playbooks=PlaybookSettings(warm=warm))
        )
        events = []
        result = await fleet.playbook(playbooks.PlaybookPlan((read_one(path),), diff=True), on_progress=events.append)
        assert result.outcomes["n1"].status in status, (result, (result.folder / "stdout").read_text())
        return [one for one in events if isinstance(one, playbooks.TaskResult)]

    return run


async def test_files_diffs_and_crashes(play, tmp_path):
    file = tmp_path / "it's a file"
    results = await play(
        [
            {"probe": {}, "register": "first"},
            {"copy": {"content": "grün\n", "dest": str(file)}},
            {"copy": {"content": "blau\n", "dest": str(file)}, "check_mode": True},
            {"probe": {"crash": True}, "ignore_errors": True},
            *probe("p.warm", "p.parent == first.parent", "not p.used"),
            *probe("not p.warm", "p.env.A == 'b c'", environment={"A": "b c"}),
            *probe("not p.warm", "p.env.LC_GRIDTUI_RUN == gridtui_run", poll=1, **{"async": 100}),
            {"debug": {"msg": "{{ ansible_connection }} {{ first.parent }}"}},
        ]
    )
    assert file.read_text() == "grün\n"
    assert results[2].diff.splitlines()[-2:] == ["-grün", "+blau"]
    assert results[3].state == "ignored"
    connection, worker = results[-1].text.split()
    assert connection == "ssh" and worker not in os.listdir("/proc")


async def test_a_module_can_start_another_interpreter(play, tmp_path):
    """As apt and dnf do."""
    respawn = """from ansible.module_utils.common import respawn
assert respawn.probe_interpreters_for_module([sys.executable], "os")
if not respawn.has_respawned():
    respawn.respawn_module(sys.executable)
used,"""
    (tmp_path / "library" / "probe.py").write_text(PROBE.replace("used,", respawn, 1))
    await play(probe("not p.warm"))


async def test_connection_changes_in_a_play_are_honoured(play, tmp_path):
    python = tmp_path / "python3"
    python.symlink_to(sys.executable)
    await play(
        [
            *probe("p.warm"),
            *probe("p.warm", f"p.python == '{python}'", vars={"ansible_python_interpreter": str(python)}),
            *probe("not p.warm", vars={"ansible_ssh_common_args": "-o Compression=yes"}),
            *probe("p.unreachable", vars={"ansible_user": "no-such-user"}, ignore_unreachable=True),
            *probe("p.warm"),
            {"meta": "reset_connection"},
            *probe("not p.warm"),
        ]
    )


@pytest.mark.parametrize("options", [{"warm": False}, {"ansible_ssh_common_args": "-A"}], ids=["off", "agent"])
async def test_left_to_ssh(play, options):
    await play(probe("not p.warm", "p.env.LC_GRIDTUI_RUN == gridtui_run"), **options)


async def test_an_unknown_version_of_ansible_is_left_to_ssh(play, tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text("import ansible.release\nansible.release.__version__ = '2.99.0'\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    await play(probe("not p.warm"))


async def test_a_command_is_not_repeated_when_its_worker_dies(play, tmp_path):
    kill = {"shell": f"echo once >>{tmp_path}/count; kill {{{{ p.parent }}}}"}
    await play([*probe("p.warm"), kill], status=("unreachable",))
    assert (tmp_path / "count").read_text() == "once\n"


async def test_large_input_and_output_with_one_session_allowed(play, make_sshd):
    cat = {"command": {"cmd": "tac", "stdin": "{{ 'x' * 3000000 }}"}, "register": "cat", "no_log": True}
    await play([cat, *probe("p.warm", "cat.stdout | length == 3000000")], sshd=make_sshd(options=["MaxSessions 1"]))


def shell(text):
    return f"/bin/sh -c {shlex.quote(text)}"


BECOME = shell("echo BECOME-SUCCESS-abc ; /usr/bin/python3")


@pytest.mark.parametrize(
    ("command", "parsed"),
    [
        (shell("/usr/bin/python3 && sleep 0"), ("", "/usr/bin/python3")),
        (shell(f"sudo -H -S -n  -u root {BECOME} && sleep 0"), ("root", "/usr/bin/python3")),
        (shell(f'sudo -H -S -p "[sudo] password:" -u www-data {BECOME}'), ("www-data", "/usr/bin/python3")),
        (shell(f"sudo -H -S -n -i -u root {BECOME}"), None),
        (shell(f"cd /srv && sudo -H -S -n -u root {BECOME}"), None),
        (shell(f"su root -c {shlex.quote(BECOME)}"), None),
        (shell("true") + " >file", None),
        ("/bin/bash -c true", None),
        ("/bin/sh -c 'open", None),
        ("", None),
    ],
)
def test_parse_command(command, parsed):
    assert parse_command(command) == parsed
