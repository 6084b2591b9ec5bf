"""Which files a playbook uses."""

from __future__ import annotations

from pathlib import Path

import pytest

from gridtui.playbooks import analysis, catalogue, manifests


def test_files_and_manifest(tmp_path: Path) -> None:
    role = tmp_path / "roles" / "web"
    for place in ("tasks", "defaults", "files"):
        (role / place).mkdir(parents=True)
    (role / "tasks" / "main.yml").write_text("")
    (role / "files" / "x").write_text("1")
    (role / "defaults" / "main.yml").write_text(
        "web_manifest: [/etc/web.conf, relative, '/{{ x }}', 5]\nother_manifest: [/no]\n"
    )
    play = tmp_path / "play.yml"
    play.write_text("- hosts: all\n  roles: [web]\n")
    other = tmp_path / "other.yml"
    other.write_text("- hosts: all\n")
    assert role / "files" / "x" in list(analysis.find_files([play]))
    assert list(analysis.find_files([other])) == [other]
    assert manifests.list_managed_files(play) == ["/etc/web.conf"]


def test_each_playbook_uses_the_role_that_ansible_finds_first(tmp_path, monkeypatch):
    monkeypatch.setenv("ANSIBLE_ROLES_PATH", str(tmp_path / "global"))
    for folder in ("global", "a/roles", "b"):
        (tmp_path / folder / "web/tasks").mkdir(parents=True)
        (tmp_path / folder / "web/tasks/main.yml").write_text("")
    for folder in "ab":
        (tmp_path / folder / "play.yml").write_text("- hosts: all\n  roles: [web]\n")

    def find_roles(*folders):
        files = analysis.find_files([tmp_path / folder / "play.yml" for folder in folders])
        return [str(file.parents[1].relative_to(tmp_path)) for file in files if file.name == "main.yml"]

    assert find_roles("a") == ["a/roles/web"]
    assert find_roles("b") == ["global/web"]
    assert find_roles("a", "b") == ["a/roles/web", "global/web"]


@pytest.mark.parametrize(
    ("line", "is_forced"),
    [
        ("check_mode: false", True),
        ("check_mode: No", True),
        ('check_mode: "{{ careful }}"', True),
        ('{"command": "id", "check_mode": false}', True),
        ("check_mode: true", False),
        ("# check_mode: false", False),
        ("when: not ansible_check_mode", False),
    ],
)
def test_tasks_that_run_in_a_dry_run_are_found_in_roles(tmp_path, line, is_forced):
    tasks = tmp_path / "roles/web/tasks/main.yml"
    tasks.parent.mkdir(parents=True)
    tasks.write_text(f"- command: id\n  {line}\n")
    (tmp_path / "site.yml").write_text("- hosts: all\n  roles: [web]\n")
    playbooks = [catalogue.read().find(name) for name in ("base", str(tmp_path / "site.yml"))]
    assert analysis.find_forced_task(playbooks, catalogue.shipped()) == (f"{tasks}:2" if is_forced else "")
