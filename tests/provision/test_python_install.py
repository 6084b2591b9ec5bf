"""The Python for Ansible: which one is needed, which one is found, and how fake package managers install it."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from gridtui.provision import scripts
from gridtui.provision.scripts import PythonRange


def test_the_range_is_that_of_the_installed_ansible() -> None:
    from ansible.module_utils.basic import _PY_MIN  # type: ignore[import-untyped]

    assert (3, scripts.required_python().least) == _PY_MIN


def test_python_38_is_too_old_for_ansible_220(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert scripts.read_python_range(tmp_path) == PythonRange(9, 12)
    for name, text in {"module_utils/basic.py": "_PY_MIN = (3, 9)\n", "config/base.yml": "  - python3.14\n"}.items():
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_text(text)
    assert scripts.read_python_range(tmp_path) == PythonRange(9, 14)
    monkeypatch.setattr(scripts, "required_python", lambda: scripts.read_python_range(tmp_path))
    assert [scripts.NodeInfo(python=(3, minor)).usable_python for minor in (8, 9)] == [False, True]


@pytest.mark.parametrize(
    ("manager", "packages", "installed"),
    [
        ("dnf", {"python3": 6, "python39": 9, "python3.11": 11, "python3.12": 12}, ["python3", "python3.12"]),
        ("dnf", {"python3": 6, "python38": 8, "python39": 9}, ["python3", "python3.9"]),
        ("dnf", {"python3": 9, "python3.12": 12}, ["python3"]),
        ("zypper", {"python3": 6, "python311": 11}, ["python3", "python3.11"]),
        ("apt-get", {"python3": 8, "python3.9": 9}, ["python3", "python3.9"]),
        ("yum", {"python3": 6}, ["python3"]),
    ],
    ids=["EL 8.10", "EL 8.4", "EL 9", "SLES 15", "Ubuntu 20.04", "EL 7"],
)
def test_a_supported_python_is_installed(
    tmp_path: Path, manager: str, packages: dict[str, int], installed: list[str]
) -> None:
    def program(name: str, text: str) -> None:
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)

    def run(text: str) -> bytes:
        env = {"PATH": str(tmp_path)}
        return subprocess.run(["/bin/sh", "-c", text], cwd=tmp_path, env=env, capture_output=True, check=True).stdout

    cases = ""
    for name, minor in packages.items():
        program(f"package-{name}", f"echo python=3.{minor}; [ {minor} -ge 9 ]")
        cases += f"{name}) exec /bin/cp package-{name} {name if name == 'python3' else f'python3.{minor}'};; "
    program(manager, f"for word; do case $word in {cases} esac; done; exit 1")
    program("apt-cache", f"printf '%s\\n' {' '.join(packages)}")
    program("grep", 'exec /bin/grep "$@"')
    run(PythonRange(9, 14).install_script)
    assert sorted(path.name for path in tmp_path.glob("python*")) == installed
    assert scripts.parse_node_info(run(scripts.build_inspect_command("python3"))).python == (3, packages["python3"])
    if len(installed) > 1:
        assert scripts.parse_node_info(run(scripts.build_inspect_command())).python == (3, max(packages.values()))
