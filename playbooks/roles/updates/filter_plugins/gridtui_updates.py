"""Change a few keys of dnf-automatic's configuration, and keep the owner's other lines. Runs on the controller."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

MARK = "# added by the playbook updates:"


def find_key(name: str) -> str:
    """Match a key with its continuation lines."""
    return rf"(?m)^{name}[ \t]*=(.*(?:\n[ \t]+\S.*)*)\n"


def read_excludes(text: str) -> list[str]:
    return " ".join(re.findall(find_key("exclude(?:pkgs)?"), f"{text}\n")).replace(",", " ").split()


def set_key(text: str, section: str, name: str, line: str) -> str:
    if f"\n[{section}]" not in f"\n{text}":
        text += f"[{section}]\n"
    header = re.search(rf"(?m)^\[{section}\].*\n", text)
    assert header
    body = re.split(r"(?m)^\[", text[header.end() :], maxsplit=1)[0]
    found = re.search(find_key(name), body)
    start, end = found.span() if found else (0, 0)
    return text[: header.end() + start] + line + text[header.end() + end :]


def merge_automatic(text: str, commands: Mapping[str, str], excludes: Sequence[str], dnf_conf: str) -> str:
    """Return automatic.conf with these `commands` and additional `excludes`. Its list replaces that of dnf.conf, so it repeats it."""
    text = f"{text.rstrip()}\n".lstrip()
    for name, value in commands.items():
        text = set_key(text, "commands", name, f"{name} = {value}\n")
    earlier = " ".join(re.findall(rf"(?m)^{MARK}(.*)", text)).split()
    own = [name for name in read_excludes(text) if name not in earlier]
    added = [name for name in dict.fromkeys([*read_excludes(dnf_conf), *excludes]) if name not in own]
    text = re.sub(rf"(?m)^{MARK}.*\n", "", text)
    lines = f"{MARK} {' '.join(added)}\n" * bool(added) + f"excludepkgs = {' '.join(own + added)}\n" * bool(own + added)
    return set_key(text, "base", "exclude(?:pkgs)?", lines)


class FilterModule:
    def filters(self) -> dict[str, object]:
        return {"gridtui_merge_automatic": merge_automatic}
