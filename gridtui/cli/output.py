"""Terminal output. Data goes to standard output, messages and progress to standard error.

Text from nodes must pass through `model.clean` first. Nothing is interpreted as markup.
"""

from __future__ import annotations

import contextlib
import io
import json
import os
import shutil
import sys
import traceback
import unicodedata
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from ..errors import GridtuiError, SelectionError
from ..model import clean

DRY_RUN_NOTE = "dry run: nothing was changed"


def display_width(text: str) -> int:
    """Count terminal cells: two for wide characters, none for combining ones."""
    if text.isascii():
        return len(text)
    width = 0
    for char in text:
        if unicodedata.combining(char):
            continue
        is_wide = unicodedata.east_asian_width(char) in "WF"  # wide or full-width
        width += 2 if is_wide else 1
    return width


_STYLES = {"red": "31", "green": "32", "yellow": "33", "cyan": "36", "bold": "1", "dim": "2"}
"""The codes of ECMA-48 for colours and weights."""
_STDERR = 2


class _FallbackStream(io.FileIO):
    """A stream that falls back to standard error when a write fails, so that a full disk does not lose results."""

    lost = False
    """Whether a write has failed."""

    def write(self, content: Any) -> int:
        """Write `content`, or else send it to standard error. Report it as written in both cases."""
        try:
            return super().write(content)
        except BrokenPipeError:
            raise  # the reader has exited
        except OSError as problem:
            with contextlib.suppress(OSError):
                self._write_to_stderr(content, problem)
            self.lost = True
            return len(content)

    def _write_to_stderr(self, content: Any, problem: OSError) -> None:
        """Write what could not be written to standard error instead. The first time, explain why."""
        if self.fileno() == _STDERR:
            return
        if not self.lost:
            message = f"cannot write to standard output: {problem.strerror}; using standard error"
            os.write(_STDERR, f"warning: {message}\n".encode())
        os.write(_STDERR, content)


def open_streams() -> None:
    """Prepare the standard streams, so that a closed one, a full disk or an ASCII locale cannot abort a command."""
    if sys.stdin is None:
        sys.stdin = _open_null("r")
    sys.stdout = _prepare_output(sys.stdout)
    sys.stderr = _prepare_output(sys.stderr)


def _open_null(mode: str) -> Any:
    """Open /dev/null in place of a stream that was closed (`<&-`), so that no socket gets its descriptor."""
    return open(os.devnull, mode, encoding="utf-8")


def _prepare_output(stream: Any) -> Any:
    """Return the stream to use in place of standard output or standard error. It may be the same one."""
    if stream is None:
        return _open_null("w")
    if not isinstance(stream, io.TextIOWrapper):  # somebody has replaced it, such as a test
        return stream

    # A write to a file can fail, so build the same stream again on top of a `_FallbackStream`.
    if _is_file(stream):
        fallback: Any = _FallbackStream(stream.fileno(), "w", closefd=False)
        buffer = fallback if stream.write_through else io.BufferedWriter(fallback)  # honours PYTHONUNBUFFERED
        stream = io.TextIOWrapper(
            buffer,
            stream.encoding,
            stream.errors,
            line_buffering=stream.line_buffering,
            write_through=stream.write_through,
        )
    # Escape the characters that the encoding lacks, instead of raising.
    if not _is_utf8(stream):
        stream.reconfigure(errors="backslashreplace")
    return stream


def _is_utf8(stream: Any) -> bool:
    encoding = getattr(stream, "encoding", None) or "utf-8"
    return encoding.lower() in ("utf-8", "utf8")


def _is_file(stream: io.TextIOWrapper) -> bool:
    """Whether the stream is a file or pipe, as opposed to a terminal or an in-memory stream."""
    return isinstance(_get_raw_stream(stream), io.FileIO) and not stream.isatty()


def _get_raw_stream(stream: io.TextIOWrapper) -> Any:
    """Return the unbuffered binary stream under a text stream."""
    return getattr(stream.buffer, "raw", stream.buffer)


def write_failed() -> bool:
    """Whether a write to standard output failed. Only a `_FallbackStream` records that, in `lost`."""
    return isinstance(sys.stdout, io.TextIOWrapper) and getattr(_get_raw_stream(sys.stdout), "lost", False)


def data(text: str) -> None:
    """Print lines on standard output."""
    sys.stdout.write(text if text.endswith("\n") else text + "\n")


def document(value: Any, *, ascii_only: bool = False) -> None:
    """Print a JSON document.

    Use `ascii_only` for raw text from nodes, which could contain terminal control characters.
    """
    ascii_only = ascii_only or not _is_utf8(sys.stdout)
    sys.stdout.write(json.dumps(value, indent=2, ensure_ascii=ascii_only, allow_nan=False) + "\n")


def note(text: str) -> None:
    """Print a message on standard error."""
    sys.stderr.write(text + "\n")


def note_dry_run(text: str = DRY_RUN_NOTE) -> None:
    """Print the last line of a dry run."""
    flush()  # if both streams go to one file, buffered data would otherwise appear after this line
    note(text)


def warning(text: str) -> None:
    label = styled("warning", "yellow", sys.stderr)
    sys.stderr.write(f"{label}: {clean(text)}\n")


def format_error(problem: GridtuiError) -> str:
    """Format an error as one line, with the position for selection errors."""
    if isinstance(problem, SelectionError) and problem.text.strip():
        place = f"`{problem.text}`, character {problem.position + 1}: "
        return clean(place + str(problem))
    return clean(str(problem))


def error(problem: GridtuiError, verbosity: int = 0) -> None:
    """Print an error, with its evidence at `-v` and the traceback at `-vv`."""
    label = styled("error", "red", sys.stderr)
    sys.stderr.write(f"{label}: {format_error(problem)}\n")
    if verbosity >= 1:
        evidence = problem.evidence
        for name, value in (
            ("node", evidence.node),
            ("command", evidence.command),
            ("exit status", evidence.exit_status),
            ("stderr", evidence.stderr or None),
            ("cause", problem.__cause__ or problem.__context__),
        ):
            if value is not None:
                sys.stderr.write(f"  {name}: {clean(str(value))}\n")
    if verbosity >= 2:
        traceback.print_exception(problem, file=sys.stderr)


def internal_error(problem: BaseException, verbosity: int = 0) -> None:
    """Print an unexpected exception, with the traceback at `-v`."""
    hint = "" if verbosity else "; run again with -v for the traceback, and please report it"
    text = clean(f"{type(problem).__name__}: {problem}")
    label = styled("internal error", "red", sys.stderr)
    sys.stderr.write(f"{label}: {text}{hint}\n")
    if verbosity:
        traceback.print_exception(problem, file=sys.stderr)


def coloured(stream: Any = None) -> bool:
    """Whether to use colour on `stream` (default: standard output). See https://no-color.org."""
    return allows_colour(os.environ) and bool((stream or sys.stdout).isatty())


def allows_colour(environ: Mapping[str, str]) -> bool:
    return not environ.get("NO_COLOR") and environ.get("TERM") not in ("dumb", "unknown")


def paint(text: str, style: str) -> str:
    """Apply a colour or weight, even if the output is no terminal."""
    return f"\x1b[{_STYLES[style]}m{text}\x1b[0m"


def styled(text: str, style: str, stream: Any = None) -> str:
    """Apply a colour or weight if the stream supports it."""
    return paint(text, style) if coloured(stream) else text


def raw(content: bytes, stream: Any = None) -> None:
    """Write unsanitised bytes to `stream` (default: standard output). Use only at the user's explicit request."""
    stream = stream or sys.stdout
    stream.flush()
    stream.buffer.write(content)
    stream.flush()


def flush() -> None:
    sys.stdout.flush()


def progress(text: str) -> None:
    """Replace the progress line on a terminal. Empty text clears it."""
    if live():
        width = shutil.get_terminal_size().columns
        clear_line = "\r\x1b[K"
        sys.stderr.write(clear_line + text[: width - 1])
        sys.stderr.flush()


def live() -> bool:
    """Whether standard error can show live progress."""
    return sys.stderr.isatty() and os.environ.get("TERM") not in ("dumb", "unknown")


def table(head: Sequence[str], rows: Iterable[Sequence[str]], right: Iterable[int] = ()) -> None:
    """Print sanitised cells as aligned columns. `right` lists the right-aligned columns.

    Uses plain padding instead of rich: `awk` can read it, and it needs no import.
    """
    cells = [[clean(cell) for cell in row] for row in rows]
    right_aligned = frozenset(right)
    widths = [max(map(display_width, column)) for column in zip(head, *cells, strict=True)]

    def format_row(row: Sequence[str]) -> str:
        parts = []
        for index, (cell, width) in enumerate(zip(row, widths, strict=True)):
            pad = " " * (width - display_width(cell))
            parts.append(pad + cell if index in right_aligned else cell + pad)
        return "  ".join(parts).rstrip()

    lines = [styled(format_row(head), "bold"), *map(format_row, cells)]
    sys.stdout.write("\n".join(lines) + "\n")


def csv(head: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    """Print a table as CSV (RFC 4180). A cell that a spreadsheet would run as a formula gets a `'` in front."""
    from csv import writer

    text = io.StringIO()
    table_writer = writer(text, lineterminator="\n")
    table_writer.writerow(head)
    table_writer.writerows(map(_disarm_formula, row) for row in rows)
    data(text.getvalue())


def _disarm_formula(cell: str) -> str:
    if not cell.lstrip().startswith(("=", "+", "-", "@")):
        return cell
    try:
        float(cell)
    except ValueError:
        return f"'{cell}"
    return cell  # a number such as -0.5
