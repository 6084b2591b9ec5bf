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

MARK = "#GRIDTUI"
MAX_COMMAND_BYTES = 1 << 20
"""A command is stored in the queue and sent with each attempt."""


def detect_wide_encoding(content: bytes) -> str:
    """Return "UTF-16" or "UTF-32" if the content has that encoding, otherwise an empty string."""
    if content.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        return "UTF-32"
    head = content[:40]
    pairs = [head[0::2], head[1::2]]  # in UTF-16, every second byte of Latin text is NUL
    without_mark = len(head) > 3 and any(not half.strip(b"\0") for half in pairs) and any(pairs[0] + pairs[1])
    return "UTF-16" if without_mark or content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else ""


def normalise_text(text: str) -> str:
    """Remove a byte order mark and CRLF line endings, which stop Linux from running a script."""
    text = text.removeprefix(_BOM)
    if "\r" not in text:
        return text
    text = _RETURNS.sub("", text)
    return text.replace("\r", "\n") if "\n" not in text and text.startswith("#!") else text


def decode_text(content: bytes) -> str:
    """Decode a text file as any editor may have saved it, with `\\n` for each line end. Other bytes become surrogates."""
    encoding = detect_wide_encoding(content)
    has_mark = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE))
    if encoding and not has_mark:
        encoding += "-LE" if content[0] else "-BE"
    text = content.decode(encoding, "replace") if encoding else os.fsdecode(content)
    return text.removeprefix(_BOM).replace("\r\n", "\n").replace("\r", "\n")


def read_option_file(path: Path, limit: int, what: str) -> bytes:
    """Read a file or pipe of up to `limit` bytes. `what` names it in errors. Raises UsageError."""
    try:
        return inputs.read_file(path, limit)
    except OSError as error:
        reason = error.strerror or "unknown error"
        raise UsageError(f"cannot read {what} {clean(str(path), 200)}: {reason[0].lower()}{reason[1:]}") from None


def read_script(path: Path) -> str:
    """Read a script unchanged; the queue normalises it later. Raises UsageError."""
    shown = clean(str(path), 200)
    try:
        with path.open("rb") as stream:
            content = stream.read(MAX_COMMAND_BYTES + 1)
    except OSError as error:
        raise UsageError(f"cannot read script {shown}: {(error.strerror or '').lower()}") from None
    if len(content) > MAX_COMMAND_BYTES:
        raise UsageError(f"the script {shown} is over 1 MB", hint=_suggest_input(path))
    name = detect_wide_encoding(content)
    if name:
        raise UsageError(f"the script {shown} is {name}, which shells cannot read", hint="save it as UTF-8")
    try:
        # Comments and strings may use any encoding, so preserve the bytes.
        text = content.decode("utf-8", "surrogateescape" if content.startswith(b"#!") else "strict")
    except UnicodeDecodeError:
        text = "\0"
    if "\0" in text:
        raise UsageError(f"{shown} is not a script", hint=_suggest_input(path))
    if not text.strip("\ufeff\r\n\t "):
        raise UsageError(f"the script {shown} is empty")
    return text


def _suggest_input(path: Path) -> str:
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
        if stripped.split(maxsplit=1)[:1] == [mark]:
            yield number, stripped[len(mark) :]


def split_header_line(text: str, file: str, line: int) -> list[str]:
    """Split a header line as a shell would. Raises SpecError."""
    try:
        return shlex.split(text, comments=True)
    except ValueError as error:
        raise SpecError(f"invalid header line: {str(error).lower()}", file=file, line=line) from None
