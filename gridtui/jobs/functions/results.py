"""Unpickle results without letting a node run code on the controller.

A pickle can call anything that the unpickler resolves. Unless the caller trusts the nodes, this one resolves only plain standard types,
numeric arrays, exceptions and classes from the caller's own modules.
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
    "builtins": "Ellipsis NotImplemented bool bytearray bytes complex dict float frozenset int list object range set slice str tuple",
    "collections": "OrderedDict defaultdict deque",
    "datetime": "date datetime time timedelta timezone",
    "decimal": "Decimal",
}
"""Types implemented in C, whose attributes a pickle cannot modify."""


class JobError(EngineError):
    """A call has no result: its job was terminated, or the result is unreadable."""


class RemoteTraceback(Exception):
    """The traceback from the node, attached as the cause of the local exception."""


def _restore_array(dtype: str, shape: tuple[int, ...], is_array: bool, data: bytearray) -> Any:
    try:
        import numpy
    except ImportError:
        raise JobError("the result needs numpy, which is not installed", hint="pip install numpy") from None
    if not re.fullmatch(r"[<>|=][biufcSUmM][0-9]{0,9}(\[[0-9]{0,9}[A-Za-z]{1,2}\])?", dtype):
        raise JobError("the result is damaged: an array of an unknown type")
    array = numpy.ndarray(shape, numpy.dtype(dtype), data)
    return array if is_array else array[()]


def _restore_instance(module: str, name: str, by_new: bool, arguments: tuple[Any, ...]) -> Any:
    owner = sys.modules.get(module)
    kind: Any = owner if owner and is_own(owner) else None
    for part in name.split("."):
        kind = getattr(kind, part, None)
    if not isinstance(kind, type) or kind.__module__ != module:
        raise JobError(
            f"the result contains the class {clean(f'{module}.{name}', 200)}, which this program does not define"
        )
    return kind.__new__(kind, *arguments) if by_new else kind(*arguments)


_CONSTRUCTORS = {
    ("__main__", "restore_array"): _restore_array,
    ("__main__", "restore_instance"): _restore_instance,
    ("collections", "Counter"): lambda *arguments: Counter(*arguments),
    ("fractions", "Fraction"): lambda *arguments: Fraction(*arguments),
    ("pathlib", "PosixPath"): lambda *parts: Path(*parts),
    ("pathlib._local", "PosixPath"): lambda *parts: Path(*parts),
}
"""Functions that replace classes which a pickle could modify."""


class _RestrictedUnpickler(pickle.Unpickler):
    def __init__(self, file: BinaryIO, trust: bool) -> None:
        super().__init__(file)
        self._trust = trust

    def persistent_load(self, text: bytes) -> str:
        """Load a string in which the node has replaced the path of its copy of the project."""
        return str(text, "utf-8", "surrogatepass")

    def find_class(self, module: str, name: str) -> Any:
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
        raise JobError(
            f"the result contains {clean(f'{module}.{name}', 200)}, which could run code on this machine",
            hint="return plain data or, if you trust the nodes, call with trust=True; Fleet.results(NUMBER, trust=True) reads this one",
        )


class CallFailure:
    """A call that raised or has an unreadable result. `all` means that no call of the job could start."""

    def __init__(self, error: Exception, all: bool = False) -> None:
        self.error = error
        self.all = all


def read(log: Path, file: Path, trust: bool) -> list[Any]:
    """Return a value or a `CallFailure` for each completed call of a job. Raises JobError, OSError."""
    stream = _open_records(log, file)
    if stream is None:
        return []
    outcomes = []
    with stream:
        size = stream.seek(0, os.SEEK_END)
        offset = 0
        while offset + 8 < size:
            stream.seek(offset)
            (length,) = struct.unpack("<Q", stream.read(8))
            offset += 8 + length
            if not length or offset > size:
                break  # the job was terminated while writing this record
            outcomes.append(_read_outcome(stream, trust))
    return outcomes


def _read_tail(log: Path, size: int) -> bytes:
    try:
        with log.open("rb") as output:
            output.seek(max(0, output.seek(0, os.SEEK_END) - size))
            return output.read()
    except FileNotFoundError:
        return b""


def read_last_line(log: Path) -> str:
    """Return the last line of a log, sanitised."""
    return clean(next((line for line in reversed(_read_tail(log, 4096).splitlines()) if line.strip()), b""), 500)


def read_seconds(log: Path) -> float | None:
    """Return how long the calls of a timed job took."""
    matches = re.findall(rb"\n%s([0-9]{1,9}\.[0-9]{6})\n" % SECONDS_MARK, _read_tail(log, _TAIL_BYTES))
    return float(matches[-1]) if matches else None


class Differences(NamedTuple):
    """How a job's surroundings differed from those of the caller."""

    imported_modules: list[str]
    """The caller's modules whose source it had to run again."""
    missing_paths: list[str]
    lost_settings: list[str]
    """The file and line of each."""
    written_paths: list[str]
    """Files outside the job's directory."""
    unset_variables: list[str]
    copy_errors: list[str]
    """Why the calls of a bundle share their arguments."""


def read_differences(log: Path) -> Differences:
    tail = _read_tail(log, _TAIL_BYTES)

    def read_marked(mark: bytes) -> list[str]:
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
    """Return the path of a long result. That of a project is stored beside the log, unless an earlier release has fetched it."""
    stored = logs.log(key).with_suffix("") / result_file(key)
    return stored if stored.exists() else logs.outputs(key, spec) / result_file(key)


def read_inline(log: Path) -> bytes | None:
    """Return the short result in a log, in base64. It takes precedence over the file."""
    _, mark, line = _read_tail(log, _TAIL_BYTES).rpartition(b"\n" + MARK)
    return line.partition(b"\n")[0][: 2 * MAX_INLINE_BYTES] if mark else None


def _open_records(log: Path, file: Path) -> BinaryIO | None:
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
    try:
        match _load(stream, trust):
            case str("result"), value:
                return value
            case str(word), bytes(value), str(short), str(text):
                error = _load_exception(value, trust) or JobError(clean(short, 500))
            case _:
                raise JobError("the result is damaged")
    except JobError as unread:
        return CallFailure(unread)
    error.__cause__ = RemoteTraceback("\n" + "\n".join(clean(line) for line in text.splitlines()))
    return CallFailure(error, word == "all")


def _load_exception(data: bytes, trust: bool) -> Exception | None:
    """Unpickle an exception. Return None if its class is rejected, or would end this program or an iterator."""
    try:
        error = _load(io.BytesIO(data), trust)
    except JobError:
        return None
    return error if isinstance(error, Exception) and not isinstance(error, StopIteration) else None


def _load(stream: BinaryIO, trust: bool) -> Any:
    try:
        return _RestrictedUnpickler(stream, trust).load()
    except JobError:
        raise
    except Exception as error:  # a hostile pickle may raise anything
        raise JobError(f"cannot read the result: {clean(f'{type(error).__name__}: {error}', 300)}") from None
