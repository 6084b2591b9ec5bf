"""Build the files that a call sends to nodes: the function, its arguments, and `on_node.py` with cloudpickle.

`pickling.py` decides what the first two contain. Within its context `send_own_code`, pickles include the code of the
calling program. `Variables` are the environment variables that matter to the code in a pickle.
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
from pathlib import Path
from typing import Any, NamedTuple

import cloudpickle

from .on_node import PAYLOAD_DIR, VERSION, WORKER_MODULE
from .package_settings import list_package_settings
from .pickling import describe_modules, pickle_value, send_own_code
from .variables import Variables

COMMAND = (
    f"for python in {{}} python{VERSION} python3; do "
    f'command -v "$python" >/dev/null && exec "$python" {PAYLOAD_DIR}/run; '
    "done\n"
    'echo "$GRIDTUI_NODE has no Python; fix: install python3 there, or choose other nodes with \\`where\\`" >&2\n'
    "exit 127"
)
"""The command of a function's job, as the queue stores it and `job show` prints it.

It starts the payload with the first Python that the node has. The placeholder is for the interpreter of an environment,
if any.
"""
WHERE = "has=python3"
"""The selection of the nodes that can run functions."""
_OFFSET_BYTES = 8
_ZIP_TIME = (1980, 1, 1, 0, 0, 0)
"""A fixed time for the members of the zip file, so that it is the same each time."""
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
    what = f"item {first}" if last == first else f"items {first} to {last}"
    with send_own_code():
        pickled = pickle_value(bundle, what)
    return PackedCalls(len(bundle), pickled.data, pickled.variables)


def pack_function(function: Any) -> PackedFunction:
    """Pickle a function, unless it is already pickled. Pass None if each call has its own. Raises UsageError."""
    if isinstance(function, PackedFunction):
        return function
    if function is None:
        return PackedFunction("function", pickle.dumps(None), Variables())
    name = getattr(function, "__name__", "function")
    with send_own_code():
        name_in_errors = getattr(function, "__name__", function)
        pickled = pickle_value(function, what=f"the function {name_in_errors}")
    return PackedFunction(name, pickled.data, pickled.variables)


def build_function_file(function: PackedFunction, project_paths: Sequence[str] = ()) -> bytes:
    """Build the content of the file `function`, which is two pickles: a header, and then the function.

    The header has the Python version, the caller's modules with their sources and package settings, and the paths of
    the project. Call this after `pack_calls`, which collects sources.
    """
    with send_own_code():
        settings = list_package_settings()  # first, because it adds sources
        modules, loaded_names, sources = describe_modules()
        header = (VERSION, modules, loaded_names, sources, settings, list(project_paths))
        return pickle.dumps(header, protocol=5) + function.data


def pack_arguments(jobs: Iterable[PackedCalls], limit: float) -> Iterator[tuple[list[int], bytes]]:
    """Group the jobs' calls into `arguments` files, and yield (number of calls in each job, content) for each file.

    A file has more than `limit` bytes of calls only if it serves a single job.
    """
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
    """Return the number of calls in each job, and their `arguments` file.

    That file begins with a table of the offset of each job's pickle. The pickles follow.
    """
    offsets = []
    offset = _OFFSET_BYTES * len(block)
    for job in block:
        offsets.append(offset)
        offset += len(job.data)
    table = struct.pack(f"<{len(offsets)}Q", *offsets)
    pickles = [job.data for job in block]
    return [job.call_count for job in block], b"".join([table, *pickles])


@cache
def build_program() -> bytes:
    """Build the content of the file `run`: a zip file that Python can execute, with `on_node.py` and cloudpickle.

    It includes bytecode, which other Python versions ignore, because compiling cloudpickle takes as long as starting
    Python.
    """
    package = Path(cloudpickle.__path__[0])
    sources = {"__main__": Path(__file__).with_name("on_node.py")}
    sources |= {f"cloudpickle/{path.stem}": path for path in sorted(package.glob("*.py"))}
    sources[WORKER_MODULE] = sources["__main__"]  # a second copy, for the processes that `multiprocessing` spawns

    content = io.BytesIO()
    with zipfile.ZipFile(content, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, path in sources.items():
            source = path.read_bytes()
            code = marshal.dumps(compile(source, f"{name}.py", "exec", dont_inherit=True))
            # The header of a .pyc file (PEP 552): the magic number, the flags, and 8 bytes for a hash of the source.
            # The flags are 1, which means that the hash is not checked. So it can be zero.
            compiled = importlib.util.MAGIC_NUMBER + struct.pack("<I8x", 1) + code
            archive.writestr(zipfile.ZipInfo(f"{name}.py", _ZIP_TIME), source)
            archive.writestr(zipfile.ZipInfo(f"{name}.pyc", _ZIP_TIME), compiled)
    return content.getvalue()
