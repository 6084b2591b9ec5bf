"""The files that job options name: too large ones are refused, and the others are read as people save them."""

import os
from pathlib import Path

import pytest

from gridtui.errors import GridtuiError
from gridtui.jobs import secrets
from gridtui.jobs.spec import document, parsers, script


def read_requirements(path):
    return parsers.read_requirements(str(path), path.parent)


@pytest.mark.parametrize(
    ("read", "name", "limit"),
    [
        (document.read_items, "items", 64),
        (read_requirements, "requirements.txt", 4),
        (read_requirements, "pyproject.toml", 64),
        (read_requirements, "uv.lock", 64),
        (secrets.read_file, ".env", 1),
        (document.read_yaml, "jobs.yaml", 4),
        (script.read_script, "job.sh", 1),
    ],
)
def test_a_file_over_the_limit_is_refused(tmp_path, read, name, limit):
    (tmp_path / name).write_text("A=1\n" * 100)
    os.truncate(tmp_path / name, (limit << 20) + 1)
    for path in (tmp_path / name, Path("/dev/zero")):
        with pytest.raises(GridtuiError, match=rf" {limit if path.name == name else '[0-9]+'} MB"):
            read(path)


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_secrets_and_requirements_are_read_in_any_encoding(tmp_path, encoding, end):
    def save(text):
        (tmp_path / "file").write_bytes(text.replace("\n", end).encode(encoding))
        return tmp_path / "file"

    path = save("# note\nexport A=1 # note\n\nB='x y'\nC=\"ü\n2\"\n")
    assert secrets.read_file(path) == {"A": "1", "B": "x y", "C": "ü\n2"}
    assert read_requirements(save("six\nrich>=13")) == "six\nrich>=13"
