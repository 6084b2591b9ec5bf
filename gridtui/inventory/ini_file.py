"""Parse Ansible's INI inventory format.

A section is of one of three *kinds*: `[web]` lists hosts, `[web:children]` lists groups, and `[web:vars]` sets
variables. As in Ansible, a value is read as a Python literal if possible, and otherwise as text.

The `tree` collects the groups, hosts and variables. `tree.group(name)` creates a group if it is new. Errors are
reported to `tree.fail(message, place, hint)`. That may return instead of raising, so parsing goes on after it.
"""

from __future__ import annotations

import ast
import difflib
import re
import shlex
import warnings
from pathlib import Path
from typing import Any, NamedTuple

from ..model import clean
from . import documents
from .documents import SourceLocation
from .names import mask_password, ssh_syntax_hint
from .report import is_secret
from .tree import InventoryTree

SECTION = re.compile(r"\[(?P<group>[^:\]\s]+)(?::(?P<kind>\w+))?\]\s*(?:#.*)?")
"""`[web]` or `[web:vars]`, with an optional comment."""
_GROUP = re.compile(r"(?P<group>[^:\]\s]+)\s*(?:#.*)?")
"""A line of a `:children` section, with an optional comment."""
_KINDS = ("hosts", "children", "vars")
_SIMPLE_LINE = re.compile(r"""(?:[\t !$-&(-\[\]-~]|'[^']*'|"[^"\\]*")*""", re.ASCII)
"""A line without comments or backslashes. `_WORD` splits such a line twenty times faster than shlex."""
_WORD = re.compile(r"""(?:[!$-&(-\[\]-~]|'[^']*'|"[^"]*")+""")
"""Quoted text, and printable ASCII characters other than space, quotes, `#` and the backslash."""
_QUOTED = re.compile(r"""'([^']*)'|"([^"]*)\"""")
_TEXT = re.compile(r"[A-Za-z_/][\w./:@+ -]*|[0-9]+\.[0-9]+\.[0-9.]+", re.ASCII)
"""Words and addresses: the most common values. Except for the constants, they are never Python literals."""
_CONSTANTS = ("True", "False", "None")
_IP_ADDRESS = r"[0-9.]+|[0-9a-fA-F:]*:[0-9a-fA-F:]*"
_INVALID = object()
"""What `_parse_value` returns after it has reported an error."""


class _GroupUse(NamedTuple):
    """A line that uses a group, which some section must then define."""

    group: str
    place: SourceLocation
    parent: str | None = None
    """The group of the `:children` section that lists it. None if the line is the header `[group:vars]`."""


def read(text: str, file: Path, tree: InventoryTree) -> None:
    """Add the INI inventory `text` to `tree`."""
    group = "ungrouped"
    kind = "hosts"
    defined = set(tree.groups)
    uses: list[_GroupUse] = []
    for number, raw_line in enumerate(text.splitlines(), 1):
        line = raw_line.strip()
        if not line or line[0] in "#;":
            continue
        place = SourceLocation(file, number)

        if section := SECTION.fullmatch(line):
            group, kind = _parse_header(section, place, tree)
            if kind == "vars":
                uses.append(_GroupUse(group, place))
            else:
                defined.add(group)
        elif line.startswith("[") and line.endswith("]"):
            hint = "write [group], [group:children] or [group:vars], without spaces"
            tree.fail(f"invalid section header `{clean(line, 80)}`", place, hint)
        elif kind == "hosts":
            _parse_host(line, raw_line, group, place, tree)
        elif kind == "vars":
            _parse_group_variable(line, group, place, tree)
        elif child := _GROUP.fullmatch(line):  # the section is `:children`
            tree.group(child["group"])
            uses.append(_GroupUse(child["group"], place, parent=group))
        else:
            hint = "a [group:children] section lists one group per line"
            tree.fail(f"invalid group name `{clean(line, 80)}`", place, hint)

    # A group may be defined after its use, so this has to wait for the end of the file.
    _link_groups(uses, defined, tree)


def _parse_header(section: re.Match[str], place: SourceLocation, tree: InventoryTree) -> tuple[str, str]:
    """Add the group of a `SECTION` header to the tree. Return its name, and the kind of the section."""
    group = section["group"]
    kind = section["kind"] or "hosts"
    if kind not in _KINDS:
        near = difflib.get_close_matches(kind, _KINDS, 1)
        hint = f"did you mean [{group}:{near[0]}]?" if near else "use `children` or `vars`"
        tree.fail(f"unknown section type [{clean(group, 80)}:{kind}]", place, hint)
        kind = "vars"  # continue to find more errors, without reading the lines as hosts
    if not group.isprintable():
        tree.fail(f"group name `{clean(group, 80)}` contains control characters", place, "")
    tree.group(group)
    return group, kind


def _link_groups(uses: list[_GroupUse], defined: set[str], tree: InventoryTree) -> None:
    """Report each use of a group that is not `defined`. Then put the other children under their parents."""
    for use in uses:
        if use.group in defined:
            continue
        shown = clean(use.group, 80)
        message = f"group {shown} is not defined"
        if use.parent is None:
            message += f", so [{shown}:vars] has no effect"
        near = difflib.get_close_matches(use.group, sorted(defined), 1)
        hint = f"did you mean {near[0]}?" if near else f"add a section [{shown}]"
        tree.fail(message, use.place, hint)

    for use in uses:
        if use.parent is not None and use.group in defined:
            tree.add_child(use.parent, use.group, use.place)


def _parse_group_variable(line: str, group: str, place: SourceLocation, tree: InventoryTree) -> None:
    """Parse a line `name=value` of a `:vars` section."""
    name, equals, text = line.partition("=")
    if not equals:
        # The line may be in YAML syntax, as in `password: secret`. Such a value must not be shown.
        first_word = re.split(r"[\s:]", line, maxsplit=1)[0]
        shown = f"{first_word} ..." if is_secret(first_word) else line
        tree.fail(f"`{clean(shown, 80)}` is not `name=value`", place, "")
        return

    name = name.strip()
    value = _parse_value(text.strip(), place, tree)
    if value is _INVALID:
        return
    tree.set_variable(group, name, value, place)

    # Warn about a line such as `name=web  # note`, whose comment becomes part of the value.
    is_kept_as_text = value == text.strip()  # not so for a Python literal: `22  # note` becomes 22
    is_template = "{" in text  # a template may contain `#` or `;` on purpose
    if is_kept_as_text and not is_template and re.search(r"\s[#;]", text):
        shown = clean(name, 80)
        tree.warn(f"the comment is part of the value of {shown}, as in Ansible; fix: move it to its own line", place)


def _parse_host(line: str, raw_line: str, group: str, place: SourceLocation, tree: InventoryTree) -> None:
    """Parse a line `pattern name=value ...` of a section of hosts. `raw_line` still has its indentation."""
    try:
        words = _split_words(line)
    except ValueError as error:
        reason = str(error).lower()
        tree.fail(f"cannot parse this line: {reason}", place, "close the quote")
        return
    if not words:
        return
    if not _check_pattern(words, line, place, tree):
        return  # `_check_pattern` has reported the error

    pattern, *assignments = words
    variables = {}
    for word in assignments:
        name, equals, text = word.partition("=")
        if not equals:
            # A word that had quotes in it is not found in the line, and then its column is unknown.
            column = raw_line.index(word) + 1 if word in raw_line else None
            hint = _host_line_hint(line, words, word, place.file)
            tree.fail(f"`{clean(word, 80)}` is not `name=value`", SourceLocation(place.file, place.line, column), hint)
            return
        value = _parse_value(text, place, tree)
        if value is _INVALID:
            return
        variables[name] = value

    # A no-break space, as pasted from a web page, looks like a separator but is none. The warning says how to fix it.
    outside_quotes_and_comment = _QUOTED.sub("", line).partition(" #")[0]
    if documents.has_unicode_space(outside_quotes_and_comment):
        tree.warn(documents.character_hint(line, place.file), place)
    tree.add(pattern, group, variables, place)


def _split_words(line: str) -> list[str]:
    """Split a line into words as a shell does, and remove their quotes. Raises ValueError."""
    if not _SIMPLE_LINE.fullmatch(line):
        return shlex.split(line, comments=True)

    words = []
    for word in _WORD.findall(line):
        if "'" in word or '"' in word:
            word = _QUOTED.sub(r"\1\2", word)  # one of the two groups has what was inside the quotes
        words.append(word)
    return words


def _check_pattern(words: list[str], line: str, place: SourceLocation, tree: InventoryTree) -> bool:
    """Report an error and return False if a host line begins with the syntax of YAML or of ssh."""
    pattern = words[0]
    if pattern.endswith(":"):  # a key of YAML, or a host whose port is missing
        has_variables = any("=" in word for word in words)
        hint = "put a port after `:`" if has_variables else _rename_hint(place.file)
        tree.fail(f"host `{clean(pattern, 80)}` ends in `:`", place, hint)
        return False
    if pattern == "---":
        tree.fail("`---` begins a YAML file, but this file is read as INI", place, _rename_hint(place.file))
        return False
    if "@" in pattern or "//" in pattern:  # `root@web1` or `ssh://web1`
        hint = _ssh_syntax_hint(line)
        if hint:
            tree.fail(f"invalid host name `{mask_password(pattern)}`", place, hint)
            return False
    return True


def _ssh_syntax_hint(line: str) -> str:
    """Return how to write a host line that is in the syntax of ssh, such as `root@web1 -p 2222`, or else ''."""
    without_comment = line.partition(" #")[0]
    words = [word for word in without_comment.split() if "=" not in word]
    return ssh_syntax_hint(" ".join(words), yaml=False)


def _host_line_hint(line: str, words: list[str], bad_word: str, file: Path) -> str:
    """Guess what the user meant by a word on a host line that is not `name=value`, and return a hint."""
    hint = _ssh_syntax_hint(line)
    if hint:
        return hint
    if "=" in words:
        return "delete the spaces around `=`"
    if bad_word.startswith(";"):
        return "a comment begins with `#`"
    if re.fullmatch(_IP_ADDRESS, words[0]) and len(words) > 1:  # a line as in /etc/hosts
        address, name = words[:2]
        return f"write {name} ansible_host={address}"
    if not line.isascii():
        hint = documents.character_hint(line, file)
    return hint or "write one host per line, then its variables"


def _rename_hint(file: Path) -> str:
    """Return a hint with the command that gives a file the suffix `.yaml`."""
    without_suffix = file.with_suffix("")
    is_double_suffix = without_suffix.suffix == ".yaml"  # such as `hosts.yaml.txt`
    new_file = without_suffix if is_double_suffix else file.with_suffix(".yaml")
    command = shlex.join(["mv", "-i", str(file), str(new_file)])
    return f"this looks like YAML; fix: {command}"


def _parse_value(text: str, place: SourceLocation, tree: InventoryTree) -> Any:
    """Read a value as a Python literal if it is one, and otherwise as text. Returns `_INVALID` after an error."""
    is_surely_text = _TEXT.fullmatch(text) and text.rstrip() not in _CONSTANTS
    if is_surely_text:
        return text  # this saves the time for Python's parser
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Python warns about text such as an invalid escape in a string
            value = ast.literal_eval(text)
    except ValueError, SyntaxError:
        return text
    except TypeError, MemoryError, RecursionError:
        tree.fail(f"invalid value `{clean(text, 60)}`", place, "put it in quotes, twice: '\"...\"'")
        return _INVALID
    return _convert_literal(value)


def is_plain_text(text: str) -> bool:
    """Whether a value is read back as the same text. That is so for `web1`, but not for `22` or `True`."""
    silent_tree = InventoryTree(fail=lambda *_: None, locator=documents.Locator())
    return bool(_parse_value(text, SourceLocation(Path()), silent_tree) == text)


def _convert_literal(value: Any) -> Any:
    """Convert a Python literal as Ansible does: tuples and sets become lists, bytes become text."""
    if isinstance(value, list | tuple | set):
        return [_convert_literal(item) for item in value]
    if isinstance(value, dict):
        converted = {}
        for key, item in value.items():
            new_key = key if isinstance(key, tuple) else _convert_literal(key)  # a list cannot be a key
            converted[new_key] = _convert_literal(item)
        return converted
    if isinstance(value, bytes):
        return value.decode("utf-8", "replace")
    if value is ...:  # Python reads the text `...` as its constant Ellipsis
        return "..."
    return str(value) if isinstance(value, complex) else value
