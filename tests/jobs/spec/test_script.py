"""Read job scripts and their header options."""

from __future__ import annotations

from pathlib import Path

import pytest

from gridtui.errors import SpecError, UsageError
from gridtui.jobs.spec import script


def test_options_of_a_script() -> None:
    text = (
        "#!/bin/sh\n"
        "# what it does\n"
        "#GRIDTUI --cpus 4 --name 'a b'  # half of it\n"
        "\n"
        "#GRIDTUI\t--retries 2\n"
        "#GRIDTUIS x\n"
        "echo\n"
        "#GRIDTUI --late\n"
    )
    assert script.parse_options(text, "x.sh") == [(3, ["--cpus", "4", "--name", "a b"]), (5, ["--retries", "2"])]


def test_a_line_that_cannot_be_read() -> None:
    with pytest.raises(SpecError, match=r"^x.sh:2: invalid header line: no closing quotation"):
        script.parse_options("#!/bin/sh\n#GRIDTUI --name 'a\n", "x.sh")


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (b"", "is empty"),
        (b"\x7fELF\0\xff", r"is not a script; send a program as an input: --input .*tool -- \./tool"),
        ("#!/bin/sh\n".encode("utf-16"), "is UTF-16, which shells cannot read; save it as UTF-8"),
        ("#!/bin/sh\n".encode("utf-16-le"), "is UTF-16"),
        (b"\xfe\x01", "is not a script"),
        (b"\xef\xbb\xbf\r\n", "is empty"),
        (b"#" * (1 << 20) + b"\n", "is over 1 MB"),
    ],
)
def test_invalid_scripts(tmp_path: Path, content: bytes, why: str) -> None:
    path = tmp_path / "tool"
    path.write_bytes(content)
    with pytest.raises(UsageError, match=why):
        script.read_script(path)


def test_an_unreadable_script(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"cannot read script .*: no such file"):
        script.read_script(tmp_path / "gone")
    with pytest.raises(UsageError, match=r"cannot read script .*: is a directory"):
        script.read_script(tmp_path)


def test_a_script_keeps_its_bytes(tmp_path: Path) -> None:
    path = tmp_path / "old.sh"
    path.write_bytes(b"#!/bin/sh\necho caf\xe9\n")
    assert script.read_script(path).encode("utf-8", "surrogateescape") == path.read_bytes()


@pytest.mark.parametrize(
    ("saved", "run"),
    [
        ("\ufeff#!/bin/sh\r\necho a\r\n", "#!/bin/sh\necho a\n"),
        ("echo a\r\necho b\r", "echo a\necho b"),
        ("#!/bin/sh\recho a\r", "#!/bin/sh\necho a"),
        ("printf 'a\rb'", "printf 'a\rb'"),
    ],
)
def test_text_is_normalised(saved: str, run: str) -> None:
    assert script.normalise_text(saved) == run
    assert script.parse_options(f"\ufeff#!/bin/sh\r\n{script.MARK} --cpus 4\r\n", "x") == [(2, ["--cpus", "4"])]
