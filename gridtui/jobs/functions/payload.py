"""Build the files that a call sends to nodes: the function, its arguments, and `on_node.py` with cloudpickle.

`pickling.py` decides what the first two contain.
"""

from __future__ import annotations

import importlib.util
import io
import marshal
import pickle
import struct
import zipfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache
from itertools import accumulate
from pathlib import Path
from typing import Any, NamedTuple

import cloudpickle

from .on_node import PAYLOAD_DIR, VERSION, WORKER_MODULE
from .package_settings import list_package_settings
from .pickling import describe_modules, pickle_value, send_own_code
from .variables import Variables

COMMAND = (
    f'for python in {{}} python{VERSION} python3; do command -v "$python" >/dev/null && exec "$python" {PAYLOAD_DIR}/run; done\n'
    'echo "$GRIDTUI_NODE has no Python; fix: install python3 there, or choose other nodes with \\`where\\`" >&2\nexit 127'
)
"""The placeholder is for the interpreter of an environment, if any."""
WHERE = "has=python3"
BLOCK = 4 << 20
"""Maximum bytes of an arguments file that jobs share. Each job gets a copy of the whole file."""

Call = tuple[Sequence[Any], Mapping[str, Any]]
"""Arguments by position and by name."""


class PackedCalls(NamedTuple):
    """The pickled calls of one job."""

    call_count: int
    data: bytes
    variables: Variables


class PackedFunction(NamedTuple):
    """A pickled function, with the values that its variables had at that moment."""

    name: str
    data: bytes
    variables: Variables


def pack_calls(bundle: Sequence[Call], first: int = 1) -> PackedCalls:
    """Pickle calls, numbered from `first` in error messages. Raises UsageError."""
    last = first + len(bundle) - 1
    with send_own_code():
        pickled = pickle_value(bundle, f"item {first}" if last == first else f"items {first} to {last}")
    return PackedCalls(len(bundle), pickled.data, pickled.variables)


def pack_function(function: Any) -> PackedFunction:
    """Pickle a function, or None if each call has its own. Raises UsageError."""
    if isinstance(function, PackedFunction):
        return function
    if function is None:
        return PackedFunction("function", pickle.dumps(None), Variables())
    name = getattr(function, "__name__", "function")
    with send_own_code():
        pickled = pickle_value(function, f"the function {getattr(function, '__name__', function)}")
    return PackedFunction(name, pickled.data, pickled.variables)


def build_function_file(function: PackedFunction, project_paths: Sequence[str] = ()) -> bytes:
    """Build the file `function`: the Python version, modules, sources, settings and names of the project, then the function.

    Call it after `pack_calls`, which collects sources.
    """
    with send_own_code():
        settings = list_package_settings()  # first, because it adds sources
        return pickle.dumps((VERSION, *describe_modules(), settings, list(project_paths)), 5) + function.data


def pack_arguments(jobs: Iterable[PackedCalls], limit: float) -> Iterator[tuple[list[int], bytes]]:
    """Yield (calls per job, content) for each `arguments` file. A file exceeds the limit only if it serves a single job."""
    block: list[PackedCalls] = []
    size = 0
    for job in jobs:
        size += len(job.data)
        if block and size > limit:
            yield _join_block(block)
            block = []
            size = len(job.data)
        block.append(job)
    if block:
        yield _join_block(block)


def _join_block(block: list[PackedCalls]) -> tuple[list[int], bytes]:
    """Build a table of offsets, followed by the data."""
    offsets = list(accumulate((len(job.data) for job in block[:-1]), initial=8 * len(block)))
    data = b"".join((struct.pack(f"<{len(offsets)}Q", *offsets), *(job.data for job in block)))
    return [job.call_count for job in block], data


@cache
def build_program() -> bytes:
    """Build the file `run`, an executable zip.

    It includes bytecode, which other Python versions ignore, because compiling cloudpickle takes as long as starting Python.
    """
    package = Path(cloudpickle.__path__[0])
    sources = {"__main__": Path(__file__).with_name("on_node.py")}
    sources |= {f"cloudpickle/{path.stem}": path for path in sorted(package.glob("*.py"))}
    content = io.BytesIO()
    sources[WORKER_MODULE] = sources["__main__"]
    with zipfile.ZipFile(content, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, path in sources.items():
            source = path.read_bytes()
            code = marshal.dumps(compile(source, f"{name}.py", "exec", dont_inherit=True))
            # flags=1: unchecked hash-based pyc (PEP 552)
            compiled = importlib.util.MAGIC_NUMBER + struct.pack("<I8x", 1) + code
            for suffix, data in (("py", source), ("pyc", compiled)):
                archive.writestr(zipfile.ZipInfo(f"{name}.{suffix}", (1980, 1, 1, 0, 0, 0)), data)
    return content.getvalue()
