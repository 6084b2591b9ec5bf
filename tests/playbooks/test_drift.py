"""Which changes make a shipped playbook run again. The node is this machine, with a record in a temporary folder."""

import os
import subprocess

import pytest

from gridtui import playbooks
from gridtui.fleet import Fleet
from gridtui.playbooks import batches, drift

BASE = playbooks.read().find("base")


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="the state is read as root")
@pytest.mark.parametrize(
    ("change", "matches"),
    [
        ("true", True),
        ("touch 'a file' other", True),
        ("echo more >>'a file'", False),
        ("chmod 600 'a file'", False),
        ("chown 1 'a file'", False),
        ("rm 'a file'", False),
        ("touch absent", False),
        ("echo other >live", False),
        ("echo other >source", False),
        ("rm -r record", False),
        ("echo n2 >>hosts", False),
        ("mkdir group_vars; printf '$ANSIBLE_VAULT;1.1;AES256\\n00\\n' >group_vars/other", False),
        ("echo damaged >drift.json", False),
        ("echo '{\"schema\": 2}' >drift.json", False),
    ],
)
async def test_changes(tmp_path, monkeypatch, change, matches):
    monkeypatch.setattr(drift, "RECORDS", str(tmp_path / "record"))
    (tmp_path / "record/base").mkdir(parents=True)
    lines = f"file {tmp_path}/a file\nfile {tmp_path}/absent\nlook cat {tmp_path}/live\nsource {tmp_path}/source\n"
    (tmp_path / "record/base/manages").write_text(f"{lines}host localhost\nuser root\n")
    for name in ("a file", "live", "source", "hosts"):
        (tmp_path / name).write_text("n1 ansible_connection=local\n")

    def opened(pool):
        inputs = drift.digest_inputs(playbooks.PlaybookPlan((BASE,)), Fleet.open([tmp_path / "hosts"]).inventory)
        return drift.Drift(tmp_path / "drift.json", inputs, pool, None)

    def apply():
        subprocess.run(change, shell=True, cwd=tmp_path, check=True)

    fleet = Fleet.open([tmp_path / "hosts"])
    node = fleet.nodes["n1"]
    async with fleet.hold_connections() as pool:
        await opened(pool).remember([node], [BASE])
        apply()
        assert await opened(pool).find_matching(node, [BASE]) == ({BASE} if matches else set())
        await opened(pool).forget([node], [BASE])
        assert not await opened(pool).find_matching(node, [BASE])


@pytest.mark.parametrize(
    ("variables", "options", "known"),
    [
        ("keys: '{{ other }}'", {}, True),
        ("ansible_become_password: \"{{ lookup('env', 'A') }}\"", {}, True),
        ("keys: [\"{{ lookup('file', 'key.pub') }}\"]", {}, False),
        ("", {"extra": {"day": "{{ now() }}"}}, False),
        ("", {"extra": {"ansible_host": "other"}}, False),
        ("", {"tags": ("a",)}, False),
    ],
)
def test_inputs_that_only_ansible_knows(tmp_path, variables, options, known):
    (tmp_path / "hosts.yaml").write_text(f"all:\n  hosts:\n    n1: {{{variables}}}\n")
    inventory = Fleet.open([tmp_path / "hosts.yaml"]).inventory
    assert bool(drift.digest_inputs(playbooks.PlaybookPlan((BASE,), **options), inventory)) is known


@pytest.mark.parametrize("sizes", [[1], [1, 2], [1, 10, 19], [1, 50, 449]])
def test_default_batches(sizes):
    nodes = [str(number) for number in range(sum(sizes))]
    assert [len(batch) for batch in batches.split(nodes, batches.default(len(nodes)))] == sizes
