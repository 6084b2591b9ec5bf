"""Read inventory files as text or YAML, and locate errors in them.

The YAML loader supports Ansible's `!vault` and `!unsafe` tags. PyYAML takes 20 ms to import and is loaded on first use.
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
from typing import Any, cast

from ..errors import InventoryError
from ..model import clean

MAX_BYTES = 32_000_000
"""50,000 hosts take about 10 MB. A YAML file of the maximum size takes half a minute to parse."""

QUOTES = "“”„‟‘’‚‛«»"
"""Typographic quotes, as pasted from word processors and web pages."""

_UNICODE_SPACE = re.compile("[\u00a0\u1680\u2000-\u200b\u202f\u205f\u3000]")
_SPACE_AT_KEY = re.compile(rf"^[ -]*+(?:[\w.-]++ *+(?:: *+)?)?{_UNICODE_SPACE.pattern}", re.M)
"""Before or after a key, where YAML takes it for part of the key or the value."""
_BOMS = ((codecs.BOM_UTF32_LE, "UTF-32"), (codecs.BOM_UTF16_LE, "UTF-16"), (codecs.BOM_UTF16_BE, "UTF-16"))


def read_text(file: Path) -> str:
    """Read `file`. Raises InventoryError if it is too large or not UTF-8 text."""
    try:
        with file.open("rb") as stream:
            size = os.fstat(stream.fileno()).st_size
            data = stream.read(MAX_BYTES + 1) if size <= MAX_BYTES else b""
    except OSError as error:
        raise InventoryError(f"cannot be read: {error.strerror}", file=str(file)) from None
    if max(size, len(data)) > MAX_BYTES:
        raise InventoryError(
            f"too large: gridtui reads files of up to {MAX_BYTES // 1_000_000} MB",
            file=str(file),
            hint="50,000 hosts take about 10 MB: check that this is the right file",
        )
    return decode(data, file)


def decode(data: bytes, file: Path) -> str:
    """Decode UTF-8, the only encoding that Ansible reads. Raises InventoryError with the command that converts the file."""
    for bom, encoding in _BOMS:
        if data.startswith(bom):
            raise InventoryError(f"{encoding} text; it must be UTF-8", file=str(file), hint=_iconv_hint(encoding, file))
    if b"\0" in data:
        for start, encoding in ((1, "UTF-16LE"), (0, "UTF-16BE")):
            if len(data) > 3 and not any(data[start:200:2]):
                raise InventoryError(
                    f"{encoding} text; it must be UTF-8", file=str(file), hint=_iconv_hint(encoding, file)
                )
        line = data.count(b"\n", 0, data.index(b"\0")) + 1
        raise InventoryError("binary data; it must be UTF-8 text", file=str(file), line=line)
    try:
        text = data.decode("utf-8")
    except UnicodeDecodeError:
        text = "\n".join(_decode_line(line, number, file) for number, line in enumerate(data.split(b"\n"), 1))
    # Concatenated files can have byte order marks in the middle.
    return text.replace("\ufeff", "") if "\ufeff" in text else text


def _decode_line(data: bytes, number: int, file: Path) -> str:
    try:
        return data.decode("utf-8")
    except UnicodeDecodeError as error:
        if data.lstrip()[:1] in (b"#", b";"):  # harmless in a comment
            return data.decode("cp1252", "replace")
        column = len(data[: error.start].decode("utf-8")) + 1
        raise InventoryError(
            "not UTF-8 text", file=str(file), line=number, column=column, hint=_iconv_hint("WINDOWS-1252", file)
        ) from None


def _iconv_hint(encoding: str, file: Path) -> str:
    old = shlex.quote(str(file))
    new = shlex.quote(f"{file}.new")
    return f"fix: iconv -f {encoding} -t UTF-8 {old} > {new} && mv {new} {old}"


def has_unicode_space(text: str) -> bool:
    return not text.isascii() and bool(_UNICODE_SPACE.search(text))


def character_hint(text: str, file: Path) -> str:
    """Return a hint for invalid characters in `text`, typically pasted from a web page."""
    if match := _UNICODE_SPACE.search(text):
        octets = "".join(f"\\x{octet:02X}" for octet in match[0].encode())
        return (
            f"U+{ord(match[0]):04X} is not a space for Ansible; fix: sed -i 's/{octets}/ /g' {shlex.quote(str(file))}"
        )
    if any(quote in text for quote in QUOTES):
        return 'write plain quotes: "..."'
    return "write one host per line" if re.search(r"[^,\s][,\s]+[^,\s]", text) else ""


class VaultValue:
    """An encrypted value, or one from an encrypted file. Its text and JSON forms never reveal the content."""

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
    """Parse one JSON or YAML document, and report duplicate keys to `warn`. Raises InventoryError."""
    if text.lstrip()[:1] in ("{", "["):
        try:
            return _decode_markers(json.loads(text))
        except (ValueError, RecursionError):
            pass  # YAML's flow style looks like JSON; its reader gives the better error
    import yaml

    loader = _loader()(text)
    loader.duplicates = []
    try:
        data = loader.get_single_data()
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        problem = clean(", ".join(part for part in (error.context, error.problem) if part), 200)
        if "maximum nesting depth" in problem:
            problem = "nested too deeply"
        raise InventoryError(
            f"invalid YAML: {problem}",
            file=str(file),
            line=mark.line + 1 if mark else None,
            column=mark.column + 1 if mark else None,
            hint=_yaml_hint(text, mark.line if mark else None, file),
        ) from None
    except yaml.reader.ReaderError as error:
        position = error.position if isinstance(error.position, int) else 0  # counted in bytes
        line = text.encode("utf-8", "replace").count(b"\n", 0, position) + 1
        char = error.character if isinstance(error.character, int) else 0
        raise InventoryError(
            f"invalid YAML: control character U+{char:04X}", file=str(file), line=line, hint="delete it"
        ) from None
    except yaml.YAMLError as error:
        raise InventoryError(f"invalid YAML: {clean(str(error), 200)}", file=str(file)) from None
    except RecursionError:
        raise InventoryError("nested too deeply", file=str(file)) from None
    except ValueError as error:  # a date such as 2026-13-45
        raise InventoryError(f"invalid value: {clean(str(error), 200)}", file=str(file)) from None
    finally:
        loader.dispose()
    for match in () if text.isascii() else islice(_SPACE_AT_KEY.finditer(text), 3):
        warn(f"{file}:{text.count(chr(10), 0, match.start()) + 1}: {character_hint(match[0], file)}")
    for key, line, column in loader.duplicates:
        warn(f"{file}:{line}:{column}: key `{clean(str(key), 80)}` is given twice; the last one is used")
    return data


def compose(text: str) -> Any:
    """Return the YAML node tree for `locate`, or None for invalid YAML. Takes 0.3 s for 5,000 hosts."""
    import yaml

    try:
        return yaml.compose(text, Loader=cast(Any, _loader()))
    except (yaml.YAMLError, RecursionError):
        return None


def locate(node: Any, keys: Sequence[Any]) -> tuple[int | None, int | None]:
    """Return the 1-based line and column of the deepest existing key on the path `keys`."""
    import yaml

    mark = None
    for key in keys:
        if isinstance(node, yaml.MappingNode):
            noted = vars(node)  # cache: one mapping may cause thousands of warnings
            if "pairs" not in noted:
                # The last duplicate key wins.
                noted["pairs"] = {pair[0].value: pair for pair in node.value if isinstance(pair[0], yaml.ScalarNode)}
            entry = noted["pairs"].get(str(key))
            if entry is None:
                break
            mark = entry[0].start_mark
            node = entry[1]
        elif isinstance(node, yaml.SequenceNode) and isinstance(key, int) and key < len(node.value):
            node = node.value[key]
            mark = node.start_mark
        else:
            break
    return (mark.line + 1, mark.column + 1) if mark else (None, None)


def _yaml_hint(text: str, line: int | None, file: Path) -> str:
    if line is None:
        return ""
    lines = text.splitlines()
    around = lines[max(0, line - 1) : line + 1]
    if any(part.startswith("```") for part in around):
        return "delete the lines that begin with ```"
    if any(part.lstrip(" ").startswith("\t") or part.startswith("\t") for part in around):
        return "indent with spaces, not with tabs"
    if any(not part.isascii() for part in around) and (hint := character_hint("".join(around), file)):
        return hint
    if any(": {{" in part or ": %" in part or ": @" in part or ": *" in part for part in around):
        return "put the value in quotes"
    return ""


@lru_cache(maxsize=1)
def _loader() -> type[Any]:
    import yaml

    base: Any = getattr(yaml, "CSafeLoader", yaml.SafeLoader)

    class Loader(base):  # type: ignore[misc]
        duplicates: list[tuple[Any, int, int]]

        def construct_mapping(self, node: Any, deep: bool = False) -> Any:
            pairs = node.value
            mapping = super().construct_mapping(node, deep)
            if len(mapping) < len(pairs):
                self._seek_duplicates(pairs)
            return mapping

        def _seek_duplicates(self, pairs: list[Any]) -> None:
            seen: set[Any] = set()
            for key_node, _ in pairs:
                key = self.construct_object(key_node, deep=True)
                if key in seen:
                    self.duplicates.append((key, key_node.start_mark.line + 1, key_node.start_mark.column + 1))
                seen.add(key)

        def unsafe(self, node: Any) -> Any:
            kind = type(node)
            tag = self.resolve(kind, node.value, (True, False))
            return self.construct_object(kind(tag, node.value, node.start_mark, node.end_mark), deep=True)

        def vault(self, node: Any) -> VaultValue:
            return VaultValue(str(node.value))

    Loader.add_constructor("!unsafe", Loader.unsafe)
    Loader.add_constructor("!vault", Loader.vault)
    Loader.add_constructor("!vault-encrypted", Loader.vault)
    return Loader


def _decode_markers(value: Any) -> Any:
    """Decode Ansible's JSON markers for encrypted and unsafe text."""
    if isinstance(value, dict):
        if "__ansible_vault" in value:
            return VaultValue(str(value["__ansible_vault"]))
        if len(value) == 1 and "__ansible_unsafe" in value:
            return value["__ansible_unsafe"]
        return {key: _decode_markers(item) for key, item in value.items()}
    return [_decode_markers(item) for item in value] if isinstance(value, list) else value


def parse_ansible_json(text: str) -> Any:
    """Parse JSON printed by Ansible. Raises ValueError."""
    return _decode_markers(json.loads(text))


@dataclass(frozen=True, slots=True)
class SourceLocation:
    """A line, or a key path in a YAML file. If both are set, the last key is a variable on that line."""

    file: Path
    line: int | None = None
    column: int | None = None
    keys: tuple[Any, ...] = ()

    def inside(self, key: str) -> SourceLocation:
        """The location of `key` in this block or on this line."""
        return SourceLocation(self.file, self.line, keys=(*self.keys, key))


class Locator:
    """Resolves locations to 1-based lines and columns. Only messages need them, so each file is parsed again on demand, once."""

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
        if place.column is not None or not place.keys:
            return place.line, place.column
        if place not in self._positions:
            self._positions[place] = self._locate(place)
        return self._positions[place]

    def text(self, place: SourceLocation) -> str:
        """`file:line:column`, as far as it is known."""
        return ":".join(str(part) for part in (place.file, *self.locate(place)) if part)

    def build_error(self, message: str, place: SourceLocation, hint: str) -> InventoryError:
        line, column = self.locate(place)
        return InventoryError(message, file=str(place.file), line=line, column=column, hint=hint)

    def raise_error(self, message: str, place: SourceLocation, hint: str) -> None:
        raise self.build_error(message, place, hint)

    def _locate(self, place: SourceLocation) -> tuple[int | None, int | None]:
        if place.file not in self._texts:
            try:
                self._texts[place.file] = self.read(place.file)
            except InventoryError:
                self._texts[place.file] = ""
        text = self._texts[place.file]
        if place.line is None:
            if place.file not in self._roots:
                self._roots[place.file] = compose(text)
            return locate(self._roots[place.file], place.keys)
        if place.file not in self._lines:
            self._lines[place.file] = text.splitlines()
        lines = self._lines[place.file]
        if place.line <= len(lines):
            name = re.escape(str(place.keys[-1]))
            if match := re.search(rf"(?<!\w){name}\s*=", lines[place.line - 1]):
                return place.line, match.start() + 1
        return place.line, None
