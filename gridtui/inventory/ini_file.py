"""Parse Ansible's INI inventory format. As in Ansible, a value is read as a Python literal if possible, otherwise as text."""

from __future__ import annotations

import ast
import difflib
import re
import shlex
import warnings
from pathlib import Path
from typing import Any

from ..model import clean
from . import documents
from .documents import SourceLocation
from .names import mask_password, ssh_syntax_hint
from .report import is_secret
from .tree import InventoryTree

SECTION = re.compile(r"\[([^:\]\s]+)(?::(\w+))?\]\s*(?:#.*)?")
_GROUP = re.compile(r"([^:\]\s]+)\s*(?:#.*)?")
_KINDS = ("hosts", "children", "vars")
_SIMPLE_LINE = re.compile(r"""(?:[\t !$-&(-\[\]-~]|'[^']*'|"[^"\\]*")*""", re.ASCII)
"""A line without comments or backslashes can be split twenty times faster than with shlex."""
_WORD = re.compile(r"""(?:[!$-&(-\[\]-~]|'[^']*'|"[^"]*")+""")
_QUOTED = re.compile(r"""'([^']*)'|"([^"]*)\"""")
_TEXT = re.compile(r"[A-Za-z_/][\w./:@+ -]*|[0-9]+\.[0-9]+\.[0-9.]+", re.ASCII)
"""Words and addresses: the most common values. Except for the constants, they are never Python literals."""
_CONSTANTS = ("True", "False", "None")


def read(text: str, file: Path, tree: InventoryTree) -> None:
    """Add the INI inventory `text` to `tree`."""
    group = "ungrouped"
    kind = "hosts"
    declared: set[str] = {*tree.groups}
    used: list[tuple[str, str, int]] = []  # groups that must be declared somewhere: name, how it was used, line
    links: list[tuple[str, str, int]] = []
    for number, raw in enumerate(text.splitlines(), 1):
        line = raw.strip()
        place = SourceLocation(file, number)
        if not line or line[0] in "#;":
            continue
        if section := SECTION.fullmatch(line):
            group = section[1]
            kind = section[2] or "hosts"
            if kind not in _KINDS:
                near = difflib.get_close_matches(kind, _KINDS, 1)
                hint = f"did you mean [{group}:{near[0]}]?" if near else "use `children` or `vars`"
                tree.fail(f"unknown section type [{clean(group, 80)}:{kind}]", place, hint)
                kind = "vars"  # continue to find more errors, without reading the lines as hosts
            if not group.isprintable():
                tree.fail(f"group name `{clean(group, 80)}` contains control characters", place, "")
            tree.group(group)
            if kind == "vars":
                used.append((group, "vars", number))
            else:
                declared.add(group)
        elif line.startswith("[") and line.endswith("]"):
            tree.fail(
                f"invalid section header `{clean(line, 80)}`",
                place,
                "write [group], [group:children] or [group:vars], without spaces",
            )
        elif kind == "hosts":
            _parse_host(line, raw, group, place, tree)
        elif kind == "vars":
            name, equals, value = line.partition("=")
            if not equals:
                first = re.split(r"[\s:]", line, maxsplit=1)[0]  # YAML syntax: the rest is the value
                shown = f"{first} ..." if is_secret(first) else line
                tree.fail(f"`{clean(shown, 80)}` is not `name=value`", place, "")
            elif (read_value := _parse_value(value.strip(), place, tree)) is not _BAD:
                tree.set_variable(group, name.strip(), read_value, place)
                if read_value == value.strip() and re.search(r"\s[#;]", value) and "{" not in value:
                    shown = clean(name.strip(), 80)
                    tree.warn(
                        f"the comment is part of the value of {shown}, as in Ansible; fix: move it to its own line",
                        place,
                    )
        elif child := _GROUP.fullmatch(line):
            used.append((child[1], "children", number))
            links.append((group, child[1], number))
            tree.group(child[1])
        else:
            tree.fail(
                f"invalid group name `{clean(line, 80)}`", place, "a [group:children] section lists one group per line"
            )
    missing = set()
    for name, how, number in used:
        if name not in declared:
            missing.add(name)
            near = difflib.get_close_matches(name, sorted(declared), 1)
            tree.fail(
                f"group {clean(name, 80)} is not defined"
                + (f", so [{clean(name, 80)}:vars] has no effect" if how == "vars" else ""),
                SourceLocation(file, number),
                f"did you mean {near[0]}?" if near else f"add a section [{clean(name, 80)}]",
            )
    for parent, child_name, number in links:
        if child_name not in missing:
            tree.add_child(parent, child_name, SourceLocation(file, number))


_BAD = object()


def _parse_host(line: str, raw: str, group: str, place: SourceLocation, tree: InventoryTree) -> None:
    if _SIMPLE_LINE.fullmatch(line):
        words = [_QUOTED.sub(r"\1\2", word) if "'" in word or '"' in word else word for word in _WORD.findall(line)]
    else:
        try:
            words = shlex.split(line, comments=True)
        except ValueError as error:
            tree.fail(f"cannot parse this line: {str(error).lower()}", place, "close the quote")
            return
    if not words:
        return
    pattern = words[0]
    if pattern.endswith(":"):
        is_host = any("=" in word for word in words)
        hint = "put a port after `:`" if is_host else _rename_hint(place.file)
        tree.fail(f"host `{clean(pattern, 80)}` ends in `:`", place, hint)
        return
    if pattern == "---":
        tree.fail("`---` begins a YAML file, but this file is read as INI", place, _rename_hint(place.file))
        return
    if ("@" in pattern or "//" in pattern) and (hint := _ssh_syntax_hint(line)):
        tree.fail(f"invalid host name `{mask_password(pattern)}`", place, hint)
        return
    variables = {}
    for word in words[1:]:
        name, equals, value = word.partition("=")
        if not equals:
            tree.fail(
                f"`{clean(word, 80)}` is not `name=value`",
                SourceLocation(place.file, place.line, raw.find(word) + 1 or None),
                _host_line_hint(line, words, word, place.file),
            )
            return
        read_value = _parse_value(value, place, tree)
        if read_value is _BAD:
            return
        variables[name] = read_value
    if documents.has_unicode_space(_QUOTED.sub("", line).partition(" #")[0]):
        tree.warn(documents.character_hint(line, place.file), place)
    tree.add(pattern, group, variables, place)


def _ssh_syntax_hint(line: str) -> str:
    return ssh_syntax_hint(" ".join(word for word in line.split(" #")[0].split() if "=" not in word), yaml=False)


def _host_line_hint(line: str, words: list[str], word: str, file: Path) -> str:
    hint = _ssh_syntax_hint(line)
    if hint:
        return hint
    if "=" in words:
        return "delete the spaces around `=`"
    if word[0] == ";":
        return "a comment begins with `#`"
    if re.fullmatch(r"[0-9.]+|[0-9a-fA-F:]*:[0-9a-fA-F:]*", words[0]) and len(words) > 1:  # as in /etc/hosts
        return f"write {words[1]} ansible_host={words[0]}"
    if not line.isascii() and (hint := documents.character_hint(line, file)):
        return hint
    return "write one host per line, then its variables"


def _rename_hint(file: Path) -> str:
    name = file.with_suffix("") if file.with_suffix("").suffix == ".yaml" else file.with_suffix(".yaml")
    return f"this looks like YAML; fix: mv -i {shlex.quote(str(file))} {shlex.quote(str(name))}"


def _parse_value(text: str, place: SourceLocation, tree: InventoryTree) -> Any:
    if _TEXT.fullmatch(text) and text.rstrip() not in _CONSTANTS:
        return text
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            value = ast.literal_eval(text)
    except (ValueError, SyntaxError):
        return text
    except (TypeError, MemoryError, RecursionError):
        tree.fail(f"invalid value `{clean(text, 60)}`", place, "put it in quotes, twice: '\"...\"'")
        return _BAD
    return _convert_literal(value)


def is_plain_text(text: str) -> bool:
    """Whether a value is read back as the same text."""
    tree = InventoryTree(lambda *_: None, documents.Locator())
    return bool(_parse_value(text, SourceLocation(Path()), tree) == text)


def _convert_literal(value: Any) -> Any:
    """Convert a Python literal as Ansible does: tuples and sets become lists, bytes become text."""
    if isinstance(value, list | tuple | set):
        return [_convert_literal(item) for item in value]
    if isinstance(value, dict):
        return {
            _convert_literal(key) if not isinstance(key, tuple) else key: _convert_literal(item)
            for key, item in value.items()
        }
    if isinstance(value, bytes):
        return value.decode("utf-8", "replace")
    if value is ...:
        return "..."
    return str(value) if isinstance(value, complex) else value
