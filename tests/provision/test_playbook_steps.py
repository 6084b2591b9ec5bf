"""The order of playbooks: each node follows its profile, and nodes share runs where possible."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridtui._base.fanout import Stop
from gridtui.model import Node
from gridtui.provision import scripts
from gridtui.provision.keys import ControllerKey
from gridtui.provision.login import JumpHosts
from gridtui.provision.model import ProvisionPlan
from gridtui.provision.password import Password
from gridtui.provision.playbook_steps import PlaybookSteps, _choose_next
from gridtui.provision.profile import ProvisionProfile
from gridtui.provision.progress import NodeProvisioning, ProvisionCallbacks
from gridtui.provision.root import RootShell
from gridtui.provision.steps import BootstrapSession
from gridtui.settings import Settings

NAMES = ("base", "ssh", "firewall", "sandbox", "own")


def order(lists: list[list[str]]) -> tuple[list[str], list[list[str]]]:
    """Return the runs, and the playbooks that each node received."""
    left = [list(one) for one in lists]
    runs: list[str] = []
    seen: list[list[str]] = [[] for _ in lists]
    while (current := _choose_next(left)) is not None:
        runs.append(current)
        for index, one in enumerate(left):
            if one[:1] == [current]:
                seen[index].append(one.pop(0))
    return runs, seen


@pytest.mark.parametrize(
    ("lists", "expected"),
    [
        ([], []),
        ([[]], []),
        ([["base", "ssh"], ["base", "ssh"]], ["base", "ssh"]),
        ([["ssh"], ["base", "ssh"]], ["base", "ssh"]),
        ([["base", "own", "ssh"], ["base", "ssh"]], ["base", "own", "ssh"]),
        ([["base", "ssh"], ["ssh", "base"]], ["base", "ssh", "base"]),
    ],
)
def test_nodes_share_runs(lists: list[list[str]], expected: list[str]) -> None:
    assert order(lists)[0] == expected


@pytest.mark.slow
@given(
    st.lists(
        st.permutations(NAMES).flatmap(lambda names: st.integers(0, 5).map(lambda count: names[:count])), max_size=6
    )
)
def test_each_node_gets_its_own_in_its_order(lists: list[list[str]]) -> None:
    _, seen = order(lists)
    assert seen == lists


def test_options_win_over_profile_and_inventory() -> None:
    plan = ProvisionPlan(key=Path("k.pub"))
    node = Node("n", "n", user="admin", vars={"ansible_ssh_user": "other"})
    node_run = NodeProvisioning(
        node,
        ProvisionProfile(vars={"ansible_user": "x", "ansible_ssh_private_key_file": "x"}),
        "grid",
        ProvisionCallbacks(),
    )
    node_run.key = ControllerKey("ssh-ed25519 AAAA")  # only an agent has the private key
    session: Any = SimpleNamespace(root=SimpleNamespace(method=""))
    node_run.session = session
    extra = PlaybookSteps(plan, {}, [], Settings(), None, Stop())._build_variables(node_run)
    assert extra["ansible_user"] == extra["ansible_ssh_user"] == "admin"
    assert extra["ansible_ssh_private_key_file"] == str(Path.cwd() / "k")


def test_node_output_never_becomes_a_variable() -> None:
    # To Ansible these variables are templates: one that a node could fill would run its code on the controller.
    plan = ProvisionPlan()
    steps = PlaybookSteps(plan, {}, [], Settings(), None, Stop())
    node = Node("n", "198.51.100.1")
    node_run = NodeProvisioning(node, ProvisionProfile(), "grid", ProvisionCallbacks())
    node_run.key = ControllerKey("ssh-ed25519 AAAA")
    session = node_run.session = BootstrapSession(node, node_run.key, plan, Settings().ssh, JumpHosts())
    session.info = scripts.NodeInfo(0, "{{ lookup('pipe', 'id') }}", machine="{{ 1 }}", os="{{ 1 }}")
    contact: Any = SimpleNamespace(user="admin")
    session.root = RootShell(contact, "", Password())
    assert steps._build_variables(node_run)["ansible_user"] == "admin"
    assert "{{" not in str(steps._build_variables(node_run))
