"""Run function calls on a node. This file is sent there and needs only Python 3.8.

It reads `.gridtui/function` and `.gridtui/arguments` (see `payload.py`) and writes one record per call: a length, then
a pickle. Short results go on the last line of the log, which saves a file transfer.

The "caller" is the program that has submitted the calls. Its own modules are not imported here. Each is an empty
`SentModule`, which the pickles fill. The "project" is the caller's folder, of which the job may have a copy. A "bundle"
is several calls in one job. Lines of the log that begin with a "mark" report to the caller.

Pickles refer to many functions here by name, and call them while they are loaded (`pickling.py`). Do not rename them.
"""

import base64
import builtins
import contextlib
import copy
import gc
import importlib
import io
import linecache
import marshal
import os
import pickle
import re
import struct
import sys
import threading
import time
import traceback
from enum import Enum
from functools import lru_cache, partial
from importlib.machinery import PathFinder
from importlib.util import find_spec, spec_from_loader
from multiprocessing.reduction import ForkingPickler
from pathlib import PosixPath
from types import CodeType, FunctionType, ModuleType
from typing import Any, BinaryIO, Dict, List, NamedTuple, Tuple  # for Python 3.8

PAYLOAD_DIR = ".gridtui"
RESULTS = ".gridtui-results"
MARK = b"gridtui-result:"
"""In the log, this precedes a short result."""
SECONDS_MARK = b"gridtui-seconds:"
"""This precedes the time that the calls took. Results must not contain it, because verification compares them."""
TIMED = "_GRIDTUI_TIMED"
"""If this variable is set, the log says how long the calls took."""
SEPARATE = "_GRIDTUI_SEPARATE"
"""If this variable is set, calls share no objects. In a bundle that the user asked for, they do, as in a pool."""
IMPORTED_MARK = b"gridtui-imported:"
"""This precedes a module that may lack the caller's changes."""
MISSING_MARK = b"gridtui-missing:"
"""This precedes a path that the function has looked for in vain."""
SETTING_MARK = b"gridtui-lost-setting:"
"""This precedes the file and line of a `PackageSetting` that was not repeated."""
WRITTEN_MARK = b"gridtui-written:"
"""This precedes a file that the function has written outside the job's directory."""
VARIABLE_MARK = b"gridtui-unset:"
"""This precedes an environment variable that the function has looked for in vain."""
SHARED_MARK = b"gridtui-shared:"
"""This precedes the reason why the calls of an automatic bundle could not get their own arguments."""
NUMBER_BYTES = 8
"""The size of a length or offset in our files, which have the format `<Q`."""
MAX_MARKS = 50
"""The most lines that the log gets for each mark."""
MAX_MARKED_BYTES = 500
MAX_INLINE_BYTES = 3000
"""The largest result that goes into the log. In base64 and with its mark, it fits in one atomic pipe write (4096)."""
EXIT_RAISED = 65
"""Exit status if a call raised an exception. The queue does not count it against the node."""

if sys.version_info < (3, 8):  # noqa: UP036 # the node's Python, not ours
    sys.exit(f"Python {sys.version.split()[0]} of this node is too old: functions need 3.8 or newer")


VERSION = "{}.{}".format(*sys.version_info)
MODULE_NAME = "gridtui.jobs.functions.on_node"
"""The name of this module on the controller."""
WORKER_MODULE = "gridtui_worker_main"
"""A copy of this file, which `multiprocessing` runs in the processes that it spawns."""
modules: Dict[str, Tuple[str, bool]] = {}
"""The caller's modules: (file, is a package) by name."""
loaded_names: Dict[str, List[str]] = {}
"""The attributes of those modules that the caller has loaded. Pickles set the ones that they need (`pickling.py`)."""
sources: Dict[str, str] = {"": ""}
"""The caller's source code by file."""
MODULE_MACHINERY = frozenset(
    ("__builtins__", "__cached__", "__file__", "__loader__", "__name__", "__path__", "__spec__")
)
"""Attributes that are never sent."""
script_globals: Dict[str, Any] = {"__name__": "__main__"}
"""The caller's `__main__`."""
sent_modules: Dict[str, ModuleType] = {}
"""The `SentModule`s that pickles fill, by name."""
imported_again: List[str] = []
"""The names of those whose source had to run after all, because an attribute was not sent."""
sentinels: Dict[int, object] = {}
"""The stand-ins for the caller's instances of plain `object`, by their address in the caller."""
initialised: List[bool] = []
"""Empty until `call_initialised` has run the initialiser."""
subclasses: List[type] = []
"""Keeps the subclasses that were sent alive: a class refers to its subclasses only weakly."""
# These lists collect what `write_marks` reports to the caller.
missing_paths: List[str] = []
lost_settings: List[str] = []
unset_variables: List[str] = []
copy_errors: List[str] = []
written_paths: List[str] = []
LOOKUP_MODULES = frozenset(("collections", "configparser", "genericpath", "glob", "os", "pathlib", "posixpath"))
"""Standard modules that look for files or variables on behalf of the code that calls them."""
UNWANTED_PATH = re.compile(r"^/(dev|proc|sys|run)/|^/tmp/(tmp|.*/)|/\.|/__pycache__/")
"""Devices, and the usual places of libraries' caches and temporary files."""


class PackageSetting(NamedTuple):
    """A statement at the top level of one of the caller's modules that changes an installed package."""

    place: str
    """File and line."""
    package: str
    is_needed: bool
    """If False, the setting matters only if loading the calls has imported the package."""
    is_optional: bool
    """Whether it may be lost without a warning."""
    code: str = ""
    """The statement with its imports. Empty if it cannot be repeated."""
    variables: bytes = b""
    """The pickled global variables of `code`."""


class ProjectPaths:
    """Translates paths between the caller's project and this job's copy of it."""

    def __init__(self) -> None:
        self.originals: List[str] = []
        """The caller's names of the project, the real path first. Empty without a project."""
        self.copy = ""
        """The directory in which the job has started."""
        self._translated: Dict[str, str] = {}
        """The caller's path for each result of `to_node`, so that it returns in its original spelling."""

    def to_node(self, path: str) -> str:
        """Return the path in the job's copy for a path in the caller's project. Other paths stay as they are."""
        for original in self.originals:
            if path == original or path.startswith(original + "/"):
                copied = self.copy + path[len(original) :]
                if not os.access(copied, os.F_OK) and os.access(path, os.F_OK):
                    return path  # it was not sent, but this node shares it
                self._translated[copied] = path
                return copied
        return path

    def to_caller(self, text: str) -> str:
        """Replace each path of the job's copy in a text with the path in the caller's project."""
        if not self.originals or self.copy not in text:
            return text
        if text in self._translated:
            return self._translated[text]
        whole_name = re.escape(self.copy) + r"(?![\w-])"  # not the beginning of a longer name
        # The replacement is a function, because `re.sub` would interpret the backslashes in a string.
        return re.sub(whole_name, lambda _: self.originals[0], text)


project = ProjectPaths()


class WatchedLookup:
    """Replaces a function such as `os.stat`, and notes the paths that the caller's code does not find.

    Otherwise `glob` and `exists` would silently give other answers than on the caller's machine.
    """

    def __init__(self, module: ModuleType, name: str) -> None:
        self.__wrapped__ = getattr(module, name)
        self.__module__ = module.__name__
        self.__name__ = self.__qualname__ = name

    def __reduce__(self) -> str:
        """Be pickled by name, like the original function."""
        return self.__name__

    def __call__(self, /, *arguments: Any, **keywords: Any) -> Any:
        """Call the original function, and note a path that the caller's code does not find or may not read."""
        # Listing the directory of a job without a project succeeds, but shows none of the caller's files.
        lists_job_directory = self.__name__ in ("listdir", "scandir") and is_job_directory(*arguments, **keywords)
        if lists_job_directory and is_own_lookup(sys._getframe(1)):
            note_missing(".")
        try:
            return self.__wrapped__(*arguments, **keywords)
        except (FileNotFoundError, PermissionError) as error:
            if isinstance(error.filename, (str, os.PathLike)) and is_own_lookup(sys._getframe(1)):
                with contextlib.suppress(OSError):  # the working directory is gone
                    note_missing(os.path.abspath(error.filename))
            raise


def is_job_directory(path: Any = ".") -> bool:
    """Whether `path` is the directory in which a job without a project has started. It has no files of the caller."""
    if project.originals or not isinstance(path, (str, os.PathLike)):
        return False
    with contextlib.suppress(OSError):  # the working directory is gone
        return os.path.abspath(path) == project.copy
    return False


def is_own_lookup(frame: Any) -> bool:
    """Whether the caller's own code, and not a library, looks for a file or variable in this stack frame.

    Libraries try many paths, which need not be the same on all machines.
    """
    # Go up the stack to the first frame outside `LOOKUP_MODULES`. That is the code that wants the answer.
    while frame.f_back:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package not in LOOKUP_MODULES:
            break
        frame = frame.f_back
    name = frame.f_globals.get("__name__")
    return name == "__main__" or name in modules


def note_missing(path: str) -> None:
    """Note a path that was not found. One within or beside the job's directory becomes relative to that."""
    if path.startswith(os.path.dirname(project.copy) + "/"):
        path = os.path.relpath(path, project.copy)
    if len(missing_paths) < MAX_MARKS and path not in missing_paths:
        missing_paths.append(path)


class WatchedEnvironment(os._Environ):  # type: ignore[type-arg]
    """The class of `os.environ`, changed to note the variables that the caller's code does not find.

    Their names may be computed, so the caller cannot know them in advance.
    """

    def __getitem__(self, name: str) -> Any:
        try:
            return super().__getitem__(name)
        except KeyError:
            if len(unset_variables) < MAX_MARKS and name not in unset_variables and is_own_lookup(sys._getframe(1)):
                unset_variables.append(name)
            raise


def watch_lookups() -> None:
    """Replace the standard functions that look for files and variables with ones that note what is missing."""
    os.environ.__class__ = WatchedEnvironment
    lookups = [(os, "stat"), (os, "lstat"), (os, "listdir"), (os, "scandir"), (io, "open"), (builtins, "open")]
    for module, name in lookups:
        watched = WatchedLookup(module, name)
        setattr(module, name, watched)
        # Code such as shutil asks these sets what a function can do.
        for supported in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
            if watched.__wrapped__ in supported:
                supported.add(watched)
        # Before Python 3.11, pathlib has its own references.
        accessor = getattr(sys.modules["pathlib"], "_NormalAccessor", None)
        if accessor and vars(accessor).get(name) is watched.__wrapped__:
            setattr(accessor, name, watched)


def note_written(event: str, arguments: Any) -> None:
    """An audit hook that notes the files which are written or moved to a place from which nobody will fetch them.

    The `arguments` of "open" are (path, mode, flags). Those of "os.rename" begin with (source, destination).
    """
    if event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR):
        path = arguments[0]
    elif event == "os.rename":
        path = arguments[1]
    else:
        return
    if isinstance(path, int) or len(written_paths) >= MAX_MARKS:
        return
    with contextlib.suppress(OSError, TypeError):  # the working directory is gone
        path = os.path.abspath(os.fsdecode(path))
        is_in_job = path.startswith(project.copy + "/")
        if not is_in_job and not UNWANTED_PATH.search(path) and path not in written_paths:
            written_paths.append(path)


class SentModule(ModuleType):
    """One of the caller's modules. Its source runs only if an attribute is needed that was not sent."""

    def __getattr__(self, name: str) -> Any:
        """Get an attribute that the caller's module has, but that was not sent. The source runs at most once."""
        is_unsent = name in loaded_names.get(self.__name__, ()) and name not in MODULE_MACHINERY
        if not is_unsent or self.__name__ in imported_again:
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        return import_attribute(_assignments=None, module_name=self.__name__, name=name)


class SentModuleFinder:
    """Imports the caller's own modules. It is both an `importlib.abc.MetaPathFinder` and a `Loader`."""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        """Take over the import of one of the caller's modules. None leaves the import to Python's other finders."""
        if name not in modules:
            return None
        if name not in loaded_names:  # the caller has not imported it, so it has no state that pickles would set
            folders = [os.getcwd()] if path is None else path
            if PathFinder.find_spec(name, folders):
                return None  # prefer the project's copy, which has the right `__file__`
        _, is_package = modules[name]
        return spec_from_loader(name, self, is_package=is_package)  # type: ignore[arg-type]

    def create_module(self, spec: Any) -> ModuleType:
        return SentModule(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        """Leave a module empty if the caller has loaded it, because the pickles fill it. Otherwise run its source."""
        file, _ = modules[module.__name__]
        module.__file__ = project.to_node(file)
        if module.__name__ in loaded_names:
            sent_modules[module.__name__] = module
        else:
            run_source(module)


def run_source(module: ModuleType) -> None:
    """Run the source of one of the caller's modules in `module`."""
    file, _ = modules[module.__name__]
    exec(compile(sources[file], file, "exec", dont_inherit=True), vars(module))  # noqa: S102


def get_module(name: str) -> ModuleType:
    return sent_modules.get(name) or importlib.import_module(name)


def get_globals(module: str, identity: Any = ()) -> Dict[str, Any]:
    """Return the global variables of one of the caller's modules.

    The script's variables also get `identity`, which has its `__file__` and `__package__`.
    """
    if module != "__main__":
        return vars(get_module(module))
    script_globals.update(identity)
    return script_globals


def set_global(module: str, name: str, value: Any) -> None:
    get_globals(module)[name] = value


def import_attribute(_assignments: Any, module_name: str, name: str) -> Any:
    """Get an attribute that was not sent by running its module's source. Those that were sent keep their values.

    `_assignments` is unused. It only makes the pickle set the variables that the source needs before this call.
    """
    module = get_module(module_name)
    if module_name not in imported_again:
        imported_again.append(module_name)
        sent = vars(module).copy()
        run_source(module)
        vars(module).update(sent)
    return getattr(module, name)


def ignore(*_arguments: Any) -> None:
    """Do nothing. A pickle calls this with values that matter only for the effects of loading them."""


def take_last(*values: Any) -> Any:
    """Return the last argument. A pickle uses this to make other calls before it loads that value."""
    return values[-1]


def keep_subclasses(classes: Any) -> None:
    """Keep sibling classes alive, and make their base's `__subclasses__()` list them in the order of `classes`."""
    subclasses.extend(classes)
    for kind in classes:
        with contextlib.suppress(TypeError, AttributeError):
            kind.__bases__ = kind.__bases__  # this moves it to the end of the subclasses of its bases


def repeat_setting(setting: PackageSetting) -> None:
    """Run a statement that configures a package, if it matters here. If that fails, note the setting as lost."""
    if not setting.is_needed and setting.package not in sys.modules:
        return
    if setting.code:
        with contextlib.suppress(Exception):
            variables = PayloadUnpickler(io.BytesIO(setting.variables)).load()
            exec(setting.code, variables)  # noqa: S102
            return
    if not setting.is_optional:
        lost_settings.append(setting.place)


def create_class(hooks: Any, create: Any, *arguments: Any) -> Any:
    """Create a class with `create(*arguments)`, without running `hooks` such as `__init_subclass__`.

    Each hook is a (class, method name). They have run for the original class, and their effects are sent. So they are
    removed from their classes while `create` runs, and put back afterwards.
    """
    hidden = [(owner, name, vars(owner)[name]) for owner, name in hooks if name in vars(owner)]
    for owner, name, _ in hidden:
        delattr(owner, name)
    try:
        return create(*arguments)
    finally:
        for owner, name, method in hidden:
            setattr(owner, name, method)


def load_for_version(version: str, native: bytes, portable: bytes) -> Any:
    """Load the pickle `native` if this Python has the caller's `version`, and otherwise the pickle `portable`."""
    data = native if version == VERSION else portable
    return PayloadUnpickler(io.BytesIO(data)).load()


def restore_cached(function: Any, parameters: Any) -> Any:
    """Wrap a function in an empty `lru_cache` with the caller's parameters."""
    return lru_cache(**parameters)(function)


def get_sentinel(address: int) -> object:
    """Return the one stand-in for the caller's `object()` at this address, for the function and its arguments alike."""
    return sentinels.setdefault(address, object())


def create_lock(kind: str) -> Any:
    """Create a new "Lock" or "RLock", since a lock cannot be pickled."""
    return getattr(threading, kind)()


class PayloadUnpickler(pickle.Unpickler):
    """Loads the caller's pickles. It translates the project's paths, and finds the functions of this file."""

    def persistent_load(self, path: bytes) -> str:
        """Load a string that the caller has marked as a possible absolute path."""
        return project.to_node(path.decode("utf-8", "surrogatepass"))

    def find_class(self, module: str, name: str) -> Any:
        """Return the class or function that a pickle names. Neither gridtui nor numpy 2 need be installed here."""
        if module == MODULE_NAME:
            return globals()[name]
        try:
            return super().find_class(module, name)
        except ModuleNotFoundError:
            if not module.startswith("numpy._core"):
                raise
            return super().find_class(module.replace("_core", "core", 1), name)  # its location in numpy 1


def restore_code(version: str, data: bytes, file: str, name: str, line: int, known: bool) -> CodeType:
    """Restore the code of the function `name` at `line` of `file`, from the bytecode `data` of the Python `version`.

    Bytecode from another version is unsafe to run, so then the source is compiled again. `known` says whether the
    caller has sent the source of `file`. Raises ValueError if that source is needed and lacks the function.
    """
    if version == VERSION:
        return marshal.loads(data)  # type: ignore[no-any-return]  # noqa: S302
    file = project.to_caller(file)  # the unpickler has translated the path, but `sources` has the caller's paths
    candidates = find_code(sources[file], file, name, line) if known else []
    if len(candidates) != 1:
        raise ValueError(f"no source of `{name}` in {file}")
    return candidates[0]


def find_code(source: str, file: str, name: str, line: int) -> List[CodeType]:
    """Compile a source, and return the code of each function in it that has this name and first line."""
    matches = []
    stack = [compile(source, file, "exec", dont_inherit=True)]
    while stack:
        code = stack.pop()
        if (code.co_name, code.co_firstlineno) == (name, line):
            matches.append(code)
        stack += [const for const in code.co_consts if isinstance(const, CodeType)]
    return matches


class ResultPickler(pickle.Pickler):
    """Pickles numeric arrays and instances of the caller's classes as data, which the caller's unpickler accepts."""

    def reducer_override(self, value: Any) -> Any:
        """Return how to pickle a value, like `__reduce__`, or NotImplemented for the usual way."""
        kind = type(value)
        if kind is PosixPath:
            return kind, (str(value),)  # as one string and not in parts, so that `persistent_id` can translate it
        numpy = sys.modules.get("numpy")
        if numpy and (kind is numpy.ndarray or isinstance(value, numpy.generic)):
            return reduce_array(value, numpy)
        if isinstance(value, type) or kind.__module__ == "builtins":
            return NotImplemented  # a class itself, or a value such as a list or a function
        if kind.__module__ not in modules and is_importable(kind):
            return NotImplemented  # the class of an installed package
        return reduce_instance(value)


def reduce_array(value: Any, numpy: Any) -> Any:
    """Reduce a numpy array or scalar to a call of `restore_array`. Return NotImplemented for records and objects."""
    if value.dtype.names or value.dtype.hasobject:
        return NotImplemented
    is_array = type(value) is numpy.ndarray
    flat_array = numpy.ascontiguousarray(value).reshape(-1)  # one dimension, in one block of memory
    raw_bytes = flat_array.view("u1")  # the same memory as unsigned bytes
    return restore_array, (value.dtype.str, value.shape, is_array, pickle.PickleBuffer(raw_bytes))


def reduce_instance(value: Any) -> Any:
    """Reduce an instance of one of the caller's classes to a call of `restore_instance`.

    To "reduce" is to describe for pickle how a value is rebuilt: (function, its arguments, perhaps a state and more).
    Returns NotImplemented if the class wants to be restored by a function of its own.
    """
    kind = type(value)
    if isinstance(value, Enum):  # Python 3.11.2 would reduce it to a call of getattr, which the caller rejects
        by_new = False  # calling the class with a value returns its member
        return restore_instance, (kind.__module__, kind.__qualname__, by_new, (value.value,))

    # Begin with the usual reduction, for pickle's protocol 4. The rest begins with the state, if there is one.
    factory, arguments, *rest = value.__reduce_ex__(4)
    # `copyreg.__newobj__` is the default factory. It calls only `__new__`, and not `__init__`.
    by_new = getattr(factory, "__name__", "") == "__newobj__"
    if by_new:
        arguments = arguments[1:]  # the first is the class
    elif factory is not kind:
        return NotImplemented

    state = rest[0] if rest else None
    # By default, the state of an instance with `__slots__` is a pair of dictionaries: (`__dict__`, slots).
    has_slots = isinstance(state, tuple) and len(state) == 2 and not hasattr(kind, "__setstate__")
    if has_slots:
        rest[0] = separate_slots(state)
    return (restore_instance, (kind.__module__, kind.__qualname__, by_new, arguments), *rest)


def separate_slots(state: Any) -> Any:
    """Return an instance's state, which is (`__dict__`, slots), without the slots in its first part.

    cloudpickle's copy of a class duplicates the slots in `__dict__`, which the original class may lack.
    """
    attributes = state[0] or {}
    slots = state[1] or {}
    others = {name: attributes[name] for name in attributes if name not in slots}
    return others or None, slots


class ProjectResultPickler(ResultPickler):
    """A `ResultPickler` that also turns paths in the job's copy of the project into those of the caller."""

    def persistent_id(self, value: Any) -> Any:
        """Return the translated bytes that replace a string in the pickle, or None to pickle the value as usual."""
        if type(value) is str and project.copy in value:
            return project.to_caller(value).encode("utf-8", "surrogatepass")
        return None


def dump_result(value: Any, stream: BinaryIO) -> None:
    pickler = ProjectResultPickler if project.originals else ResultPickler
    pickler(stream, protocol=5).dump(value)


def is_importable(kind: Any) -> bool:
    """Return whether a class or function can be found in its module. Those sent by value cannot."""
    target: Any = sys.modules.get(kind.__module__)
    for part in kind.__qualname__.split("."):
        target = getattr(target, "__dict__", {}).get(part)  # getattr could run the source of a SentModule
    return target is kind


def reduce_sent(_: Any, value: Any) -> Any:
    """Let `multiprocessing` pass the caller's functions and classes by name, although no module has them.

    This becomes the `reducer_override` of its pickler. NotImplemented leaves a value to the usual pickling.
    """
    if not isinstance(value, (type, FunctionType)):
        return NotImplemented
    if "<" in value.__qualname__:  # `<lambda>` or `<locals>`
        return NotImplemented
    is_from_caller = value.__module__ in ("__main__", *modules)
    if not is_from_caller or is_importable(value):
        return NotImplemented
    return find_sent, (value.__module__, value.__qualname__, id(value))


@lru_cache(maxsize=1000)
def find_sent(module: str, name: str, address: int) -> Any:
    """Find one of the caller's functions or classes among all objects of this `multiprocessing` worker.

    A copy would not do, because it would not see the globals that a pool's initialiser has set. If several have the
    name, prefer the one at `address` (a fork keeps addresses), and then one that was sent by value.
    """
    values = (value for value in gc.get_objects() if issubclass(type(value), (type, FunctionType)))
    matches = [value for value in values if value.__qualname__ == name and value.__module__ == module]
    return max(matches, key=lambda value: (id(value) == address, not is_importable(value)))


def restore_array(dtype: str, shape: Any, is_array: bool, data: Any) -> Any:
    """Stands in a pickled result for a numpy array. The caller runs its own version, in `results.py`."""


def restore_instance(module: str, name: str, by_new: bool, arguments: Any) -> Any:
    """Stands in a pickled result for an instance. The caller runs its own version, in `results.py`."""


def call_all(calls: Any) -> List[Any]:
    """Run a batch of joblib."""
    return [function(*arguments, **keywords) for function, arguments, keywords in calls]


def call_initialised(initialiser: Any, function: Any, /, *arguments: Any, **keywords: Any) -> Any:
    """Call `function`. If it is the first call of this process, call `initialiser` before it."""
    if not initialised:
        initialiser()
        initialised.append(True)
    return function(*arguments, **keywords)


def write_record(stream: BinaryIO, outcome: Any) -> None:
    """Append a record, which is a length and then `outcome` as a pickle. If that fails, append nothing and raise."""
    begin = stream.tell()
    try:
        stream.write(bytes(NUMBER_BYTES))  # room for the length
        dump_result(outcome, stream)
        end = stream.tell()
        stream.seek(begin)
        stream.write(struct.pack("<Q", end - begin - NUMBER_BYTES))
        stream.seek(end)
    except BaseException:
        stream.seek(begin)
        stream.truncate()
        raise


def write_failure(stream: BinaryIO, error: BaseException, all_calls: bool = False) -> None:
    """Print an exception, and append its record. `all_calls` means that no call of the job could start.

    The record has the exception both as a nested pickle and as text, because the caller may reject its class.
    """
    text = "".join(traceback.format_exception(type(error), error, error.__traceback__))
    sys.stderr.write(text)
    summary = "".join(traceback.format_exception_only(type(error), error)).strip()
    pickled = io.BytesIO()
    try:
        dump_result(error, pickled)
    except Exception:
        pickled = io.BytesIO()  # discard what was written; the caller then uses the summary

    scope = "all" if all_calls else "failed"  # the record's first field, which is "result" after a success
    heading = "job {GRIDTUI_JOB} on {GRIDTUI_NODE}:\n".format(**os.environ)
    write_record(stream, (scope, pickled.getvalue(), summary[:5000], heading + text[-50000:]))


def load_calls(directory: str) -> Any:
    """Load the payload, and yield three values: the caller's version of Python, the function, and this job's calls.

    The version comes first, so that it is known even if loading the rest fails. On the way, this sets up `project`,
    makes the caller's modules importable, and repeats the caller's `PackageSetting`s.
    """
    with open(f"{directory}/function", "rb") as file:
        # This file has two pickles: a header, and then the function.
        header = PayloadUnpickler(file).load()
        version, caller_modules, caller_names, caller_sources, settings, project_paths = header
        project.originals = project_paths
        yield version
        project.copy = os.path.dirname(os.path.abspath(directory))
        install_modules(caller_modules, caller_names, caller_sources)
        yield PayloadUnpickler(file).load()

    with open(f"{directory}/arguments", "rb") as file:
        # The jobs of an array share this file. It begins with the offset of each job's calls. Jobs count from 1.
        index = int(os.environ.get("GRIDTUI_INDEX", "1"))
        file.seek(NUMBER_BYTES * (index - 1))
        (offset,) = struct.unpack("<Q", file.read(NUMBER_BYTES))
        file.seek(offset)
        # The arguments may bring copies of the function's global variables, which must not replace the originals.
        with keep_globals():
            calls = PayloadUnpickler(file).load()

    with keep_globals():
        for fields in settings:
            repeat_setting(PackageSetting(*fields))
    yield calls


def install_modules(caller_modules: Any, caller_names: Any, caller_sources: Any) -> None:
    """Make the caller's modules known to imports, `multiprocessing` and tracebacks.

    The arguments fill `modules`, `loaded_names` and `sources`.
    """
    modules.update(caller_modules)
    loaded_names.update(caller_names)
    sources.update(caller_sources)
    sys.meta_path.insert(0, SentModuleFinder())
    ForkingPickler.reducer_override = reduce_sent  # type: ignore[method-assign]
    for file, text in sources.items():
        # An entry is (size, modification time, lines, path). Without a time, linecache does not look for the file.
        linecache.cache[file] = len(text), None, text.splitlines(keepends=True), file


@contextlib.contextmanager
def keep_globals() -> Any:
    """Undo each assignment to an existing global variable of the caller within this context. New variables stay."""
    namespaces = [script_globals, *map(vars, sent_modules.values())]
    originals = [namespace.copy() for namespace in namespaces]
    yield
    for namespace, original in zip(namespaces, originals):  # for Python 3.8
        namespace.update(original)


def copy_call(function: Any, call: Any) -> Any:
    """Return copies of a function and its arguments, so that what the call changes does not reach the next call.

    If they cannot be copied, note the reason and return the originals.
    """
    # This is the memo of `deepcopy`. An object in it counts as its own copy, and so keeps its identity.
    uncopied = {id(sentinel): sentinel for sentinel in sentinels.values()}
    if isinstance(function, partial) and function.func is call_initialised:
        initialiser = function.args[0]  # it runs only once, and its arguments may be large
        uncopied[id(initialiser)] = initialiser
    try:
        return copy.deepcopy((function, call), uncopied)
    except Exception as error:  # it holds a module or a stream, which a process pool would have refused
        if not copy_errors:
            copy_errors.append(repr(error))
        return function, call


def run(stream: BinaryIO) -> int:
    """Run this job's calls, write a record for each to `stream`, and return the exit status.

    If the payload cannot be loaded, one record stands for all calls. If the likely cause is another version of Python,
    the process exits with a message instead.
    """
    version = VERSION
    payload = load_calls(PAYLOAD_DIR)
    try:
        # The generator yields three values. Take the version separately, so that we have it if the rest fails.
        version = next(payload)
        function, calls = payload
    except Exception as error:
        if version != VERSION and not isinstance(error, ImportError):
            sys.exit(describe_wrong_version(version, error))
        write_failure(stream, error, all_calls=True)
        return 1

    is_timed = TIMED in os.environ
    # A single call shares its objects with no other. It is copied only if it is timed, so that the time includes that.
    needs_copies = SEPARATE in os.environ and (len(calls) > 1 or is_timed)
    watch_lookups()
    sys.addaudithook(note_written)

    status = 0
    began = time.monotonic()
    for call in calls:
        try:
            called, (arguments, keywords) = copy_call(function, call) if needs_copies else (function, call)
            if called is None:  # each call has its own function, as its first argument
                called, *arguments = arguments
            write_record(stream, ("result", called(*arguments, **keywords)))
        except BaseException as error:
            write_failure(stream, error)
            status = EXIT_RAISED
        stream.flush()  # preserve finished results if the job is killed

    if is_timed:
        sys.stdout.flush()
        os.write(1, b"\n%s%.6f\n" % (SECONDS_MARK, time.monotonic() - began))
    return status


def describe_wrong_version(needed: str, error: Exception) -> str:
    """Return the message for a function that cannot be loaded because the caller has another version of Python."""
    node = os.environ["GRIDTUI_NODE"]
    return (
        f"{node} has Python {VERSION}, and this function needs Python {needed} ({error}); "
        f"fix: install python{needed} there, choose other nodes with `where`, or call from Python {VERSION}"
    )


def list_remaining(paths: List[str]) -> List[str]:
    """Return the paths that still exist, and so were no temporary files."""
    return [path for path in paths if os.access(path, os.F_OK)]


def write_marks(log: int) -> None:
    """Report what differed from the caller's machine, in marked lines on the file descriptor `log`."""
    marked = {
        IMPORTED_MARK: imported_again,
        MISSING_MARK: missing_paths,
        SETTING_MARK: lost_settings,
        SHARED_MARK: copy_errors,
        VARIABLE_MARK: unset_variables,
        WRITTEN_MARK: list_remaining(written_paths),
    }
    for mark, texts in marked.items():
        for text in texts[:MAX_MARKS]:
            os.write(log, b"\n" + mark + os.fsencode(text)[:MAX_MARKED_BYTES] + b"\n")


def main() -> int:
    """Run the calls, leave their results in a file or in the log, and return the job's exit status."""
    # Imports look first in the zip file of this program, and then in the job's directory. Both paths must be absolute,
    # because the function may change the directory.
    sys.path[0] = os.path.abspath(sys.path[0])
    sys.path.insert(1, os.getcwd())
    sys.modules["__main__"].__spec__ = find_spec(WORKER_MODULE)  # `multiprocessing` runs this in new processes
    os.makedirs(RESULTS, exist_ok=True)  # a project may have it from an earlier call
    job = os.environ["GRIDTUI_JOB"]
    attempt = os.environ["GRIDTUI_ATTEMPT"]
    path = os.path.abspath(f"{RESULTS}/{job}.{attempt}")
    log = os.dup(1)  # standard output is the job's log; keep a copy, because the function may redirect it

    with open(path, "w+b") as stream:
        status = run(stream)
        size = stream.seek(0, os.SEEK_END)
        stream.seek(0)
        short_result = stream.read() if size <= MAX_INLINE_BYTES else b""

    sys.stdout.flush()
    sys.stderr.flush()
    write_marks(log)
    if short_result:
        os.write(log, b"\n" + MARK + base64.b64encode(short_result) + b"\n")
        os.unlink(path)  # the directory stays, because it is a required output
    return status


if __name__ == "__main__":
    sys.exit(main())
elif __name__ == "__mp_main__":  # in a process that `multiprocessing` has spawned
    loaded = list(load_calls(os.path.dirname(os.path.dirname(__file__))))  # for `find_sent`
