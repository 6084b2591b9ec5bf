"""Failing unreachable nodes before Ansible starts."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import MappingProxyType

import pytest

from gridtui.model import Node
from gridtui.playbooks import PlaybookStatus, analysis, remote
from gridtui.playbooks.catalogue import read, read_one
from gridtui.settings import SshSettings
from gridtui.ssh import Pool


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("- hosts: all\n  tasks: []\n", True),
        ("- hosts: all\n  gather_facts: true\n  connection: ssh\n", True),
        ("- hosts: all\n  gather_facts: false\n  tasks: [{wait_for_connection: {}}]\n", False),
        ("- hosts: all\n  gather_facts: '{{ x }}'\n", False),
        ("- hosts: all\n  connection: local\n", False),
        ("- import_playbook: other.yml\n", False),
        ("- hosts: all\n  vars: {a: !vault x}\n", False),
        ("- hosts: [\n", False),
        ("{}\n", False),
        ("", False),
    ],
)
def test_which_playbooks_need_reachable_nodes(tmp_path: Path, text: str, expected: bool) -> None:
    path = tmp_path / "play.yml"
    path.write_text(text)
    assert analysis.needs_reachable_nodes(read_one(path)) is expected


def test_shipped_playbooks_need_reachable_nodes() -> None:
    assert all(analysis.needs_reachable_nodes(one) for one in read().playbooks.values())


async def test_only_unreachable_nodes_are_excluded() -> None:
    gone = Node("gone", "127.0.0.1", port=1)
    docker = replace(gone, name="container", vars=MappingProxyType({"ansible_connection": "docker"}))
    here = Node("here", "here", local=True, vars=MappingProxyType({"ansible_connection": "local"}))
    async with Pool(SshSettings(config="none", connect_timeout=5)) as pool:
        [left] = await remote.find_unreachable([here, gone, docker], pool)
    assert (left.node, left.status, left.layer) == ("gone", PlaybookStatus.UNREACHABLE, "tcp")
    assert "connection refused" in left.error
