"""Parse Ansible's YAML inventory format: groups with the *sections* `hosts`, `children` and `vars`.

`keys` is the way from the document's root to a value, such as ("all", "hosts", "web1"). The `tree` collects the groups,
hosts and variables. Errors are reported to `tree.fail(message, place, hint)`. That may return instead of raising, so
parsing goes on after it.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from ..model import clean
from . import documents
from .documents import SourceLocation
from .names import mask_password, ssh_syntax_hint
from .tree import InventoryTree

_SECTIONS = ("hosts", "children", "vars")
_ADDRESS = re.compile(r"[\w-]+(?:\.[\w-]+)+|[0-9a-fA-F:]*:[0-9a-fA-F:.]+")
"""A host name with dots, or an IP address."""
_MAX_DEPTH = 1000
"""The most keys that may lead to a group; each level has two.

The YAML parser has the same limit, but aliases can form loops.
"""
EXAMPLE = "all: {hosts: {web1: {ansible_host: 192.0.2.10}}}"


def read(data: Any, file: Path, tree: InventoryTree) -> None:
    """Add the parsed document `data` to `tree`."""
    if data is None or data == {}:
        tree.fail("this inventory is empty", SourceLocation(file), f"write at least `{EXAMPLE}`")
        return
    if not isinstance(data, dict):
        message = f"an inventory is a mapping of groups, not {_describe_type(data)}"
        tree.fail(message, SourceLocation(file, line=1), "begin with `all:`")
        return

    for name, content in data.items():
        _parse_top_group(name, content, file, tree)


def _parse_top_group(name: Any, content: Any, file: Path, tree: InventoryTree) -> None:
    """Add a top-level group with all groups below it, depth first.

    This uses a stack instead of recursion, because groups can be nested deeper than Python's recursion limit.
    """
    keys = (name,)
    if not _check_group(name, content, keys, file, tree):
        return

    # The stack has the unfinished parser of each group, from the top down to the current one.
    stack = [_parse_group(name, content, keys, file, tree)]
    while stack:
        subgroup_parser = next(stack[-1], None)
        if subgroup_parser is None:
            stack.pop()
        else:
            stack.append(subgroup_parser)


_GroupParser = Iterator["_GroupParser"]
"""Parses one group. It yields a parser for each subgroup, which the caller must run to its end before going on."""


def _parse_group(name: str, content: Any, keys: tuple[Any, ...], file: Path, tree: InventoryTree) -> _GroupParser:
    """Add a group that has passed `_check_group`. Instead of calling itself for a subgroup, it yields that parser."""
    tree.count(1, SourceLocation(file, keys=keys))  # one more entry towards the limit on the inventory's size
    tree.group(name)  # creates it if it is new

    sections = _read_sections(name, content or {}, keys, file, tree)
    for key, section in sections.items():
        section_keys = (*keys, key)
        if key == "vars":
            _parse_vars(name, section, SourceLocation(file, keys=section_keys), tree)
        elif key == "hosts":
            _parse_hosts(name, section, section_keys, file, tree)
        else:
            yield from _parse_children(name, section, section_keys, file, tree)


def _check_group(name: Any, content: Any, keys: tuple[Any, ...], file: Path, tree: InventoryTree) -> bool:
    """Return whether a group can be parsed. An invalid name, content or depth is reported to the tree.

    At the top level, content that is not a mapping gets only a warning.
    """
    place = SourceLocation(file, keys=keys)
    if not isinstance(name, str) or not name:
        tree.fail(f"group name {name!r} is not text", place, "put it in quotes")
        return False
    if not name.isprintable():
        hint = "" if name.isascii() else documents.character_hint(name, file)
        tree.fail(f"invalid group name `{clean(name, 80)}`", place, hint)
        return False

    if content is not None and not isinstance(content, dict):
        description = _describe_type(content)
        is_top_level = len(keys) == 1
        if is_top_level:
            tree.warn(f"group {name} is ignored: it is {description}", place)
        else:
            tree.fail(f"group {name} is {description}", place, "a group contains `hosts`, `children` or `vars`")
        return False

    if len(keys) > _MAX_DEPTH:
        near_the_top = SourceLocation(file, keys=keys[:8])
        tree.fail("groups are nested too deeply", near_the_top, "")
        return False
    return True


def _read_sections(
    group: str, content: dict[Any, Any], keys: tuple[Any, ...], file: Path, tree: InventoryTree
) -> dict[str, dict[Any, Any]]:
    """Return the sections of a group that are valid and not empty. Report those that are unknown or invalid."""
    sections = {}
    for key, section in content.items():
        if key not in _SECTIONS:
            near = difflib.get_close_matches(str(key), _SECTIONS, 1)
            hint = f"did you mean {near[0]}?" if near else "a group contains `hosts`, `children` or `vars`"
            tree.warn(f"`{clean(str(key), 80)}` in group {group} is ignored; {hint}", SourceLocation(file, keys=keys))
        elif isinstance(section, str):  # as in Ansible, `hosts: web1` lists one name
            sections[key] = {section: None}
        elif section is not None and not isinstance(section, dict):
            message = f"`{key}` of group {group} must be a mapping, not {_describe_type(section)}"
            hint = f"put a `:` after each name, without `-`: {key}: {{name: }}" if isinstance(section, list) else ""
            tree.fail(message, SourceLocation(file, keys=(*keys, key)), hint)
        elif section:
            sections[key] = section
    return sections


def _parse_children(
    group: str, section: dict[Any, Any], keys: tuple[Any, ...], file: Path, tree: InventoryTree
) -> _GroupParser:
    """Yield a parser for each valid group in a `children` section. Once it has run, put that group under `group`."""
    for child, content in section.items():
        child_keys = (*keys, child)
        if _check_group(child, content, child_keys, file, tree):
            yield _parse_group(child, content, child_keys, file, tree)
            tree.add_child(group, child, SourceLocation(file, keys=child_keys))


def _parse_vars(group: str, section: dict[Any, Any], place: SourceLocation, tree: InventoryTree) -> None:
    """Set the variables in a group's `vars` section."""
    for name, value in filter_variables(section, place, tree).items():
        tree.set_variable(group, name, value, place)


def _parse_hosts(group: str, section: dict[Any, Any], keys: tuple[Any, ...], file: Path, tree: InventoryTree) -> None:
    """Add the hosts in a group's `hosts` section, with their variables."""
    for pattern, content in section.items():
        place = SourceLocation(file, keys=(*keys, pattern))
        if not isinstance(pattern, str):
            tree.fail(f"host name {pattern!r} is not text", place, "put it in quotes")
            continue

        ssh_hint = ssh_syntax_hint(pattern, yaml=True)  # '' unless it is written like `root@web1`
        if ssh_hint:
            tree.fail(f"invalid host name `{mask_password(pattern)}`", place, ssh_hint)
        elif content and not isinstance(content, dict):
            message = f"host {clean(pattern, 80)} is {_describe_type(content)}"
            tree.fail(message, place, _variable_hint(pattern, content))
        else:
            variables = filter_variables(content or {}, place, tree)
            tree.add(pattern, group, variables, place)


def _variable_hint(host: str, content: Any) -> str:
    """Suggest a variable for a scalar after a host name, which is usually an address or port."""
    host = clean(host, 80)
    looks_like_port = type(content) is int and 20 < content < 65536
    if looks_like_port:
        return f"write {host}: {{ansible_port: {content}}}"
    if isinstance(content, str) and _ADDRESS.fullmatch(content):
        return f"write {host}: {{ansible_host: {clean(content, 80)}}}"
    return "variables are written `name: value`"


def filter_variables(section: dict[Any, Any], place: SourceLocation, tree: InventoryTree) -> Mapping[str, Any]:
    """Return the variables whose names are text, and warn about the others: YAML reads the name `no` as False."""
    if all(type(name) is str for name in section):
        return section
    for name in section:
        if not isinstance(name, str):
            tree.warn(f"variable name {name!r} is not text and is ignored; put it in quotes", place)
    return {name: value for name, value in section.items() if isinstance(name, str)}


def is_plugin(data: Any) -> bool:
    """Whether the document configures an inventory plugin rather than being an inventory."""
    return isinstance(data, dict) and bool(data.get("plugin"))


def _describe_type(value: Any) -> str:
    if isinstance(value, list):
        return "a list"
    if isinstance(value, dict):
        return "a mapping"
    if isinstance(value, str):
        return "text"
    return f"the value {clean(repr(value), 40)}"
