"""Large, deep and self-referring inventories: read, or refused at once."""

from __future__ import annotations

from pathlib import Path

import pytest

from gridtui import inventory
from gridtui.errors import InventoryError
from gridtui.inventory import documents, report, tree


def refused(file: Path) -> str:
    with pytest.raises(InventoryError) as caught:
        inventory.load([file])
    return str(caught.value)


@pytest.mark.parametrize("name", ["hosts", "hosts.yaml", "group_vars/all.yml"])
@pytest.mark.parametrize("size", [documents.MAX_BYTES + 1, 1 << 40])  # no memory could hold the second
def test_a_file_that_is_too_large_is_refused_unread(name: str, size: int, tmp_path: Path) -> None:
    (tmp_path / "hosts").write_text("web1\n")
    file = tmp_path / name
    file.parent.mkdir(exist_ok=True)
    with file.open("wb") as stream:
        stream.truncate(size)  # a sparse file
    assert refused(tmp_path / name.replace("group_vars/all.yml", "hosts")) == (
        f"{file}: too large: gridtui reads files of up to 32 MB; "
        "50,000 hosts take about 10 MB: check that this is the right file"
    )


NESTED: dict[str, tuple[str, str]] = {
    "a.yaml": (
        f"all: {{hosts: {{h: {{x: {'[' * 500}{']' * 500}}}}}}}",
        "a.yaml:1:19: x is nested too deeply: more than 100 levels",
    ),
    "b.yaml": ("all: " + "[" * 5000, "b.yaml:1:1005: invalid YAML: nested too deeply"),
    "c.yaml": ("all: {hosts: {h: {x: &x [*x]}}}", "c.yaml:1:19: x is nested too deeply: more than 100 levels"),
    "d.yaml": ("all: &a {children: {b: *a}}", "d.yaml:1:10: groups are nested too deeply"),
    "e.ini": (f"h x={'[' * 150}{']' * 150}", "e.ini:1:3: x is nested too deeply: more than 100 levels"),
    "f.ini": (
        "[all:vars]\nx=" + "-" * 9000 + "1",
        f"f.ini:2: invalid value `{'-' * 59}…`; put it in quotes, twice: '\"...\"'",
    ),
}


@pytest.mark.parametrize("name", NESTED)
def test_nesting_limit(name: str, tmp_path: Path) -> None:
    text, expected = NESTED[name]
    (tmp_path / name).write_text(text)
    assert refused(tmp_path / name) == f"{tmp_path}/{expected}"


@pytest.mark.slow
def test_groups_within_hundreds_of_groups(tmp_path: Path) -> None:
    links = "".join(f"[g{index}:children]\ng{index + 1}\n" for index in range(1100))
    (tmp_path / "chain.ini").write_text(f"{links}[g1100]\nh\n")
    blocks = "".join(f"{' ' * 2 * depth}g{depth}:\n{' ' * (2 * depth + 1)}children:\n" for depth in range(400))
    (tmp_path / "chain.yaml").write_text(f"{blocks}{' ' * 800}last: {{hosts: {{h: }}}}\n")
    for name, groups in (("chain.ini", 1103), ("chain.yaml", 403)):
        loaded = inventory.load([tmp_path / name])
        assert len(loaded.groups) == groups
        assert loaded.groups["g0"] == ("h",)
        assert report.graph(loaded, "g0")[-1].endswith("|--h")


BOMB = "\n".join(f"  x{index}: &x{index} [{', '.join([f'*x{index - 1}'] * 10)}]" for index in range(1, 10))
GROUPS = "\n".join(
    f"g{index}: &g{index} {{children: {{{', '.join(f'h{index}{part}: *g{index - 1}' for part in range(10))}}}}}"
    for index in range(1, 10)
)
MERGES = "\n".join(f"  x{index}: &x{index} {{<<: [{', '.join([f'*x{index - 1}'] * 10)}]}}" for index in range(1, 10))


@pytest.mark.parametrize(
    ("text", "line"),
    [
        (f"all:\n hosts: {{h: }}\n vars:\n  x0: &x0 [a]\n{BOMB}\n", 3),
        (f"g0: &g0 {{hosts: {{h: }}}}\n{GROUPS}\n", None),
    ],
)
def test_exponential_aliases(text: str, line: int | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tree, "MAX_ENTRIES", 5_000)
    (tmp_path / "a.yaml").write_text(text)
    said = refused(tmp_path / "a.yaml")
    assert said.startswith(f"{tmp_path}/a.yaml:{line or ''}")
    assert said.endswith(
        ": too large: this inventory expands to more than 5,000 entries; "
        "check ranges such as [1:99999], and references such as *name"
    )
    assert len(inventory.validate([tmp_path / "a.yaml"])[0]) == 1


def test_merges_of_merges(tmp_path: Path) -> None:
    (tmp_path / "a.yaml").write_text(f"all:\n hosts: {{h: }}\n vars:\n  x0: &x0 {{a: 1}}\n{MERGES}\n")
    assert inventory.load([tmp_path / "a.yaml"]).nodes["h"].vars["x9"] == {"a": 1}


def test_ranges_add_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tree, "MAX_HOSTS", 200)
    (tmp_path / "a.ini").write_text("".join(f"{letter}[1:99]\n" for letter in "abc"))
    assert refused(tmp_path / "a.ini") == (
        f"{tmp_path}/a.ini:3: too large: this inventory expands to more than 200 hosts; "
        "check ranges such as [1:99999], and references such as *name"
    )
