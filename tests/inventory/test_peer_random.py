"""Random YAML and INI inventories have the same hosts, groups and variables as in ansible-inventory.

Hundreds are loaded together. Each has its own groups and hosts, but they share `all`.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from pathlib import Path
from random import Random
from typing import Any

import pytest

from . import peer

INVENTORIES = 60
GROUPS = ("alpha", "beta", "gamma", "delta", "epsilon", "zeta_1", "eta-2")
PATTERNS = (
    "a",
    "b.example.net",
    "web[1:3]",
    "web2",
    "db[01:03]:2201",
    "db02",
    "10.0.0.7",
    "n[a:c]-[1:2]",
    "nb-2",
    "c:2022",
    "c",
    "odd[1:5:2]",
)
NAMES = ("v1", "v2", "v3", "ansible_host", "ansible_port", "gridtui_interval")
ALPHABET = "abc XYZ019_-./:{}#'\"=[],é"


def some(random: Random, among: Sequence[str], share: float) -> list[str]:
    """A random subset in random order, dense enough for groups to override each other."""
    chosen = [item for item in among if random.random() < share]
    random.shuffle(chosen)
    return chosen


def value(random: Random, depth: int = 0) -> Any:
    kind = random.randrange(9 if depth < 2 else 6)
    if kind < 2:
        return "".join(random.choices(ALPHABET, k=random.randint(1, 8))).strip() or "x"
    if kind < 6:
        return [random.randint(-99, 99), random.random() < 0.5, None, round(random.uniform(-9, 9), 2)][kind - 2]
    if kind < 8:
        return {key: value(random, depth + 1) for key in some(random, "kl", 0.5)}
    return [value(random, depth + 1) for _ in range(random.randint(0, 2))]


def variables(random: Random, share: float = 0.5) -> dict[str, Any]:
    known: dict[str, Callable[[], Any]] = {
        "ansible_port": lambda: random.randint(1, 65535),
        "gridtui_interval": lambda: random.randint(1, 60),
        "ansible_host": lambda: random.choice(["10.1.1.1", "x.net"]),
    }
    return {name: known[name]() if name in known else value(random) for name in some(random, NAMES, share)}


def group_variables(random: Random) -> dict[str, Any]:
    priority = {"ansible_group_priority": random.randint(-2, 20)} if random.random() < 0.4 else {}
    return {**variables(random), **priority}


def hosts(random: Random, name: str, share: float) -> dict[str, dict[str, Any]]:
    return {name + pattern: variables(random, 0.15) for pattern in some(random, PATTERNS, share)}


def edges(random: Random, name: str) -> dict[str, list[str]]:
    """Choose subgroups only among later groups, to avoid loops across sources."""
    groups = [name + group for group in GROUPS]
    return {parent: some(random, groups[index + 1 :], 0.25) for index, parent in enumerate(groups)}


def yaml_text(random: Random, name: str) -> str:
    under = edges(random, name)
    document: dict[str, Any] = {"all": {"hosts": hosts(random, name, 0.1), "children": {}}}
    if random.random() < 0.1:
        document["all"]["vars"] = variables(random)
    for group in some(random, list(under), 0.7):
        content: dict[str, Any] = {"hosts": hosts(random, name, 0.25), "vars": group_variables(random)}
        content["children"] = {
            child: {"hosts": hosts(random, name, 0.1)} if random.random() < 0.3 else None for child in under[group]
        }
        (document["all"]["children"] if random.random() < 0.5 else document)[group] = content
    if random.random() < 0.3:
        document["ungrouped"] = {"hosts": hosts(random, name, 0.1)}
    return json.dumps(document, indent=1, ensure_ascii=False)


def ini_text(random: Random, name: str) -> str:
    under = edges(random, name)
    lines = [ini_host(random, *item) for item in hosts(random, name, 0.1).items()]
    sections: list[list[str]] = []
    for group in some(random, list(under), 0.7):
        sections.append([f"[{group}]", *(ini_host(random, *item) for item in hosts(random, name, 0.25).items())])
        sections.append(
            [f"[{group}:vars]", *(f"{name} = {ini(item)}" for name, item in group_variables(random).items())]
        )
        sections.append([f"[{group}:children]", *under[group]])
        sections.extend([f"[{child}]"] for child in under[group])
    if random.random() < 0.1:
        sections.append(["[all:vars]", *(f"{name}={ini(item)}" for name, item in variables(random).items())])
    random.shuffle(sections)
    for section in sections:
        lines += ["", *section]
    return "\n".join(lines) + "\n"


def ini_host(random: Random, pattern: str, own: dict[str, Any]) -> str:
    words = [pattern]
    for name, item in own.items():
        text = ini(item).replace("\\", "\\\\").replace('"', '\\"')
        words.append(f'{name}="{text}"')
    return " ".join(words) + random.choice(["", " # note", "   "])


def ini(item: Any) -> str:
    return item if isinstance(item, str) else repr(item)


def folders(random: Random, name: str) -> dict[str, str]:
    files: dict[str, str] = {}
    for group in some(random, [name + group for group in GROUPS], 0.4):
        where = random.choice([f"{group}.yml", f"{group}.json", group, f"{group}/one.yaml", f"{group}/in/two"])
        files[f"group_vars/{where}"] = json.dumps(variables(random))
        if "/" in where and random.random() < 0.5:
            files[f"group_vars/{group}/zz.yml"] = json.dumps(variables(random))
    for host in some(random, ("a", "b.example.net", "web2", "db02", "na-1", "c"), 0.4):
        files[f"host_vars/{name}{host}{random.choice(['', '.yml', '.yaml'])}"] = json.dumps(variables(random))
    return files


def inventory(random: Random, name: str) -> dict[str, str]:
    """One to three files in the folders `x` and `y`, with variables there and in the working folder."""
    files: dict[str, str] = {}
    for index in range(random.randint(1, 3)):
        folder = random.choice(["x/", "y/"])
        path = f"{folder}{name}{index}" + random.choice([".yaml", ".yml", ".ini", ""])
        is_yaml = path.endswith((".yaml", ".yml")) or (not path.endswith(".ini") and random.random() < 0.5)
        files[path] = yaml_text(random, name) if is_yaml else ini_text(random, name)
    for folder in some(random, ["x/", "y/", ""], 0.3):
        files.update({folder + path: text for path, text in folders(random, name).items()})
    # A group's variables are in a file or in a folder; a file where the folder is cannot be written.
    taken = {path.rsplit("/", depth)[0] for path in files for depth in (1, 2)}
    return {path: text for path, text in files.items() if path not in taken}


@pytest.mark.slow
@pytest.mark.timeout(120)
@pytest.mark.parametrize("seed", [1])
def test_the_same_as_ansible(seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    random = Random(seed)
    files = {f"i{index}i": inventory(random, f"i{index}i") for index in range(INVENTORIES)}
    for written in files.values():
        peer.write(tmp_path, written)
    for folder in ("x", "y", "."):
        peer.write(
            tmp_path / folder / "group_vars", {name: json.dumps(variables(random)) for name in ("all.yml", "ungrouped")}
        )
    sources = [tmp_path / "x", tmp_path / "y"]
    theirs = peer.theirs(sources, tmp_path)
    assert theirs is not None
    ours = peer.ours(peer.load(sources))
    peer.compare(ours, theirs, files)
