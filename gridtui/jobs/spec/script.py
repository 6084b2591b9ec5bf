"""Read job scripts: encodings, byte order marks, line endings, and header lines such as `#GRIDTUI --cpus 4`."""

from __future__ import annotations

import codecs
import os
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

from ..._base import inputs
from ...errors import SpecError, UsageError
from ...model import clean

_BOM = "\ufeff"
_RETURNS = re.compile(r"\r+(?=\n|\Z)")
"""Carriage returns at the end of a line."""

MARK = "#GRIDTUI"
MAX_COMMAND_BYTES = 1 << 20
"""A command is stored in the queue and sent with each attempt."""


def detect_wide_encoding(content: bytes) -> str:
    """Return "UTF-16" or "UTF-32" if the content has that encoding, otherwise an empty string."""
    if content.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        return "UTF-32"
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "UTF-16"

    # There is no byte order mark. In UTF-16, every second byte of Latin text is NUL.
    head = content[:40]
    uses_even_bytes = any(head[0::2])
    uses_odd_bytes = any(head[1::2])
    if len(head) > 3 and uses_even_bytes != uses_odd_bytes:
        return "UTF-16"
    return ""


def normalise_text(text: str) -> str:
    """Remove a byte order mark and CRLF line endings, which stop Linux from running a script.

    In a script that ends its lines only with CR, these become LF. Any other CR inside a line stays.
    """
    text = text.removeprefix(_BOM)
    if "\r" not in text:
        return text
    text = _RETURNS.sub("", text)
    ends_lines_with_cr = "\n" not in text and text.startswith("#!")
    return text.replace("\r", "\n") if ends_lines_with_cr else text


def decode_text(content: bytes) -> str:
    """Decode a text file as any editor may have saved it, with `\\n` for each line end.

    Bytes that cannot be decoded become surrogates.
    """
    encoding = detect_wide_encoding(content)
    # BOM_UTF32_LE needs no test, because it begins with BOM_UTF16_LE.
    has_mark = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE))
    if encoding and not has_mark:
        # Python cannot tell the byte order without a mark. Big-endian Latin text begins with NUL.
        encoding += "-LE" if content[0] else "-BE"
    text = content.decode(encoding, "replace") if encoding else os.fsdecode(content)
    return text.removeprefix(_BOM).replace("\r\n", "\n").replace("\r", "\n")


def read_option_file(path: Path, limit: int, what: str) -> bytes:
    """Read a file or pipe of up to `limit` bytes. `what` names it in errors. Raises UsageError."""
    try:
        return inputs.read_file(path, limit)
    except OSError as error:
        reason = error.strerror or "unknown error"
        reason = reason[0].lower() + reason[1:]
        raise UsageError(f"cannot read {what} {clean(str(path), 200)}: {reason}") from None


def read_script(path: Path) -> str:
    """Read a script unchanged; the queue normalises it later. Raises UsageError."""
    shown = clean(str(path), 200)
    try:
        with path.open("rb") as stream:
            content = stream.read(MAX_COMMAND_BYTES + 1)
    except OSError as error:
        reason = (error.strerror or "").lower()
        raise UsageError(f"cannot read script {shown}: {reason}") from None
    if len(content) > MAX_COMMAND_BYTES:
        raise UsageError(f"the script {shown} is over 1 MB", hint=_suggest_input(path))
    encoding = detect_wide_encoding(content)
    if encoding:
        raise UsageError(f"the script {shown} is {encoding}, which shells cannot read", hint="save it as UTF-8")

    # In a file that is clearly a script, comments and strings may use any encoding, so preserve the bytes.
    on_invalid_bytes = "surrogateescape" if content.startswith(b"#!") else "strict"
    try:
        text = content.decode("utf-8", on_invalid_bytes)
    except UnicodeDecodeError:
        text = None
    if text is None or "\0" in text:
        raise UsageError(f"{shown} is not a script", hint=_suggest_input(path))
    if not text.strip(_BOM + "\r\n\t "):
        raise UsageError(f"the script {shown} is empty")
    return text


def _suggest_input(path: Path) -> str:
    """Return the hint for a file that cannot be used as a script."""
    return clean(f"send a program as an input: --input {shlex.quote(str(path))} -- ./{shlex.quote(path.name)}", 300)


def parse_options(text: str, file: str) -> list[tuple[int, list[str]]]:
    """Return (line number, arguments) for each `#GRIDTUI` line in the header. Raises SpecError."""
    return [(number, split_header_line(rest, file, number)) for number, rest in iter_header_lines(text, MARK)]


def iter_header_lines(text: str, mark: str) -> Iterator[tuple[int, str]]:
    """Yield (line number, rest of the line) for header lines that start with `mark`.

    The header ends at the first line that is neither empty nor a comment.
    """
    if mark not in text:
        return
    for number, line in enumerate(normalise_text(text).splitlines(), 1):
        stripped = line.strip()
        if stripped and not stripped.startswith("#"):
            break
        words = stripped.split(maxsplit=1)
        if words and words[0] == mark:
            yield number, stripped[len(mark) :]


def split_header_line(text: str, file: str, line: int) -> list[str]:
    """Split a header line as a shell would. Raises SpecError."""
    try:
        return shlex.split(text, comments=True)
    except ValueError as error:
        raise SpecError(f"invalid header line: {str(error).lower()}", file=file, line=line) from None
