"""Change a few keys of dnf-automatic's configuration, and keep the owner's other lines. Runs on the controller.

The file, automatic.conf, has the INI format: `[section]` lines, and `key = value` lines below them. A value may
continue on indented lines. The "excludes" are the patterns of packages that dnf must not update.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

MARK = "# added by the playbook updates:"
"""Begins a comment that lists the excludes which we have added, so that the next run can tell them from the owner's."""
EXCLUDE_KEY = "exclude(?:pkgs)?"
"""A regular expression for the two names of the key that has the excludes."""


def build_key_pattern(name: str) -> str:
    """Return a regular expression for the line `NAME = VALUE` and its continuation lines. Its group is the value."""
    continuation = r"\n[ \t]+\S.*"
    return rf"(?m)^{name}[ \t]*=(.*(?:{continuation})*)\n"


def read_excludes(text: str) -> list[str]:
    """Return the excludes in the text of a configuration file. Commas or spaces separate them there."""
    values = re.findall(build_key_pattern(EXCLUDE_KEY), f"{text}\n")
    return " ".join(values).replace(",", " ").split()


def set_key(text: str, section: str, name: str, new_lines: str) -> str:
    """Return the text with `new_lines` in place of the key `name` of a section.

    `name` is a regular expression. If the key is missing, the lines go to the top of the section. If the section is
    missing, it is added at the end.
    """
    has_section = f"\n[{section}]" in f"\n{text}"  # at the start of a line
    if not has_section:
        text += f"[{section}]\n"
    header = re.search(rf"(?m)^\[{section}\].*\n", text)
    assert header
    up_to_header = text[: header.end()]
    after_header = text[header.end() :]

    # The section ends at the next line that begins with `[`.
    section_body = re.split(r"(?m)^\[", after_header, maxsplit=1)[0]
    old_key = re.search(build_key_pattern(name), section_body)
    if not old_key:
        return up_to_header + new_lines + after_header
    return up_to_header + after_header[: old_key.start()] + new_lines + after_header[old_key.end() :]


def set_excludes(text: str, wanted: Sequence[str]) -> str:
    """Return the text with the `wanted` excludes in place of those that an earlier run has added.

    The excludes that the machine's owner has written stay. A comment line with MARK lists the added ones.
    """
    marked_lists = re.findall(rf"(?m)^{MARK}(.*)", text)
    added_earlier = " ".join(marked_lists).split()
    owners_excludes = [name for name in read_excludes(text) if name not in added_earlier]
    wanted_once = dict.fromkeys(wanted)  # without duplicates, in the same order
    added = [name for name in wanted_once if name not in owners_excludes]

    new_lines = ""
    if added:
        new_lines += " ".join([MARK, *added]) + "\n"
    if owners_excludes or added:
        new_lines += "excludepkgs = " + " ".join(owners_excludes + added) + "\n"

    text_without_mark = re.sub(rf"(?m)^{MARK}.*\n", "", text)
    return set_key(text_without_mark, section="base", name=EXCLUDE_KEY, new_lines=new_lines)


def merge_automatic(text: str, commands: Mapping[str, str], excludes: Sequence[str], dnf_conf: str) -> str:
    """Return the text of automatic.conf with these keys in its section `commands`, and with additional `excludes`.

    `dnf_conf` is the text of dnf.conf. Its excludes are copied too, because dnf ignores them if automatic.conf has any.
    """
    # While an automatic update runs, spare.sh has the packages that it holds behind this word.
    text = re.sub(r"gridtui-holds,\S*", "gridtui-holds", text).strip()
    if text:
        text += "\n"  # `set_key` needs a line break after every line
    for name, value in commands.items():
        text = set_key(text, "commands", name, f"{name} = {value}\n")
    return set_excludes(text, [*read_excludes(dnf_conf), *excludes])


class FilterModule:
    """The class through which Ansible finds the filters of this file."""

    def filters(self) -> dict[str, object]:
        return {"gridtui_merge_automatic": merge_automatic}
