"""`--become-password-fd` of every command that uses sudo."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from gridtui.cli.passwords import read_sudo_password
from gridtui.errors import UsageError

from ..program import Program

COMMANDS = ["playbook run --check base", "playbook confirm", "playbook rollback", "posture", "provision", "exec --sudo"]


@pytest.mark.parametrize("command", COMMANDS)
def test_a_closed_descriptor_is_a_usage_error(program: Program, tmp_path: Path, command: str) -> None:
    inventory = tmp_path / "inventory.yaml"
    inventory.write_text("all: {hosts: {one: {ansible_host: 127.0.0.1, ansible_port: 1}}}")
    # 4 would be the event loop's own socket if the password were read later.
    words = [*command.split(), "--become-password-fd", "4", *(["true"] if "exec" in command else [])]
    done = program.run("-i", inventory, *words)
    assert done.status == 2 and "file descriptor 4 cannot be read" in done.stderr


def pipe(content: bytes) -> int:
    reader, writer = os.pipe()
    os.write(writer, content)
    os.close(writer)
    return reader


def test_only_the_first_line_is_read() -> None:
    with os.fdopen(pipe(" sésame \r\nrest".encode())) as stream:
        assert read_sudo_password(False, os.dup(stream.fileno())) == " sésame "
        assert stream.read() == "rest"


@pytest.mark.parametrize(("content", "error"), [(b"\n", "empty"), (b"x" * 2000, "longer"), (b"\xff", "UTF-8")])
def test_invalid_passwords(content: bytes, error: str) -> None:
    with pytest.raises(UsageError, match=error):
        read_sudo_password(False, pipe(content))
