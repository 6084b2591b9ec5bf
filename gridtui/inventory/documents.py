"""Read inventory files as text or YAML, and locate errors in them.

The YAML loader supports Ansible's `!vault` and `!unsafe` tags. PyYAML takes 20 ms to import and is loaded on first use.
In PyYAML, a *node* is an element of a parsed document, and a *mark* is a position with a 0-based line and column.
"""

from __future__ import annotations

import codecs
import json
import os
import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from ..errors import InventoryError
from ..model import clean

if TYPE_CHECKING:
    import yaml

MAX_BYTES = 32_000_000
"""50,000 hosts take about 10 MB. A YAML file of the maximum size takes half a minute to parse."""

QUOTES = "“”„‟‘’‚‛«»"
"""Typographic quotes, as pasted from word processors and web pages."""

_UNICODE_SPACE = re.compile("[\u00a0\u1680\u2000-\u200b\u202f\u205f\u3000]")
_SPACE_AT_KEY = re.compile(rf"^[ -]*+(?:[\w.-]++ *+(?:: *+)?)?{_UNICODE_SPACE.pattern}", re.M)
"""A Unicode space before or after a key, where YAML takes it for part of the key or the value."""
_MAX_SPACE_WARNINGS = 3
_SEVERAL_WORDS = re.compile(r"[^,\s][,\s]+[^,\s]")
_BOMS = ((codecs.BOM_UTF32_LE, "UTF-32"), (codecs.BOM_UTF16_LE, "UTF-16"), (codecs.BOM_UTF16_BE, "UTF-16"))
"""Byte order marks, with the encodings that they announce."""


def read_text(file: Path) -> str:
    """Read `file`. Raises InventoryError if it is too large or not UTF-8 text."""
    try:
        with file.open("rb") as stream:
            # A file that is too large is not read at all. But a pipe reports no size, so the read has a limit too.
            size = os.fstat(stream.fileno()).st_size
            data = stream.read(MAX_BYTES + 1) if size <= MAX_BYTES else b""
    except OSError as error:
        raise InventoryError(f"cannot be read: {error.strerror}", file=str(file)) from None

    if size > MAX_BYTES or len(data) > MAX_BYTES:
        raise InventoryError(
            f"too large: gridtui reads files of up to {MAX_BYTES // 1_000_000} MB",
            file=str(file),
            hint="50,000 hosts take about 10 MB: check that this is the right file",
        )
    return decode(data, file)


def decode(data: bytes, file: Path) -> str:
    """Decode UTF-8, the only encoding that Ansible reads. Raises InventoryError with a command to convert the file."""
    encoding = _detect_wide_encoding(data)
    if encoding:
        raise InventoryError(f"{encoding} text; it must be UTF-8", file=str(file), hint=_iconv_hint(encoding, file))
    if b"\0" in data:
        line = data.count(b"\n", 0, data.index(b"\0")) + 1
        raise InventoryError("binary data; it must be UTF-8 text", file=str(file), line=line)

    try:
        text = data.decode("utf-8")
    except UnicodeDecodeError:
        # Decode each line by itself. That tolerates another encoding in comments, and finds the line of an error.
        lines = data.split(b"\n")
        text = "\n".join(_decode_line(line, number, file) for number, line in enumerate(lines, 1))
    # Concatenated files can have byte order marks in the middle.
    return text.replace("\ufeff", "")


def _detect_wide_encoding(data: bytes) -> str:
    """Return the name of the encoding if `data` is UTF-16 or UTF-32, or else ''."""
    for bom, encoding in _BOMS:
        if data.startswith(bom):
            return encoding

    # Without a byte order mark, ASCII text in UTF-16 shows by every second byte being zero.
    if len(data) > 3:
        sample = data[:200]
        if not any(sample[1::2]):
            return "UTF-16LE"
        if not any(sample[0::2]):
            return "UTF-16BE"
    return ""


def _decode_line(data: bytes, number: int, file: Path) -> str:
    """Decode one line of a file that is not all UTF-8. Raises InventoryError, unless it is valid or a comment."""
    try:
        return data.decode("utf-8")
    except UnicodeDecodeError as error:
        if data.lstrip().startswith((b"#", b";")):
            return data.decode("cp1252", "replace")  # a guess: the usual encoding of Windows
        column = len(data[: error.start].decode("utf-8")) + 1
        raise InventoryError(
            "not UTF-8 text", file=str(file), line=number, column=column, hint=_iconv_hint("WINDOWS-1252", file)
        ) from None


def _iconv_hint(encoding: str, file: Path) -> str:
    """Return a hint with the command that converts `file` from `encoding` to UTF-8."""
    old = shlex.quote(str(file))
    new = shlex.quote(f"{file}.new")
    return f"fix: iconv -f {encoding} -t UTF-8 {old} > {new} && mv {new} {old}"


def has_unicode_space(text: str) -> bool:
    """Whether `text` has a space that is not ASCII, such as a no-break space."""
    return not text.isascii() and bool(_UNICODE_SPACE.search(text))


def character_hint(text: str, file: Path) -> str:
    """Guess why `text`, a part of `file` such as a host name, is invalid. Return a hint, or ''.

    It recognises Unicode spaces and typographic quotes, which come from web pages, and several names on one line.
    """
    if match := _UNICODE_SPACE.search(text):
        space = match[0]
        octets = "".join(f"\\x{octet:02X}" for octet in space.encode())
        command = f"sed -i 's/{octets}/ /g' " + shlex.quote(str(file))
        return f"U+{ord(space):04X} is not a space for Ansible; fix: {command}"
    if any(quote in text for quote in QUOTES):
        return 'write plain quotes: "..."'
    if _SEVERAL_WORDS.search(text):
        return "write one host per line"
    return ""


class VaultValue:
    """An encrypted value, or one from an encrypted file. Its text and JSON forms never reveal the content.

    It has either `text`, which is still encrypted, or `plain`, which is already decrypted. All instances are equal.
    """

    __slots__ = ("plain", "text")

    def __init__(self, text: str | None = None, plain: Any = None) -> None:
        self.text = text
        self.plain = plain

    def __repr__(self) -> str:
        return "<vault>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, VaultValue)

    def __hash__(self) -> int:
        return hash(VaultValue)


VAULT_HEADER = "$ANSIBLE_VAULT;"


def parse_yaml(text: str, file: Path, warn: Callable[[str], None]) -> Any:
    """Parse one JSON or YAML document. Raises InventoryError.

    Duplicate keys and Unicode spaces beside a key are reported to `warn`.
    """
    if text.lstrip().startswith(("{", "[")):
        try:
            return _decode_markers(json.loads(text))
        except ValueError, RecursionError:
            pass  # YAML's flow style looks like JSON; its reader gives the better error
    import yaml

    loader = _get_loader_class()(text)
    loader.duplicates = []  # the loader appends each key that it finds twice
    try:
        data = loader.get_single_data()
    except yaml.MarkedYAMLError as error:
        raise _build_syntax_error(error, text, file) from None
    except yaml.reader.ReaderError as error:
        raise _build_character_error(error, text, file) from None
    except yaml.YAMLError as error:
        raise InventoryError(f"invalid YAML: {clean(str(error), 200)}", file=str(file)) from None
    except RecursionError:
        raise InventoryError("nested too deeply", file=str(file)) from None
    except ValueError as error:  # a date such as 2026-13-45
        raise InventoryError(f"invalid value: {clean(str(error), 200)}", file=str(file)) from None
    finally:
        loader.dispose()

    if not text.isascii():
        for match in islice(_SPACE_AT_KEY.finditer(text), _MAX_SPACE_WARNINGS):
            line = text.count("\n", 0, match.start()) + 1
            hint = character_hint(match[0], file)
            warn(f"{file}:{line}: {hint}")
    for key, line, column in loader.duplicates:
        warn(f"{file}:{line}:{column}: key `{clean(str(key), 80)}` is given twice; the last one is used")
    return data


def _build_syntax_error(error: yaml.MarkedYAMLError, text: str, file: Path) -> InventoryError:
    """Translate PyYAML's error about invalid syntax, and add a hint if the cause is a usual one."""
    parts = [part for part in (error.context, error.problem) if part]
    problem = clean(", ".join(parts), 200)
    if "maximum nesting depth" in problem:
        problem = "nested too deeply"
    message = f"invalid YAML: {problem}"

    mark = error.problem_mark or error.context_mark
    if not mark:
        return InventoryError(message, file=str(file))
    hint = _yaml_hint(text, mark.line, file)
    return InventoryError(message, file=str(file), line=mark.line + 1, column=mark.column + 1, hint=hint)


def _build_character_error(error: yaml.reader.ReaderError, text: str, file: Path) -> InventoryError:
    """Translate PyYAML's error about a control character."""
    byte_offset = error.position if isinstance(error.position, int) else 0
    line = text.encode("utf-8", "replace").count(b"\n", 0, byte_offset) + 1
    code = error.character if isinstance(error.character, int) else 0
    return InventoryError(f"invalid YAML: control character U+{code:04X}", file=str(file), line=line, hint="delete it")


def compose(text: str) -> Any:
    """Return the YAML node tree for `locate`, or None for invalid YAML. Takes 0.3 s for 5,000 hosts."""
    import yaml

    try:
        return yaml.compose(text, Loader=cast(Any, _get_loader_class()))
    except yaml.YAMLError, RecursionError:
        return None


def locate(node: Any, keys: Sequence[Any]) -> tuple[int | None, int | None]:
    """Follow the path `keys` from a YAML node. Return the 1-based line and column of the last key that exists.

    A key may also be an index into a list. The result is (None, None) if not even the first key exists.
    """
    import yaml

    mark = None
    for key in keys:
        if isinstance(node, yaml.MappingNode):
            pair = _index_pairs(node).get(str(key))
            if pair is None:
                break
            key_node, node = pair
            mark = key_node.start_mark
        elif isinstance(node, yaml.SequenceNode) and isinstance(key, int) and key < len(node.value):
            node = node.value[key]
            mark = node.start_mark
        else:
            break

    if not mark:
        return None, None
    return mark.line + 1, mark.column + 1


def _index_pairs(mapping: Any) -> dict[str, tuple[Any, Any]]:
    """Return the (key node, value node) pairs of a YAML mapping, by key. The last of duplicate keys wins.

    The result is cached on the node, because one mapping may cause thousands of warnings.
    """
    import yaml

    if not hasattr(mapping, "pairs"):
        mapping.pairs = {key.value: (key, value) for key, value in mapping.value if isinstance(key, yaml.ScalarNode)}
    pairs: dict[str, tuple[Any, Any]] = mapping.pairs
    return pairs


def _yaml_hint(text: str, line_index: int, file: Path) -> str:
    """Guess the cause of a syntax error from its line and the line before it. Return a hint, or ''."""
    first_index = max(0, line_index - 1)
    lines = text.splitlines()[first_index : line_index + 1]
    if any(line.startswith("```") for line in lines):
        return "delete the lines that begin with ```"
    if any(line.lstrip(" ").startswith("\t") for line in lines):
        return "indent with spaces, not with tabs"

    joined = "".join(lines)
    if not joined.isascii():
        hint = character_hint(joined, file)
        if hint:
            return hint

    # At the start of a value, these characters have a meaning in YAML.
    if any(re.search(r": (\{\{|%|@|\*)", line) for line in lines):
        return "put the value in quotes"
    return ""


@lru_cache(maxsize=1)
def _get_loader_class() -> type[Any]:
    """Return our YAML loader. The class is defined here, because its base class needs the slow import of PyYAML."""
    import yaml

    base: Any = getattr(yaml, "CSafeLoader", yaml.SafeLoader)  # the C version is faster, but may be missing

    class Loader(base):  # type: ignore[misc]
        """A safe loader that also knows Ansible's tags, and notices duplicate keys."""

        duplicates: list[tuple[Any, int, int]]
        """Each repeated key, with its line and column."""

        def construct_mapping(self, node: Any, deep: bool = False) -> Any:
            pairs = node.value
            mapping = super().construct_mapping(node, deep)
            if len(mapping) < len(pairs):  # so a key is repeated
                self._record_duplicates(pairs)
            return mapping

        def _record_duplicates(self, pairs: list[Any]) -> None:
            seen: set[Any] = set()
            for key_node, _ in pairs:
                key = self.construct_object(key_node, deep=True)
                if key in seen:
                    mark = key_node.start_mark
                    self.duplicates.append((key, mark.line + 1, mark.column + 1))
                seen.add(key)

        def construct_unsafe(self, node: Any) -> Any:
            """Read a value with the tag `!unsafe` as if it had no tag."""
            node_class = type(node)
            as_unquoted = (True, False)  # PyYAML's flags for a value whose type follows from its text
            tag = self.resolve(node_class, node.value, as_unquoted)
            untagged = node_class(tag, node.value, node.start_mark, node.end_mark)
            return self.construct_object(untagged, deep=True)

        def construct_vault(self, node: Any) -> VaultValue:
            return VaultValue(str(node.value))

    Loader.add_constructor("!unsafe", Loader.construct_unsafe)
    Loader.add_constructor("!vault", Loader.construct_vault)
    Loader.add_constructor("!vault-encrypted", Loader.construct_vault)
    return Loader


def _decode_markers(value: Any) -> Any:
    """Replace the markers with which Ansible's JSON stands for YAML's tags, at any depth.

    `{"__ansible_vault": TEXT}` becomes a VaultValue, and `{"__ansible_unsafe": TEXT}` becomes the plain text.
    """
    if isinstance(value, dict):
        if "__ansible_vault" in value:
            return VaultValue(str(value["__ansible_vault"]))
        if len(value) == 1 and "__ansible_unsafe" in value:
            return value["__ansible_unsafe"]
        return {key: _decode_markers(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_decode_markers(item) for item in value]
    return value


def parse_ansible_json(text: str) -> Any:
    """Parse JSON printed by Ansible. Raises ValueError."""
    return _decode_markers(json.loads(text))


@dataclass(frozen=True, slots=True)
class SourceLocation:
    """A place in an inventory file: a line, or a path of keys in a YAML file.

    If both are set, the last key is a variable on that line of an INI file.
    """

    file: Path
    line: int | None = None
    column: int | None = None
    keys: tuple[Any, ...] = ()

    def inside(self, key: str) -> SourceLocation:
        """The location of `key` in this block or on this line."""
        return SourceLocation(self.file, self.line, keys=(*self.keys, key))


class Locator:
    """Finds the 1-based line and column of a `SourceLocation`.

    Only messages need them, so a file is parsed again only when one is asked for, and only once.
    """

    def __init__(self, drafts: Mapping[Path, bytes] | None = None) -> None:
        self.drafts = drafts or {}
        """Contents to use instead of those on disk, by resolved path."""
        self._texts: dict[Path, str] = {}
        self._lines: dict[Path, list[str]] = {}
        self._roots: dict[Path, Any] = {}
        self._positions: dict[SourceLocation, tuple[int | None, int | None]] = {}

    def read(self, file: Path) -> str:
        """Like `read_text`, but prefer a draft."""
        draft = self.drafts.get(file.resolve()) if self.drafts else None
        return read_text(file) if draft is None else decode(draft, file)

    def store_text(self, file: Path, text: str) -> None:
        """Store the text of a file, which may be readable only once (a pipe)."""
        self._texts[file] = text

    def locate(self, place: SourceLocation) -> tuple[int | None, int | None]:
        """Return the line and the column of a place. Each is None if it is unknown."""
        if place.column is not None or not place.keys:  # there is nothing to look up
            return place.line, place.column
        if place not in self._positions:
            if place.line is None:
                self._positions[place] = self._locate_in_yaml(place.file, place.keys)
            else:  # a variable on a line of an INI file
                column = self._find_column(place.file, place.line, variable=str(place.keys[-1]))
                self._positions[place] = (place.line, column)
        return self._positions[place]

    def text(self, place: SourceLocation) -> str:
        """Format a place as `file:line:column`, as far as these are known."""
        line, column = self.locate(place)
        return ":".join(str(part) for part in (place.file, line, column) if part)

    def build_error(self, message: str, place: SourceLocation, hint: str) -> InventoryError:
        line, column = self.locate(place)
        return InventoryError(message, file=str(place.file), line=line, column=column, hint=hint)

    def raise_error(self, message: str, place: SourceLocation, hint: str) -> None:
        raise self.build_error(message, place, hint)

    def _locate_in_yaml(self, file: Path, keys: Sequence[Any]) -> tuple[int | None, int | None]:
        if file not in self._roots:
            self._roots[file] = compose(self._get_text(file))
        return locate(self._roots[file], keys)

    def _find_column(self, file: Path, line: int, variable: str) -> int | None:
        """Return the column of `variable=` on a line of an INI file, or None."""
        if file not in self._lines:
            self._lines[file] = self._get_text(file).splitlines()
        lines = self._lines[file]
        if line > len(lines):
            return None
        match = re.search(rf"(?<!\w){re.escape(variable)}\s*=", lines[line - 1])
        return match.start() + 1 if match else None

    def _get_text(self, file: Path) -> str:
        """Return a file's text, reading it at most once. It is '' if the file cannot be read."""
        if file not in self._texts:
            try:
                self._texts[file] = self.read(file)
            except InventoryError:
                self._texts[file] = ""
        return self._texts[file]
