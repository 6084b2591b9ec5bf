"""Inventory directories, compared with the real ansible-inventory."""

from __future__ import annotations

from pathlib import Path

import pytest

from gridtui import inventory
from gridtui.errors import InventoryError
from gridtui.inventory import ansible_cli

from . import peer

SCRIPT = '#!/bin/sh\necho \'{"cloud": {"hosts": ["c1"]}}\'\n'


@pytest.fixture(autouse=True)
def _clean(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name, value in peer.environment(tmp_path).items():
        if name != "PATH":
            monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def no_ansible(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fail if a directory of static files is passed to Ansible, which takes a second."""
    monkeypatch.setattr(ansible_cli, "find", lambda: pytest.fail("Ansible was asked"))


def test_included_and_ignored_files(tmp_path: Path, no_ansible: None) -> None:
    files = {
        "2-web.ini": "[web]\na x=2\nb\n[web:vars]\nv=2\n",
        "1-web.yaml": "web: {hosts: {a: {x: 1}, c: }, vars: {v: 1}}\n",
        "more/hosts": "[db]\nd\n[top:children]\nweb\n",
        "more/group_vars/db.yml": "never: 1\n",
        "more/deeper/x": "[db]\ne\n",
        "group_vars/db.yml": "g: 1\n",
        "host_vars/a.yml": "h: 1\n",
        ".hidden": "[web]\nno1\n",
        "notes.txt": "[web]\nno2\n",
        "old.ini.bak": "[web]\nno3\n",
        "old.ini~": "[web]\nno4\n",
        "ansible.cfg": "[web]\nno5\n",
    }
    peer.write(tmp_path, {f"inventory/{name}": text for name, text in files.items()})
    (tmp_path / "inventory" / "more" / "back").symlink_to(tmp_path / "inventory" / "more")
    loaded = inventory.load([tmp_path / "inventory"])
    assert set(loaded.nodes) == {"a", "b", "c", "d", "e"}
    assert loaded.warnings == ()
    (tmp_path / "inventory" / "more" / "back").unlink()
    assert peer.ours(loaded) == peer.theirs([tmp_path / "inventory"], tmp_path)


def test_stray_file_is_skipped_with_a_warning(tmp_path: Path, no_ansible: None) -> None:
    peer.write(
        tmp_path,
        {
            "inventory/hosts": "[web]\nweb1\n",
            "inventory/notes": "[web]\nweb2\n[web:vars]\nx=1\nremember to restart web2\n",
            "inventory/zz.config": "plugin: constructed\nstrict: false\nkeyed_groups: []\n",
        },
    )
    loaded = inventory.load([tmp_path / "inventory"])
    assert list(loaded.nodes) == ["web1"]  # nothing of the notes
    assert loaded.nodes["web1"].vars == {}
    assert loaded.warnings == (
        f"{tmp_path}/inventory/notes:5: skipped: `remember to restart web2` is not `name=value`",
        f"{tmp_path}/inventory/zz.config:1: skipped: host `plugin:` ends in `:`; "
        f"this looks like YAML; fix: mv -i {tmp_path}/inventory/zz.config {tmp_path}/inventory/zz.yaml",
    )
    assert inventory.validate([tmp_path / "inventory"])[0] == []


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        (
            {"hosts.yaml": "web: [\n"},
            "no inventory in this directory can be read: FOLDER/hosts.yaml:2:1: invalid YAML: ",
        ),
        (
            {"hosts.yaml": ""},
            "no inventory in this directory can be read: FOLDER/hosts.yaml: this inventory is empty; ",
        ),
        (
            {"README.md": "x", "hosts.txt": "web1"},
            "no inventory in this directory; hosts.txt is ignored because of its suffix: rename it",
        ),
        ({"group_vars/all.yml": "x: 1"}, "no inventory in this directory"),
    ],
)
def test_a_folder_without_a_readable_file_is_an_error(
    files: dict[str, str], expected: str, tmp_path: Path, no_ansible: None
) -> None:
    folder = tmp_path / "inventory"
    peer.write(folder, files)
    (tmp_path / "other").write_text("web1\n")
    for sources in ([folder], [tmp_path / "other", folder]):
        with pytest.raises(InventoryError) as caught:
            inventory.load(sources)
        assert str(caught.value).startswith(f"{folder}: {expected.replace('FOLDER', str(folder))}")


def test_a_folder_that_gives_no_machines_because_of_a_stray_file_is_an_error(tmp_path: Path, no_ansible: None) -> None:
    peer.write(tmp_path / "x", {"a.yaml": "web: {hosts: }\n", "b": "to do\n"})
    with pytest.raises(InventoryError, match=r"no inventory in this directory can be read: \S+/b:1:4: `do` is not"):
        inventory.load([tmp_path / "x"])


def test_many_warnings_are_counted(tmp_path: Path, no_ansible: None) -> None:
    peer.write(tmp_path / "x", {"hosts": "web1\n", **{f"task{index}.yml": "- ping:\n" for index in range(50)}})
    warnings = inventory.load([tmp_path / "x"]).warnings
    assert len(warnings) == 11
    assert warnings[-1] == "40 more warnings: see `gridtui inventory validate`"
    loaded = inventory.validate([tmp_path / "x"])[1]
    assert loaded
    assert len(loaded.warnings) == 50


def test_a_file_that_was_named_must_be_an_inventory(tmp_path: Path, no_ansible: None) -> None:
    peer.write(tmp_path, {"inventory/hosts": "web1\n", "inventory/notes": "to do\n"})
    with pytest.raises(InventoryError, match="notes:1:4: `do` is not `name=value`"):
        inventory.load([tmp_path / "inventory", tmp_path / "inventory" / "notes"])


@pytest.mark.slow
def test_directory_with_a_script(tmp_path: Path) -> None:
    peer.write(
        tmp_path, {"inventory/hosts": "web1\n", "inventory/cloud": SCRIPT, "inventory/broken": "#!/bin/sh\nexit 3\n"}
    )
    for name in ("cloud", "broken"):
        (tmp_path / "inventory" / name).chmod(0o755)
    loaded = inventory.load([tmp_path / "inventory"])
    assert set(loaded.nodes) == {"web1", "c1"}
    assert loaded.warnings == (f"{tmp_path}/inventory/broken: skipped: Inventory script returned non-zero exit code 3",)
    assert loaded.left_out == (f"{tmp_path}/inventory/broken",)
    with pytest.raises(
        InventoryError, match="broken: ansible-inventory failed: Inventory script returned non-zero exit code 3"
    ):
        inventory.load([tmp_path / "inventory" / "cloud", tmp_path / "inventory" / "broken"])
    (tmp_path / "inventory" / "cloud").unlink()
    (tmp_path / "inventory" / "hosts").unlink()
    with pytest.raises(
        InventoryError, match=r"inventory: ansible-inventory failed: .*/broken: Inventory script returned"
    ):
        inventory.load([tmp_path / "inventory"])


@pytest.mark.slow
def test_ignore_patterns_from_ansible_cfg(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    peer.write(tmp_path, {"inventory/hosts": "web1\n", "inventory/hosts.old": "web2\n"})
    (tmp_path / "my.cfg").write_text("[inventory]\nignore_extensions = .old\n")
    monkeypatch.setenv("ANSIBLE_CONFIG", str(tmp_path / "my.cfg"))
    assert set(inventory.load([tmp_path / "inventory"]).nodes) == {"web1"}


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "port"), [(0o755, 2222), (0o777, None)])
def test_working_directory_variables_apply_to_scripts(mode: int, port: int | None, tmp_path: Path) -> None:
    peer.write(tmp_path, {"inventory/cloud": SCRIPT, "group_vars/all.yml": "ansible_port: 2222\n"})
    (tmp_path / "inventory" / "cloud").chmod(0o755)
    tmp_path.chmod(mode)  # in a world-writable directory, another user could control what ssh runs
    assert inventory.load([tmp_path / "inventory" / "cloud"]).nodes["c1"].port == port
