"""What an uninstall keeps, by the node's replies. tests/lab/test_uninstall.py has real nodes."""

import pytest

from gridtui.errors import GridtuiError
from gridtui.fleet import uninstall
from gridtui.model import Node
from gridtui.playbooks import catalogue

SYSTEM = """\
playbook base
playbook mesh
playbook ssh
grid_user grid
account grid
mesh_interface gridtui0
"""


def plan(login="login ann", system=""):
    replies = (uninstall._parse_reply(text.encode()) for text in (login, SYSTEM + system))
    return uninstall._build_removal(Node("a", "a"), *replies)


def test_each_shipped_playbook_is_undone_except_that_for_people():
    undoable = {name for name, playbook in catalogue.read().playbooks.items() if playbook.undoable}
    assert {*uninstall.UNDO_ORDER} == undoable - {"users"}


@pytest.mark.parametrize(
    ("login", "system", "playbooks", "accounts", "kept"),
    [
        ("login ann\ninterface eth0", "", "mesh ssh base", ["grid"], "the login ann"),
        ("login grid", "", "mesh ssh", [], "base, because it has set up the login grid"),
        ("login ann", "person grid", "mesh ssh", [], "the account of the person grid"),
        ("login ann", "fixed_home grid", "mesh ssh base", [], "the account grid without gridtui's keys"),
        ("login ann", "person bob", "mesh ssh base", ["grid"], "of the playbook users: bob"),
        ("login ann\ninterface gridtui0", "", "ssh base", ["grid"], "mesh, because this login comes through it"),
        ("login ann", "playbook web\nown_playbook db", "mesh ssh base", ["grid"], "your own playbooks: db, web"),
    ],
)
def test_it_keeps_what_the_login_and_people_need(login, system, playbooks, accounts, kept):
    removal = plan(login, system)
    assert removal.playbooks == tuple(playbooks.split())
    assert removal.removed_accounts == accounts
    assert any(kept in text for text in removal.keeps)


def test_a_node_cannot_hand_ansible_a_template():
    with pytest.raises(GridtuiError, match="unexpected reply"):
        plan(system="grid_user {{ lookup('pipe', 'id') }}")
