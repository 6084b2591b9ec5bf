"""The job login of a node, and logins that extra variables name."""

from __future__ import annotations

from pathlib import Path

import pytest

from gridtui.errors import InventoryError, UsageError
from gridtui.inventory import load, override_login
from gridtui.model import Node


def node(folder: Path, variables: str) -> Node:
    path = folder / "inventory.yaml"
    path.write_text(f"all:\n  hosts:\n    a: {{ansible_user: admin, {variables}}}\n")
    return load([path]).nodes["a"]


@pytest.mark.parametrize(
    ("variables", "user"),
    [
        ("gridtui_job_user: grid", "grid"),
        ("gridtui_job_user: '{{ gridtui_grid_user }}', gridtui_grid_user: jobs", "jobs"),
        ("gridtui_job_user: jane doe", "jane doe"),
        ("gridtui_job_user: ''", "admin"),
        ("gridtui_job_user: grid, ansible_connection: local", "admin"),
    ],
)
def test_the_job_login(tmp_path: Path, variables: str, user: str) -> None:
    found = node(tmp_path, variables)
    assert (found.user, found.for_jobs().user) == ("admin", user)


@pytest.mark.parametrize("value", ["-oX", "a;b", "[a]", "true"])
def test_an_invalid_job_login(tmp_path: Path, value: str) -> None:
    with pytest.raises(InventoryError, match="must be a user name"):
        node(tmp_path, f"gridtui_job_user: {value}")


def test_an_encrypted_job_login_is_not_shown() -> None:
    assert Node("a", "a", job_user="grid", encrypted=frozenset(["job_user"])).for_jobs().public("user") == "<vault>"


def test_extra_variables_name_the_login(tmp_path: Path) -> None:
    extra = {"ansible_user": "root", "ansible_private_key_file": "/k", "ansible_port": 2222}
    found = override_login(node(tmp_path, "ansible_ssh_port: 23"), extra)
    assert (found.address, found.user, found.identity, found.port) == ("a", "root", "/k", 23)
    with pytest.raises(UsageError, match="a port is a number"):
        override_login(found, {"ansible_ssh_port": "x"})
