"""Which files a playbook uses."""

from __future__ import annotations

from pathlib import Path

from gridtui.playbooks import analysis, drift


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
    assert drift.list_managed_files(play) == ["/etc/web.conf"]
