"""Parse single field values, including invalid ones."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gridtui.errors import UsageError
from gridtui.jobs.model import Hours, Input, Mount, Sandbox, SandboxLevel, Spec
from gridtui.jobs.spec import parsers
from gridtui.model import clean


@pytest.mark.parametrize(
    "text", ["", "a/b", "../x", ".x", "-x", "~x", "a\nb", "a\x1b[31m", "x" * 101, "\u202eabc", " "]
)
def test_names_that_could_do_harm(text: str) -> None:
    with pytest.raises(UsageError, match="invalid job name"):
        parsers.parse_name(text)


def test_a_name_may_be_any_other_text() -> None:
    assert [parsers.parse_name(text) for text in ("a", "Größe 3", "x.y-z", "frame[1]")] == [
        "a",
        "Größe 3",
        "x.y-z",
        "frame[1]",
    ]
    assert parsers.suggest_name("/usr/bin/env") == "env"
    assert parsers.suggest_name("..") == ""


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("a.txt", "a.txt"),
        ("a.txt:b/c.txt", "b/c.txt"),
        ("./sub/", "sub"),
        ("/etc/hosts", "hosts"),
        ("x/../a.txt", "a.txt"),
    ],
)
def test_an_input(tmp_path: Path, text: str, name: str) -> None:
    one = parsers.parse_input(text, tmp_path)
    assert one.name == name
    assert Path(one.path).is_absolute() and ".." not in one.path


@pytest.mark.parametrize(
    "text", ["", ":x", "a:../b", "a:/etc/passwd", "a:b/../../c", "a:b\nc", "a:~/x", "/", "a:\x1b]0;x\a"]
)
def test_invalid_inputs(tmp_path: Path, text: str) -> None:
    with pytest.raises(UsageError):
        parsers.parse_input(text, tmp_path)


def test_a_dot_is_the_folder_by_its_name(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    assert parsers.parse_input(".", tmp_path / "data") == Input(str(tmp_path / "data"), "data")


@pytest.mark.parametrize("text", ["../*", "/etc/*", "~/x", "a/../../b", "", "a\0b", "x\n"])
def test_invalid_outputs(text: str) -> None:
    with pytest.raises(UsageError, match="relative to the job directory"):
        parsers.parse_pattern(text)


def test_stars_for_folders_stand_alone() -> None:
    assert parsers.parse_pattern("./**/x*/") == "**/x*"
    with pytest.raises(UsageError, match="alone between slashes"):
        parsers.parse_pattern("a**/b")


@pytest.mark.parametrize("name", ["", ".", "../x", "/x", "a//b", "~/x", "a\nb", "\x1b[2J", "x/"])
def test_spec_rejects_unsafe_input_names(name: str) -> None:
    with pytest.raises(UsageError, match="invalid input name"):
        Spec("true", inputs=(Input("/etc/hosts", name),))


def test_spec_rejects_an_option_as_image() -> None:
    with pytest.raises(UsageError, match="invalid image name"):
        Spec("true", sandbox=Sandbox(image="--privileged"))


def test_where_outputs_go(tmp_path: Path) -> None:
    assert parsers.parse_destination("out/{name}-{index}", tmp_path) == f"{tmp_path}/out/{{name}}-{{index}}"
    with pytest.raises(UsageError, match=r"did you mean \{index\}"):
        parsers.parse_destination("out/{indx}", tmp_path)


@pytest.mark.parametrize(
    ("text", "mount"),
    [
        ("/data", Mount("/data")),
        ("/data:/in", Mount("/data", "/in")),
        ("/data:rw", Mount("/data", "", True)),
        ("/data:/in:rw", Mount("/data", "/in", True)),
        ("/data:/in:ro", Mount("/data", "/in")),
        ("/data:/data", Mount("/data")),
    ],
)
def test_a_mount(text: str, mount: Mount) -> None:
    assert parsers.parse_mount(text) == mount
    assert parsers.parse_mount(parsers.format_mount(mount)) == mount


@pytest.mark.parametrize("text", ["", "data", "/a:b", "/a:/b:/c", "/a/../b", "/a:/b:rx", "/a\n", ":/a"])
def test_invalid_mounts(text: str) -> None:
    with pytest.raises(UsageError, match="invalid mount"):
        parsers.parse_mount(text)


@pytest.mark.parametrize(
    ("text", "least", "most"),
    [
        ("plain", SandboxLevel.PLAIN, SandboxLevel.PLAIN),
        ("bwrap", SandboxLevel.BWRAP, SandboxLevel.BWRAP),
        ("bwrap+", SandboxLevel.BWRAP, SandboxLevel.CONTAINER),
        ("any", SandboxLevel.PLAIN, SandboxLevel.CONTAINER),
        ("plain-bwrap", SandboxLevel.PLAIN, SandboxLevel.BWRAP),
        ("Systemd", SandboxLevel.SYSTEMD, SandboxLevel.SYSTEMD),
    ],
)
def test_a_sandbox(text: str, least: SandboxLevel, most: SandboxLevel) -> None:
    assert parsers.parse_sandbox(text) == (least, most)


@settings(deadline=None)
@given(st.sampled_from(SandboxLevel), st.sampled_from(SandboxLevel))
def test_sandboxes_round_trip(one: SandboxLevel, other: SandboxLevel) -> None:
    least, most = sorted((one, other))
    assert parsers.parse_sandbox(parsers.format_sandbox(least, most)) == (least, most)


@pytest.mark.parametrize(
    ("text", "hint"), [("bwarp", "did you mean bwrap"), ("systemd-bwrap", "weaker one first"), ("", "choose from")]
)
def test_invalid_sandboxes(text: str, hint: str) -> None:
    with pytest.raises(UsageError, match=hint):
        parsers.parse_sandbox(text)


def test_variables() -> None:
    here = {"HOME": "/root"}
    assert parsers.parse_variable("A=b=c", here) == ("A", "b=c")
    assert parsers.parse_variable("HOME", here) == ("HOME", "/root")
    for text, why in (
        ("NOT_SET", "not set on this machine"),
        ("1A=x", "invalid variable name"),
        ("A B=x", "invalid variable name"),
        ("GRIDTUI_INDEX=3", "reserved"),
        ("A=\0", "NUL"),
        ("LD\n=x", "invalid variable name"),
    ):
        with pytest.raises(UsageError, match=why):
            parsers.parse_variable(text, here)


def test_labels() -> None:
    assert parsers.parse_label("team/kind=a=b") == ("team/kind", "a=b")
    for text in ("team", "=x", "1a=x", "a b=x", "a=\x1b[2J", "a=" + "x" * 300):
        with pytest.raises(UsageError):
            parsers.parse_label(text)


@settings(deadline=None)
@given(st.text(max_size=30))
def test_errors_are_sanitised(text: str) -> None:
    folder = Path("/nowhere")
    errors = list[str]()
    for read in (
        parsers.parse_name,
        parsers.parse_label,
        parsers.parse_mount,
        parsers.parse_sandbox,
        parsers.parse_pattern,
        lambda text: parsers.parse_input(text, folder),
        lambda text: parsers.parse_destination(text, folder),
        lambda text: parsers.parse_variable(text, {}),
    ):
        try:
            read(text)
        except UsageError as error:
            errors.append(str(error))
    assert errors == list(map(clean, errors))


@pytest.mark.parametrize(
    ("text", "hours"),
    [
        ("22:00-06:00", Hours(1320, 360)),
        ("9-17", Hours(540, 1020)),
        ("0:00-24:00", Hours(0, 1440)),
        ("8:30 - 9", Hours(510, 540)),
    ],
)
def test_hours(text: str, hours: Hours) -> None:
    assert parsers.parse_hours(text) == hours


@pytest.mark.parametrize("text", ["", "22", "22-", "25-3", "24:00-3:00", "1-24:30", "1:5-2:00", "a-b", "1-2-3"])
def test_invalid_hours(text: str) -> None:
    with pytest.raises(UsageError):
        parsers.parse_hours(text)


@settings(deadline=None)
@given(st.integers(0, 1439), st.integers(0, 1440))
def test_hours_round_trip(begin: int, end: int) -> None:
    assert parsers.parse_hours(parsers.format_hours(Hours(begin, end))) == Hours(begin, end)


@settings(deadline=None)
@given(st.text(max_size=20))
def test_number_errors_are_sanitised(text: str) -> None:
    errors: list[str] = []
    for read in (parsers.parse_hours, parsers.parse_cpus, parsers.parse_load):
        try:
            read(text)
        except UsageError as error:
            errors.append(str(error))
    assert errors == list(map(clean, errors))


def test_cpus() -> None:
    assert [parsers.parse_cpus(text) for text in ("1", "0.5", ".5", "64")] == [1.0, 0.5, 0.5, 64.0]
    for text in ("0", "0.0", "-1", "1/2", "nan", "1e2", "100000"):
        with pytest.raises(UsageError):
            parsers.parse_cpus(text)


def test_whole_numbers_have_bounds() -> None:
    assert parsers.parse_integer("-5", -1000, 1000) == -5
    for text in ("1001", "-1001", "1.0", "", "9" * 40):
        with pytest.raises(UsageError, match="from -1000 to 1000"):
            parsers.parse_integer(text, -1000, 1000)
