"""Build the files that a call sends to nodes: the function, its arguments, and `on_node.py` with cloudpickle.

The caller's own modules are sent as code. Installed packages are sent by name and must exist on the nodes.
"""

from __future__ import annotations

import contextlib
import importlib
import importlib.util
import io
import linecache
import marshal
import pickle
import struct
import sys
import sysconfig
import threading
import zipfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from itertools import accumulate
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

import cloudpickle

from ...errors import UsageError
from ...model import clean
from .on_node import PAYLOAD_DIR, VERSION, WORKER_MODULE, find_code, is_importable, restore_code

COMMAND = (
    f'for python in {{}} python{VERSION} python3; do command -v "$python" >/dev/null && exec "$python" {PAYLOAD_DIR}/run; done\n'
    'echo "$GRIDTUI_NODE has no Python; fix: install python3 there, or choose other nodes with \\`where\\`" >&2\nexit 127'
)
"""The placeholder is for the interpreter of an environment, if any."""
WHERE = "has=python3"
BLOCK = 4 << 20
"""Maximum bytes of an arguments file that jobs share. Each job gets a copy of the whole file."""

_INSTALLED = tuple({sysconfig.get_path(name) + "/" for name in ("stdlib", "platstdlib", "purelib", "platlib")})
_pickling = threading.Lock()
_sources: dict[str, str] = {}
"""Sources of functions that were pickled, by their files."""
_specs: dict[str, object] = {}
"""`__spec__` of the caller's modules, to detect reloads."""

Call = tuple[Sequence[Any], Mapping[str, Any]]
"""Arguments by position and by name."""


def is_own(module: ModuleType) -> bool:
    """Return whether a module is the caller's own code (script, notebook, project file), which nodes lack."""
    name = module.__name__
    return name == "__main__" or not (
        name.partition(".")[0] in ("cloudpickle", "gridtui") or _is_installed(getattr(module, "__file__", None))
    )


@cache
def _is_installed(file: str | None) -> bool:
    if not file or not file.endswith(".py"):
        return True
    return file.startswith(_INSTALLED) or not {"site-packages", "dist-packages"}.isdisjoint(Path(file).parts)


def _find_own_modules() -> dict[str, ModuleType]:
    items = sys.modules.copy().items()
    return {name: module for name, module in items if getattr(module, "__name__", "") == name and is_own(module)}


@contextmanager
def send_own_code() -> Iterator[None]:
    """Pickle the caller's own modules by value within this context."""
    with _pickling:
        types = _find_own_modules()
        for name, module in types.items():
            if _specs.setdefault(name, module.__spec__) is not module.__spec__:
                _specs[name] = module.__spec__
                linecache.checkcache(module.__file__)
                _read_source.cache_clear()
                _reduce_code.cache_clear()
        known = cloudpickle.list_registry_pickle_by_value()
        own = [module for name, module in types.items() if name not in known]
        for module in own:
            cloudpickle.register_pickle_by_value(module)
        try:
            yield
        finally:
            for module in own:
                cloudpickle.unregister_pickle_by_value(module)


@cache
def _read_source(file: str) -> str:
    return "".join(linecache.getlines(file))


@cache
def _reduce_code(code: CodeType) -> tuple[Any, ...]:
    """Reduce a code object to its bytecode and its source location, which other Python versions need."""
    file, known = code.co_filename, False
    with contextlib.suppress(SyntaxError, ValueError):
        # The file may have been changed since it was loaded.
        known = find_code(_read_source(file), file, code.co_name, code.co_firstlineno) == [code]
    if known:
        _sources[file] = _read_source(file)
    return restore_code, (VERSION, marshal.dumps(code), file, code.co_name, code.co_firstlineno, known)


def _reduce_module(module: ModuleType) -> Any:
    if module.__name__ != "__main__" and is_own(module):
        return importlib.import_module, (module.__name__,)
    return cloudpickle.Pickler.dispatch_table[ModuleType](module)


class _ValuePickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Pickle the caller's functions and classes by value, because importing their module may need packages that nodes lack."""

    dispatch_table = cloudpickle.Pickler.dispatch_table.new_child({CodeType: _reduce_code, ModuleType: _reduce_module})


class _NamePickler(_ValuePickler):
    """Pickle them by name. This is the fallback for functions that use unpicklable globals, such as a lock."""

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, type | FunctionType) and is_importable(value) and value.__module__ != "__main__":
            return NotImplemented
        return super().reducer_override(value)


def pickle_value(value: Any, what: str) -> bytes:
    """Pickle a value for nodes. Raises UsageError."""
    for pickler in (_ValuePickler, _NamePickler):
        data = io.BytesIO()
        try:
            pickler(data, 5).dump(value)
            return data.getvalue()
        except Exception as caught:
            error = caught
    raise UsageError(
        f"cannot send {what} to nodes: {clean(str(error), 300) or type(error).__name__}",
        hint="open files, locks and connections within the function",
    ) from error


class PackedCalls(NamedTuple):
    """The pickled calls of one job."""

    call_count: int
    data: bytes


def pack_calls(bundle: Sequence[Call], first: int = 1) -> PackedCalls:
    """Pickle calls, numbered from `first` in error messages. Raises UsageError."""
    last = first + len(bundle) - 1
    return PackedCalls(
        len(bundle), pickle_value(bundle, f"item {first}" if last == first else f"items {first} to {last}")
    )


def pack_function(value: Any) -> bytes:
    """Build the file `function`: the Python version, modules and sources, then the function or None.

    Call it after `pack_calls`, which collects sources.
    """
    data = pickle_value(value, f"the function {getattr(value, '__name__', value)}")
    modules, sources = dict[str, tuple[str, bool]](), _sources.copy()
    for name, module in _find_own_modules().items():
        if name != "__main__":
            file = str(module.__file__)
            modules[name], sources[file] = (file, hasattr(module, "__path__")), _read_source(file)
            while name := name.rpartition(".")[0]:
                modules.setdefault(name, ("", True))  # a namespace package
    return pickle.dumps((VERSION, modules, sources), 5) + data


def pack_arguments(jobs: Iterable[PackedCalls], limit: float) -> Iterator[tuple[list[int], bytes]]:
    """Yield (calls per job, content) for each `arguments` file. A file exceeds the limit only if it serves a single job."""
    block: list[PackedCalls] = []
    size = 0
    for job in jobs:
        size += len(job.data)
        if block and size > limit:
            yield _join_block(block)
            block, size = [], len(job.data)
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
