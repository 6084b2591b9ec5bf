"""Unpickle results without letting a node run code on the controller.

A pickle can call anything that the unpickler resolves. Unless the caller trusts the nodes, this one resolves only plain
standard types, numeric arrays, exceptions and classes from the caller's own modules.

`on_node.py` writes one record per call: a length, then a pickle. Short results are "inline", on a line of the job's
log. Longer ones are in a file. Lines of the log that begin with a mark, such as `MISSING_MARK`, carry further reports.

The "caller" is this program, which has submitted the calls. `clean(text, limit)` makes a node's text safe to show.
"""

from __future__ import annotations

import base64
import binascii
import builtins
import io
import os
import pickle
import re
import struct
import sys
from collections import Counter
from fractions import Fraction
from importlib import import_module
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from ...errors import EngineError
from ...model import clean
from ..files.logs import JobLogStore
from ..model import AttemptKey, Spec
from .on_node import (
    IMPORTED_MARK,
    MARK,
    MAX_INLINE_BYTES,
    MAX_MARKS,
    MISSING_MARK,
    RESULTS,
    SECONDS_MARK,
    SETTING_MARK,
    SHARED_MARK,
    VARIABLE_MARK,
    WRITTEN_MARK,
)
from .pickling import is_own

MAX_RESULT_BYTES = 4 << 30
"""Per job; results are read into memory."""
_TAIL_BYTES = 64 << 10
"""Bytes at the end of the log to search for a result. Background processes may write after it."""

_SAFE_TYPES = {
    "builtins": (
        "Ellipsis NotImplemented bool bytearray bytes complex dict float frozenset int list object range set slice str"
        " tuple"
    ),
    "collections": "OrderedDict defaultdict deque",
    "datetime": "date datetime time timedelta timezone",
    "decimal": "Decimal",
}
"""Types implemented in C, whose attributes a pickle cannot modify."""
_PLAIN_DTYPE = re.compile(r"[<>|=][biufcSUmM][0-9]{0,9}(\[[0-9]{0,9}[A-Za-z]{1,2}\])?")
"""numpy's types for numbers, strings and times, such as `<f8` or `<M8[ns]`. None of them holds objects."""
_LENGTH_BYTES = 8
"""The size of the length that begins each record."""


class JobError(EngineError):
    """A call has no result: its job was terminated, or the result is unreadable."""


class RemoteTraceback(Exception):
    """The traceback from the node, attached as the cause of the local exception."""


def _restore_array(dtype: str, shape: tuple[int, ...], is_array: bool, data: bytearray) -> Any:
    """Rebuild a numpy array from its bytes, or a numpy scalar if `is_array` is False. Raises JobError."""
    try:
        import numpy
    except ImportError:
        raise JobError("the result needs numpy, which is not installed", hint="pip install numpy") from None
    if not _PLAIN_DTYPE.fullmatch(dtype):
        raise JobError("the result is damaged: an array of an unknown type")
    array = numpy.ndarray(shape, numpy.dtype(dtype), data)
    return array if is_array else array[()]  # the empty index takes the scalar out of an array without dimensions


def _restore_instance(module: str, name: str, by_new: bool, arguments: tuple[Any, ...]) -> Any:
    """Create an instance of one of the caller's own classes. Raises JobError for any other class.

    With `by_new`, only `__new__` is called. The pickle then sets the attributes.
    """
    owner = sys.modules.get(module)
    # Installed and standard modules are not the caller's own. For them, `kind` starts as None and is refused below.
    kind: Any = owner if owner and is_own(owner) else None
    for part in name.split("."):  # a name such as `Outer.Inner` has several parts
        kind = getattr(kind, part, None)

    # The module must define the class itself. A class that it has only imported could be any class.
    if not isinstance(kind, type) or kind.__module__ != module:
        shown = clean(f"{module}.{name}", 200)
        raise JobError(f"the result contains the class {shown}, which this program does not define")
    return kind.__new__(kind, *arguments) if by_new else kind(*arguments)


_CONSTRUCTORS = {
    ("__main__", "restore_array"): _restore_array,
    ("__main__", "restore_instance"): _restore_instance,
    ("collections", "Counter"): lambda *arguments: Counter(*arguments),
    ("fractions", "Fraction"): lambda *arguments: Fraction(*arguments),
    ("pathlib", "PosixPath"): lambda *parts: Path(*parts),
    ("pathlib._local", "PosixPath"): lambda *parts: Path(*parts),
}
"""What the unpickler gets for a (module, name), even with trust.

On a node, `__main__` is `on_node.py`. The other functions replace classes whose attributes a pickle could modify.
"""


class _RestrictedUnpickler(pickle.Unpickler):
    """An unpickler that resolves only harmless classes, unless `trust` is set. It raises JobError for others."""

    def __init__(self, file: BinaryIO, trust: bool) -> None:
        super().__init__(file)
        self._trust = trust

    def persistent_load(self, text: bytes) -> str:
        """Load a string in which the node has replaced the path of its copy of the project."""
        return str(text, "utf-8", "surrogatepass")

    def find_class(self, module: str, name: str) -> Any:
        """Return the class or function that a pickle names, or a safe replacement. Raises JobError if it is refused."""
        if (module, name) in _CONSTRUCTORS:
            return _CONSTRUCTORS[module, name]
        if self._trust:
            return super().find_class(module, name)
        if name in _SAFE_TYPES.get(module, "").split():
            return getattr(import_module(module), name)
        if module == "builtins":
            builtin = getattr(builtins, name, None)
            if isinstance(builtin, type) and issubclass(builtin, BaseException):
                return builtin

        shown = clean(f"{module}.{name}", 200)
        raise JobError(
            f"the result contains {shown}, which could run code on this machine",
            hint="return plain data or, if you trust the nodes, call with trust=True; "
            "Fleet.results(NUMBER, trust=True) reads this one",
        )


class CallFailure:
    """A call that raised or has an unreadable result. `all` means that no call of the job could start."""

    def __init__(self, error: Exception, all: bool = False) -> None:
        self.error = error
        self.all = all


def read(log: Path, file: Path, trust: bool) -> list[Any]:
    """Return a value or a `CallFailure` for each completed call of a job. Raises JobError, OSError.

    The records are in the job's `log` if they are short, and otherwise in `file`. `trust` allows any class in them.
    """
    stream = _open_records(log, file)
    if stream is None:
        return []
    outcomes = []
    with stream:
        size = stream.seek(0, os.SEEK_END)
        offset = 0
        while offset + _LENGTH_BYTES < size:
            stream.seek(offset)
            (length,) = struct.unpack("<Q", stream.read(_LENGTH_BYTES))
            record_end = offset + _LENGTH_BYTES + length
            if length == 0 or record_end > size:
                break  # the job was terminated while writing this record
            outcomes.append(_read_outcome(stream, trust))
            offset = record_end
    return outcomes


def _read_tail(log: Path, size: int) -> bytes:
    """Return the last `size` bytes of a log, or b"" if there is no log."""
    try:
        with log.open("rb") as output:
            end = output.seek(0, os.SEEK_END)
            output.seek(max(0, end - size))
            return output.read()
    except FileNotFoundError:
        return b""


def read_last_line(log: Path) -> str:
    """Return the last line of a log that is not blank, sanitised, or "" if there is none."""
    for line in reversed(_read_tail(log, 4096).splitlines()):
        if line.strip():
            return clean(line, 500)
    return ""


def read_seconds(log: Path) -> float | None:
    """Return how long the calls of a timed job took, or None if its log does not say."""
    # The line looks like `gridtui-seconds:0.012345`.
    matches = re.findall(rb"\n%s([0-9]{1,9}\.[0-9]{6})\n" % SECONDS_MARK, _read_tail(log, _TAIL_BYTES))
    return float(matches[-1]) if matches else None


class Differences(NamedTuple):
    """How a job's surroundings differed from those of the caller."""

    imported_modules: list[str]
    """The caller's modules whose source it had to run again."""
    missing_paths: list[str]
    """The paths that the function has looked for in vain."""
    lost_settings: list[str]
    """The file and line of each statement that configures a package here, but has not run on the node."""
    written_paths: list[str]
    """The files that the function has written outside the job's directory."""
    unset_variables: list[str]
    """The environment variables that the function has looked for in vain."""
    copy_errors: list[str]
    """Why the calls of a bundle share their arguments."""


def read_differences(log: Path) -> Differences:
    """Read the marked lines at the end of a job's log."""
    tail = _read_tail(log, _TAIL_BYTES)

    def read_marked(mark: bytes) -> list[str]:
        """Return the rest of each complete line that begins with `mark`."""
        matches = re.findall(rb"\n%s([^\n]+)(?=\n)" % mark, tail)
        return [clean(text, 500) for text in matches[:MAX_MARKS]]

    return Differences(
        imported_modules=read_marked(IMPORTED_MARK),
        missing_paths=read_marked(MISSING_MARK),
        lost_settings=read_marked(SETTING_MARK),
        written_paths=read_marked(WRITTEN_MARK),
        unset_variables=read_marked(VARIABLE_MARK),
        copy_errors=read_marked(SHARED_MARK),
    )


def result_file(key: AttemptKey) -> str:
    """Return the name of a long result among the outputs."""
    return f"{RESULTS}/{key.id}.{key.attempt}"


def locate_file(logs: JobLogStore, key: AttemptKey, spec: Spec) -> Path:
    """Return the local path of a long result.

    The result of a job with a project is stored beside the job's log. Other results are among the job's outputs, and
    so is every result that an earlier release of gridtui has fetched.
    """
    folder_beside_log = logs.log(key).with_suffix("")  # the log's name without `.log`
    beside_log = folder_beside_log / result_file(key)
    if beside_log.exists():
        return beside_log
    return logs.outputs(key, spec) / result_file(key)


def read_inline(log: Path) -> bytes | None:
    """Return the short result in a log, in base64, or None if it has none. It takes precedence over the file."""
    _, mark, after_mark = _read_tail(log, _TAIL_BYTES).rpartition(b"\n" + MARK)
    if not mark:
        return None
    line = after_mark.partition(b"\n")[0]
    return line[: 2 * MAX_INLINE_BYTES]  # enough for any valid result, which base64 makes a third longer


def _open_records(log: Path, file: Path) -> BinaryIO | None:
    """Open a job's records, in its log or else in `file`. Return None if it has left none. Raises JobError."""
    try:
        inline = read_inline(log)
        if inline is not None:
            return io.BytesIO(base64.b64decode(inline, validate=True))
    except binascii.Error:
        raise JobError("the result is damaged") from None
    try:
        stream = file.open("rb")
    except FileNotFoundError:
        return None
    if os.fstat(stream.fileno()).st_size > MAX_RESULT_BYTES:
        stream.close()
        raise JobError(f"the result is larger than {MAX_RESULT_BYTES >> 30} GB", hint=f"it is stored in {file}")
    return stream


def _read_outcome(stream: BinaryIO, trust: bool) -> Any:
    """Read the pickle of one record, and return the call's value or a `CallFailure`.

    A record is `("result", value)`, or `(scope, pickled exception, summary, traceback)` for a failure. The scope is
    "all" if no call of the job could start. An exception that cannot be used here becomes a JobError with the summary.
    """
    try:
        # The record is untrusted, so the patterns check types too: `str(scope)` matches only a string.
        match _load(stream, trust):
            case str("result"), value:
                return value
            case str(scope), bytes(pickled_error), str(summary), str(traceback):
                error = _load_exception(pickled_error, trust) or JobError(clean(summary, 500))
            case _:
                raise JobError("the result is damaged")
    except JobError as unreadable:
        return CallFailure(unreadable)

    lines = [clean(line) for line in traceback.splitlines()]
    error.__cause__ = RemoteTraceback("\n" + "\n".join(lines))
    return CallFailure(error, all=scope == "all")


def _load_exception(data: bytes, trust: bool) -> Exception | None:
    """Unpickle an exception. Return None if its class is rejected, or would end this program or an iterator."""
    try:
        error = _load(io.BytesIO(data), trust)
    except JobError:
        return None
    if not isinstance(error, Exception) or isinstance(error, StopIteration):
        return None
    return error


def _load(stream: BinaryIO, trust: bool) -> Any:
    """Unpickle one value with the restricted unpickler. Every failure becomes a JobError."""
    try:
        return _RestrictedUnpickler(stream, trust).load()
    except JobError:
        raise
    except Exception as error:  # a hostile pickle may raise anything
        reason = clean(f"{type(error).__name__}: {error}", 300)
        raise JobError(f"cannot read the result: {reason}") from None
