"""Huge files as arguments, and a state directory that cannot be written: one clear line, and no change."""

import os
import subprocess

import pytest

from tests.program import Program

pytestmark = pytest.mark.slow

INVENTORY = "all: {hosts: {here: {ansible_connection: local}}}"


@pytest.fixture
def program(tmp_path):
    with Program(tmp_path) as program:
        program.env["GRIDTUI_INVENTORY"] = str(program.inventory(INVENTORY))
        yield program


@pytest.mark.parametrize(
    "command",
    [
        "audit import HUGE",
        "audit import /dev/zero",
        "playbook run HUGE",
        "playbook show HUGE",
        "playbook run users -e @HUGE",
        "playbook run users --vault-password-file /dev/zero",
        "provision --profile HUGE",
        "provision --fingerprints /dev/zero",
    ],
)
def test_a_huge_file_is_refused(program, tmp_path, command):
    (huge := tmp_path / "huge.yml").touch()
    os.truncate(huge, 3 << 30)
    done = program.run(*command.replace("HUGE", str(huge)).split())
    assert done.status == 2 and " MB" in done.stderr, done


@pytest.fixture(params=["full", "read-only"])
def unwritable_state(request, program, tmp_path):
    (place := tmp_path / "small").mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", place], capture_output=True).returncode:
        pytest.skip("nothing can be mounted here")
    (place / "gridtui").mkdir(0o700)
    program.env["XDG_STATE_HOME"] = str(place)
    if request.param == "full":
        (place / "filler").write_bytes(bytes(64 << 10))
    else:
        subprocess.run(["mount", "-o", "remount,ro", place], check=True)
    yield
    subprocess.run(["umount", "-l", place], check=True)


@pytest.mark.usefixtures("unwritable_state")
@pytest.mark.needs("rsync")
def test_without_a_writable_state_directory(program, tmp_path):
    playbook = tmp_path / "touch.yml"
    playbook.write_text(f"[{{hosts: all, gather_facts: false, tasks: [raw: touch {tmp_path}/changed]}}]")
    for words in (["playbook", "run", playbook], ["provision"]):
        done = program.run(*words)
        assert done.status and "small/gridtui cannot be written" in done.stderr.splitlines()[-1], done
        assert "internal error" not in done.stderr
    assert not (tmp_path / "changed").exists()
    # These may be the repair.
    for words in (["exec", "--", "true"], ["push", playbook, tmp_path / "copy"]):
        done = program.run(*words)
        assert done.status == 0 and "missing from the audit log" in done.stderr, done
