"""Pickle values together with the caller's own code, in the state that this code has now.

Installed packages are sent by name. The caller's own modules are not imported on the node: that would undo `config.RATE
= 0.1`, and may need packages or files that the node lacks. Each becomes an empty module there, which gets the
attributes that the sent code mentions.

The "script" is the caller's `__main__`. The "home" of a function is the module whose global variables it uses. A
"reduction" is what `__reduce__` returns: a function that recreates the value, its arguments, and perhaps a state. A
`reducer_override` returns one, or NotImplemented for the usual pickling. The functions of `on_node` in a reduction run
on the node, while it loads the pickle.

The "caller" is the program that submits the calls. A function or class is sent "by value" if the pickle has its code,
and "by name" if the node imports it. `References` has what some code mentions: `names` (global variables and
attributes), `globals` (only the former, with built-in functions), `strings`, `imports`, `values` (names that are used
without an attribute after them) and `iterated` (global variables whose items are taken in order).
"""

from __future__ import annotations

import contextlib
import dataclasses
import decimal
import importlib.util
import inspect
import io
import linecache
import marshal
import pickle
import sys
import sysconfig
import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from functools import cache, lru_cache
from importlib.machinery import PathFinder
from pathlib import Path, PosixPath
from types import CodeType, FunctionType, LazyImportType, ModuleType
from typing import Any, NamedTuple

import cloudpickle

from ...errors import UsageError
from ...model import clean
from . import on_node
from .references import References, find_references
from .variables import Variables, choose_variables

_INSTALLED = tuple({sysconfig.get_path(name) + "/" for name in ("stdlib", "platstdlib", "purelib", "platlib")})
"""The folders of the standard library and of installed packages."""
_READS_ANY_GLOBAL = frozenset(("globals", "eval", "exec"))
_IMPORTS_BY_TEXT = frozenset(("import_module", "__import__", "modules"))
"""Names with which code gets a module from a string. The last is that of `sys.modules`."""
_READS_COMMAND_LINE = frozenset(("argv", "parse_args", "parse_known_args"))
_PER_PROCESS = (("os", "environ"), ("random", "_inst"), ("numpy.random.mtrand", "_rand"))
"""Objects of which each process has its own, as (module, attribute). They are not sent.

With a copy, `from random import random` would give all jobs the same numbers.
"""
_GENERATORS = frozenset(("random.Random", "itertools.count", "numpy.Generator", "numpy.RandomState", "torch.Generator"))
"""Types whose state has to advance from call to call, by top-level package and name."""
_SOURCES_OF_ENTROPY = ("getpid", "time", "time_ns", "urandom")
"""Functions from which a seed differs in each job."""
_LOCKS = {type(threading.Lock()): "Lock", type(threading.RLock()): "RLock"}
_CACHED_FUNCTION = type(cache(len))
"""The class of a function that is decorated with `cache` or `lru_cache`."""
_MAX_PATH = 4096
_FULL_REDUCTION_LENGTH = 6
"""The length of cloudpickle's reduction of a function or class that it sends by value."""
_DECIMAL_DEFAULTS = decimal.Context(
    prec=28,
    rounding=decimal.ROUND_HALF_EVEN,
    Emin=-999999,
    Emax=999999,
    capitals=1,
    clamp=0,
    flags=[],
    traps=[decimal.InvalidOperation, decimal.DivisionByZero, decimal.Overflow],
)

MAX_DOUBLED_BYTES = 1 << 20
"""A larger pickle gets no second form for other Python versions."""

_pickling = threading.RLock()
_own_modules: dict[str, ModuleType] = {}
"""The caller's modules. `send_own_code` finds them once, because that takes longer than pickling a small value."""
_sources: dict[str, str] = {}
"""Sources of pickled functions, and of the modules that these import, by their files."""
_unloaded: dict[str, tuple[str, bool]] = {}
"""The caller's modules that only pickled functions import: (file, is a package) by name."""
_imported_packages: set[str] = set()
"""The packages that pickled functions import when they run."""
_warnings: set[str] = set()
"""Why the pickled functions may give other results on a node."""
_specs: dict[str, object] = {}
"""`__spec__` of the caller's modules, to detect reloads."""


def is_own(module: ModuleType) -> bool:
    """Return whether a module is the caller's own code (script, notebook, project file), which nodes lack."""
    return module.__name__ == "__main__" or _is_own_file(module.__name__, getattr(module, "__file__", None))


@cache
def _is_own_file(module_name: str, file: str | None) -> bool:
    """Whether a module's file is Python source outside the standard library and the installed packages."""
    if not file or not file.endswith(".py"):
        return False
    package = module_name.partition(".")[0]
    if package in ("cloudpickle", "gridtui") or file.startswith(_INSTALLED):
        return False
    return {"site-packages", "dist-packages"}.isdisjoint(Path(file).parts)


def _list_parents(name: str) -> list[str]:
    """Return the packages above a module: `a` and `a.b` for `a.b.c`."""
    parts = name.split(".")
    return [".".join(parts[:count]) for count in range(1, len(parts))]


def _find_all_parents(names: Iterable[str]) -> set[str]:
    """Return the packages above any of these modules."""
    parents: set[str] = set()
    for name in names:
        parents.update(_list_parents(name))
    return parents


def _find_own_modules() -> dict[str, ModuleType]:
    """Return the caller's modules that are loaded, with the folders without `__init__.py` that contain them."""
    # Leave out the entries of `sys.modules` that are only a second name for a module.
    loaded = {name: module for name, module in sys.modules.copy().items() if getattr(module, "__name__", "") == name}
    own = {name: module for name, module in loaded.items() if is_own(module)}
    for name in _find_all_parents(own):
        if name in loaded and not getattr(loaded[name], "__file__", None):
            own[name] = loaded[name]
    return own


def _resolve_lazy_imports(modules: Iterable[ModuleType]) -> bool:
    """Carry out the lazy imports of these modules, which cannot be pickled. Return whether any succeeded."""
    has_resolved = False
    for module in modules:
        for name, value in vars(module).copy().items():
            if type(value) is LazyImportType:
                with contextlib.suppress(Exception):  # it matters only if the code that is sent uses this name
                    vars(module)[name] = value.resolve()
                    has_resolved = True
    return has_resolved


@contextmanager
def send_own_code() -> Iterator[None]:
    """Pickle the caller's own modules by value within this context. It can be nested."""
    with _pickling:
        is_nested = bool(_own_modules)  # only the outermost context fills and clears it
        if is_nested:
            yield
            return
        modules = _find_own_modules()
        while _resolve_lazy_imports(modules.values()):
            modules = _find_own_modules()
        _forget_reloaded_sources(modules)
        already_registered = cloudpickle.list_registry_pickle_by_value()
        to_register = [module for name, module in modules.items() if name not in already_registered]
        for module in to_register:
            cloudpickle.register_pickle_by_value(module)
        _own_modules.update(modules)
        try:
            yield
        finally:
            _own_modules.clear()
            for module in to_register:
                cloudpickle.unregister_pickle_by_value(module)


def _forget_reloaded_sources(modules: dict[str, ModuleType]) -> None:
    """Clear the caches of source code if a module was reloaded since the last call. That gives it a new `__spec__`."""
    for name, module in modules.items():
        previous_spec = _specs.setdefault(name, module.__spec__)
        if previous_spec is not module.__spec__:
            _specs[name] = module.__spec__
            linecache.checkcache(_get_file(module))
            _read_source.cache_clear()
            _reduce_code.cache_clear()


def describe_modules() -> tuple[dict[str, tuple[str, bool]], dict[str, list[str]], dict[str, str]]:
    """Describe the caller's modules for the node, for all that has been pickled so far. Needs `send_own_code`.

    Returns three dictionaries: (file, is a package) by module, the names of the attributes by module, and source code
    by file. They become `modules`, `loaded_names` and `sources` in `on_node.py`.
    """
    modules = _unloaded.copy()
    loaded_names = {}
    sources = _sources.copy()
    for name, module in _own_modules.items():
        if name != "__main__":
            file = _get_file(module)
            modules[name] = file, hasattr(module, "__path__")
            loaded_names[name] = list(vars(module))
            sources[file] = _read_source(file)
    for parent in _find_all_parents(modules):
        modules.setdefault(parent, ("", True))  # a namespace package
    return modules, loaded_names, sources


def describe_program() -> tuple[dict[str, ModuleType], dict[str, str], set[str]]:
    """Return the caller's modules, their sources, and the packages that pickled functions import."""
    sources = {name: _read_source(_get_file(module)) for name, module in _own_modules.items()}
    return _own_modules, sources, _imported_packages


def check_initialiser(initialiser: Any) -> None:
    """Note a warning if an executor's initialiser sets a fixed seed for random numbers.

    A process pool runs it only once per worker, but here every job runs it.
    """
    names = {getattr(initialiser, "__name__", "")}
    if isinstance(initialiser, FunctionType):
        names |= find_references(initialiser.__code__).names
    sets_seed = any("seed" in name.lower() for name in names)
    if sets_seed and names.isdisjoint(_SOURCES_OF_ENTROPY):
        _warnings.add(
            "the initializer sets its seed in every job, so they may all draw the same numbers; "
            "fix: set the seed within the function, from its arguments"
        )


def take_warnings() -> list[str]:
    """Return and forget the warnings that were noted since the last call. Another thread may be adding more."""
    taken = sorted(_warnings.copy())
    _warnings.difference_update(taken)
    return taken


def _get_file(module: ModuleType) -> str:
    return getattr(module, "__file__", None) or ""


@cache
def _read_source(file: str) -> str:
    return "".join(linecache.getlines(file))


@lru_cache(maxsize=256)
def _find_source_references(source: str) -> References:
    """Return what the source of a module refers to. That is nothing if it does not compile."""
    try:
        return find_references(compile(source, "<module>", "exec", dont_inherit=True))
    except SyntaxError, ValueError:  # the node reports it, if the import happens
        return References()


def _locate_unloaded(name: str) -> tuple[str, bool] | None:
    """Return the file of one of the caller's modules and whether it is a package, without importing anything.

    Returns None if there is no such module, or if it belongs to an installed package.
    """
    # For `a.b`, find `a` in `sys.path`, and then `b` in the folders of the package `a`.
    folders: list[str] | None = None  # None stands for `sys.path`
    spec = None
    for part in name.split("."):
        spec = PathFinder.find_spec(part, folders)
        if spec is None:
            return None
        folders = list(spec.submodule_search_locations or ())
    if spec and spec.origin and _is_own_file(name, spec.origin):
        is_package = bool(folders)
        return spec.origin, is_package
    return None


@cache
def _reduce_code(code: CodeType) -> tuple[Any, ...]:
    """Reduce a code object to its bytecode and its source location.

    A node with another version of Python has to compile the source. So the file is added to `_sources`, if it still
    compiles to exactly this code.
    """
    file = code.co_filename
    has_source = False
    with contextlib.suppress(SyntaxError, ValueError):
        # Compile the file again, and list the functions with this name and line. There must be exactly one, with the
        # same code. The file may have changed since it was loaded, and two lambdas can share a line.
        matches = on_node.find_code(_read_source(file), file, code.co_name, code.co_firstlineno)
        has_source = matches == [code]
    if has_source:
        _sources[file] = _read_source(file)
    arguments = (on_node.VERSION, marshal.dumps(code), file, code.co_name, code.co_firstlineno, has_source)
    return on_node.restore_code, arguments


class _NodeCall:
    """Stands in a pickle for the result of a call that the node makes while it loads the pickle."""

    def __init__(self, function: Any, *arguments: Any) -> None:
        self._function = function
        self._arguments = arguments

    def __reduce__(self) -> tuple[Any, ...]:
        return self._function, self._arguments


class _Step:
    """A part of a pickle that is computed late: it calls a function when the pickler gets this far.

    The function's result is pickled. The node loads it, which may make calls there, and then discards it.
    """

    def __init__(self, function: Callable[[], object]) -> None:
        self._function = function

    def __reduce__(self) -> tuple[Any, ...]:
        return on_node.ignore, (self._function(),)


class _CodePickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Pickles functions, classes and the standard objects that cloudpickle gets wrong."""

    dispatch_table = cloudpickle.Pickler.dispatch_table.new_child({CodeType: _reduce_code})

    def __init__(self, file: io.BytesIO, is_lenient: bool) -> None:
        """`is_lenient` allows two substitutes for what cannot be pickled.

        A lock becomes a new lock on the node. For any other global variable that cannot be pickled, the node runs the
        source of the variable's module.
        """
        super().__init__(file, protocol=5)
        self._is_lenient = is_lenient
        self._per_process: dict[int, tuple[ModuleType, str]] = {}
        """The module and attribute of each object of `_PER_PROCESS`, by the object's id."""
        for module_name, attribute in _PER_PROCESS:
            if module_name in sys.modules:
                module = sys.modules[module_name]
                value = vars(module).get(attribute)
                self._per_process[id(value)] = (module, attribute)

    def reducer_override(self, value: Any) -> Any:
        """Return the reduction of a value. What has no special case here is left to cloudpickle."""
        kind = type(value)
        if id(value) in self._per_process:
            return getattr, self._per_process[id(value)]  # the node takes its own from the module
        if kind is PosixPath:
            return kind, (str(value),)  # as one string and not in parts, so that `persistent_id` sees the path
        if kind is object:  # as in `MISSING = object()`; it must stay one object on the node, even across pickles
            return on_node.get_sentinel, (id(value),)
        if kind is _CACHED_FUNCTION and value.__module__ in _own_modules:
            if value.cache_info().currsize:
                _warnings.add(
                    f"nodes do not get the cached results of {value.__qualname__}, and call it again; "
                    "fix: if it may return something else there, pass its result as an argument"
                )
            return on_node.restore_cached, (value.__wrapped__, value.cache_parameters())
        if kind is LazyImportType:  # this import has failed, so raise its error again
            return on_node.take_last, (value.resolve(),)
        if kind in _LOCKS and self._is_lenient:
            return on_node.create_lock, (_LOCKS[kind],)
        return super().reducer_override(value)


def _is_own_module(value: Any) -> bool:
    """Whether a value is one of the caller's modules, other than the script."""
    return isinstance(value, ModuleType) and value.__name__ != "__main__" and _own_modules.get(value.__name__) is value


def _find_home(function: Any) -> ModuleType | None:
    """Return the caller's module whose global variables a function uses, or None for any other value."""
    if not isinstance(function, FunctionType):
        return None
    module = _own_modules.get(function.__globals__.get("__name__", ""))
    return module if module and vars(module) is function.__globals__ else None


def _find_exporting_module(value: FunctionType | type) -> ModuleType | None:
    """Return the caller's module that has a function or class under its own name, or None if there is none."""
    module = _own_modules.get(value.__module__)
    if module is not None and vars(module).get(value.__qualname__) is value:
        return module
    return None


def _warn_of_function(
    function: FunctionType, references: References, home: ModuleType, used_globals: dict[str, Any]
) -> None:
    """Note a warning for each use of global variables that may give other results on a node."""
    if _inspects_script(references, home, used_globals):
        _warnings.add(
            f"{function.__qualname__} looks into the script by computed names, but nodes get only what the code names; "
            "fix: put these values into a dictionary, or into a module"
        )
    for name in references.iterated:
        if _has_random_order(vars(home).get(name)):
            _warnings.add(f"the set {name} has another order in each job; fix: use sorted({name}), or a list")


def _inspects_script(references: References, home: ModuleType, used_globals: dict[str, Any]) -> bool:
    """Whether a function may read a variable of the script by a computed name, so that the variable is not sent.

    `references` and `used_globals` are those of the function. `globals()["NAME"]` is fine, because it names one.
    """
    script = sys.modules["__main__"]
    is_in_script = home is script
    if "__main__" in references.imports or any(value is script for value in used_globals.values()):
        return True  # it has the script as a module object
    if is_in_script and not references.globals.isdisjoint(("eval", "exec")):
        return True
    if "modules" in references.names:  # sys.modules["__main__"] or sys.modules[__name__]
        return "__main__" in references.strings or (is_in_script and "__name__" in references.globals)
    calls_globals = is_in_script and "globals" in references.globals
    return calls_globals and references.strings.isdisjoint(vars(script))


def _has_random_order(value: Any) -> bool:
    """Whether it is a set with strings, whose hashes differ between processes unless these are forked."""
    return isinstance(value, set | frozenset) and len(value) > 1 and any(isinstance(item, str) for item in value)


def _holds_generator(value: Any) -> bool:
    """Whether a value is a random generator or a counter, or is an instance of the caller's classes that has one."""
    candidates = [value]
    is_own_instance = type(value).__module__ in _own_modules and not isinstance(value, type)
    if is_own_instance:
        candidates += getattr(value, "__dict__", {}).values()

    for candidate in candidates:
        kind = type(candidate)
        package = str(kind.__module__).partition(".")[0]
        if f"{package}.{kind.__name__}" in _GENERATORS:
            return True
    return False


def _list_creation_hooks(kind: type) -> list[tuple[type, str]]:
    """Return the caller's methods that run when this class is created, as (class, name).

    They often add the new class to a registry.
    """
    hooks = [(base, "__init_subclass__") for base in kind.__mro__[1:]]
    for metaclass in inspect.getmro(type(kind)):
        hooks += [(metaclass, "__new__"), (metaclass, "__init__")]
    return [(owner, name) for owner, name in hooks if owner.__module__ in _own_modules and name in vars(owner)]


def _list_own_subclasses() -> list[list[type]]:
    """Return a list of the caller's direct subclasses for each of the caller's classes that has any.

    All classes count, not only those that the function uses, because an argument may bring any of them.
    """
    unvisited: list[type] = []
    for module in _own_modules.values():
        values = vars(module).copy().values()
        # Unlike `isinstance(value, type)`, this test cannot be misled by an object that overrides `__class__`.
        unvisited += [value for value in values if issubclass(type(value), type) and value.__module__ in _own_modules]

    families: dict[int, list[type]] = {}  # the subclasses, by the id of their base
    while unvisited:
        base = unvisited.pop()
        if id(base) not in families:
            subclasses: list[type] = type.__subclasses__(base)  # `base.__subclasses__()` fails for a metaclass
            families[id(base)] = [kind for kind in subclasses if kind.__module__ in _own_modules]
            unvisited += families[id(base)]
    return [family for family in families.values() if family]


def _add_decimal_context(value: Any) -> Any:
    """Return what to pickle for `value`, so that the node also uses the caller's precision and rounding of decimals."""
    context = decimal.getcontext().copy()
    context.clear_flags()
    if repr(context) == repr(_DECIMAL_DEFAULTS):  # `==` would compare the contexts only by identity
        return value
    # The node loads the arguments in order. So it sets the context first, and `take_last` then returns the value.
    return _NodeCall(on_node.take_last, _NodeCall(decimal.setcontext, context), value)


def _add_steps(creation: tuple[Any, tuple[Any, ...]], *steps: Any) -> tuple[Any, ...]:
    """Return a reduction that creates an object with the (function, arguments) `creation`, and then loads `steps`.

    The steps are pickled as the object's state, so they can refer to it. The node discards that state.
    """
    create, arguments = creation
    # The parts are: function, arguments, state, items of a list, items of a dictionary, function that sets the state.
    return create, arguments, steps, None, None, on_node.ignore


class _TrialPickler(_CodePickler):
    """Finds out whether one value can be pickled, apart from the global variables that its code uses."""

    def reducer_override(self, value: Any) -> Any:
        if _is_own_module(value):
            return str, ()  # an empty string in its place
        if _find_home(value):  # it is one of the caller's functions
            reduced = super().reducer_override(value)
            _get_globals(reduced).clear()
            return reduced
        return super().reducer_override(value)


class _DataPickler(_CodePickler):
    """Finds out whether a value can be pickled, apart from all code."""

    def reducer_override(self, value: Any) -> Any:
        # The class `str` is exempt because the replacement refers to it, and would be replaced again without end.
        if isinstance(value, FunctionType | ModuleType | type) and value is not str:
            return str, ()  # an empty string in its place
        return super().reducer_override(value)


def _get_globals(reduced_function: tuple[Any, ...]) -> dict[str, Any]:
    """Return the global variables in cloudpickle's reduction of a function."""
    state = reduced_function[2]  # a reduction is (function, arguments, state, ...)
    _, slots = state  # the function's `__dict__`, and its special attributes
    return slots["__globals__"]  # type: ignore[no-any-return]


class _StatePickler(_CodePickler):
    """The pickler for what is sent. It adds the attributes of the caller's modules that the pickled code can reach.

    It reads the bytecode of each function that it pickles, and collects the names there in `references`.
    """

    def __init__(self, file: io.BytesIO, is_lenient: bool, from_source: Collection[str] = ()) -> None:
        """The node gets the classes of the modules `from_source` by running their source."""
        super().__init__(file, is_lenient)
        self._from_source = from_source
        self.references = References()
        self.unportable: set[str] = set()
        """The modules of which a dataclass or named tuple was pickled.

        Their generated methods have no source, so no other version of Python can load them.
        """
        self._aliases: dict[ModuleType, set[str]] = defaultdict(set)
        """The modules that the code can reach, and its names for them."""
        self._whole: set[ModuleType] = set()
        """Modules of which any attribute may be read."""
        self._sent: dict[ModuleType, set[str]] = defaultdict(set)
        """The attributes of each module that are already in the pickle."""
        self._scanned: set[str] = set()
        """The modules whose whole source has been followed."""
        self._open_classes = 0
        """The number of classes whose attributes are being pickled."""
        self._waiting: list[tuple[ModuleType, str]] = []
        """Global variables that are sent only once those classes are complete, because they may hold an instance."""
        self._has_subclasses = False
        """Whether the subclasses of the caller's classes are already in the pickle."""

    def persistent_id(self, value: Any) -> bytes | None:
        """Mark each string that may be an absolute path, by returning it as bytes. Pickle calls this for every value.

        If a marked path is inside the project, the node replaces it with the path in its own copy of the project.
        """
        if type(value) is str and value.startswith("/") and len(value) < _MAX_PATH:
            return value.encode("utf-8", "surrogatepass")
        return None

    def reducer_override(self, value: Any) -> Any:
        """Return the reduction of a value. For the caller's code, it also has the variables that this code needs."""
        # `_prepare_attribute` replaces a module that is in a global variable. One that arrives here is held elsewhere,
        # as in an argument. The code's name for it is unknown, so all its attributes are sent.
        if _is_own_module(value):
            self._reach_whole(value)
            return _add_steps((on_node.get_module, (value.__name__,)), _Step(self._assign_variables))
        if not isinstance(value, FunctionType | type):
            return super().reducer_override(value)

        module = _find_exporting_module(value)
        if module and module.__name__ != "__main__":  # the node could get the value by running this module's source
            is_class = isinstance(value, type)
            needs_source = is_class and module.__name__ in self._from_source
            if needs_source or not self._can_send(value):
                import_call = self._import_on_node(module, value.__qualname__)
                return import_call.__reduce__()  # this method must return a reduction, and not an object to pickle
            # A class with `_fields` is a named tuple.
            if is_class and (dataclasses.is_dataclass(value) or hasattr(value, "_fields")):
                self.unportable.add(module.__name__)

        reduced = super().reducer_override(value)
        if reduced is NotImplemented or len(reduced) < _FULL_REDUCTION_LENGTH:  # it is sent by name
            return reduced
        return self._extend_reduction(value, reduced, module)

    def _extend_reduction(self, value: Any, reduced: tuple[Any, ...], module: ModuleType | None) -> tuple[Any, ...]:
        """Change cloudpickle's reduction of a function or class, so that the variables that it needs follow it.

        `module` is the caller's module that has the value as an attribute, if any.
        """
        create, arguments, state, _, _, set_state = reduced
        # `_add_steps` uses the reduction's state for the steps, so setting the real state becomes the first of them.
        steps: list[Any] = [_NodeCall(set_state, value, state)]
        home = _find_home(value)
        if isinstance(value, type):
            # Hooks such as `__init_subclass__` have already run in the caller. So the node wraps `create` in
            # `create_class(hooks, create, *arguments)`, which switches them off.
            arguments = (_list_creation_hooks(value), create, *arguments)
            create = on_node.create_class
            steps = [_Step(self._open_class), *steps, _Step(self._close_class)]
        elif home:
            self._follow_function(value, home, _get_globals(reduced))
            # On the node, the function uses the variables of its module, and not a dictionary of its own.
            code, _own_globals, *others = arguments
            file_and_package = {name: vars(home)[name] for name in ("__file__", "__package__") if name in vars(home)}
            module_globals = _NodeCall(on_node.get_globals, home.__name__, file_and_package)
            arguments = (code, module_globals, *others)

        if module:  # the function may pickle an instance itself, which needs the class in its module
            steps.append(_NodeCall(on_node.set_global, module.__name__, value.__qualname__, value))
        return _add_steps((create, arguments), *steps, _Step(self._assign_variables))

    def _open_class(self) -> None:
        self._open_classes += 1

    def _close_class(self) -> None:
        self._open_classes -= 1

    def _assign_variables(self) -> list[_NodeCall]:
        """Return the calls with which the node sets the variables that the code so far needs, and that it still lacks.

        Returns none while the attributes of a class are being pickled: a variable may hold an instance of that class.
        """
        if self._open_classes:
            return []
        waiting = dict.fromkeys(self._waiting)  # without duplicates
        self._waiting.clear()
        calls = [self._assign(module, name) for module, name in waiting]
        calls += self._take_assignments()
        calls += self._take_subclasses()
        return calls

    def _take_subclasses(self) -> list[_NodeCall]:
        """Return the calls that send all the caller's subclasses, once, if the code mentions `__subclasses__`."""
        if self._has_subclasses or "__subclasses__" not in self.references.names:
            return []
        self._has_subclasses = True
        return [_NodeCall(on_node.keep_subclasses, family) for family in _list_own_subclasses()]

    def _follow_function(self, function: FunctionType, home: ModuleType, used_globals: dict[str, Any]) -> None:
        """Note what a function can reach, and change `used_globals` to what has to be pickled with it.

        `used_globals` has the global variables in cloudpickle's reduction of the function.
        """
        references = find_references(function.__code__)
        self._follow(references, home.__package__ or "")
        _warn_of_function(function, references, home, used_globals)

        reads_own_module = "modules" in references.names and "__name__" in references.globals  # sys.modules[__name__]
        may_read_any_global = reads_own_module or bool(references.globals & _READS_ANY_GLOBAL)
        if may_read_any_global and home.__name__ == "__main__":
            # Sending all of the script's variables would include the executor that submits the calls. So send only
            # those that a string names, as in `globals()["RATE"]`.
            named = references.strings & vars(home).keys()
            used_globals.update(dict.fromkeys(named))  # only the names matter here; the values are looked up later
        elif may_read_any_global:
            self._reach_whole(home)

        if self._open_classes:  # `_assign_variables` sends them when the classes are complete
            self._waiting += [(home, name) for name in used_globals]
            used_globals.clear()
        for name in used_globals:
            used_globals[name] = self._prepare_attribute(home, name)

    def _follow(self, references: References, package: str) -> None:
        """Add the references of some code, and note the modules that it may import. `package` is that of the code."""
        self.references.add(references)
        for name in references.imports:
            with contextlib.suppress(ImportError):  # a relative import outside a package
                self._reach(importlib.util.resolve_name(name, package))
        if references.names & _IMPORTS_BY_TEXT:
            # As in `import_module("config")`: any string may name a module.
            importable = _own_modules.keys() - {"__main__"}
            for name in references.strings & importable:
                self._reach_whole(_own_modules[name])

    def _reach_whole(self, module: ModuleType) -> None:
        """Note that the code may read any attribute of one of the caller's modules."""
        self._whole.add(module)
        self._reach(module.__name__)

    def _reach(self, module_name: str) -> None:
        """Note that the code may import a module, and so also the packages above it.

        A loaded module of the caller is added to `_aliases`, so that `_take_assignments` sends the attributes that the
        code mentions. For one that the caller has not imported, the source is sent.
        """
        for name in (*_list_parents(module_name), module_name):
            if name in _own_modules and name != "__main__":
                short_name = name.rpartition(".")[2]
                self._aliases[_own_modules[name]].add(short_name)
            elif name not in sys.modules and name not in self._scanned:
                self._add_unloaded(name)

    def _add_unloaded(self, name: str) -> None:
        """Send the source of a module that the caller has not imported, if it is one of the caller's own."""
        location = _locate_unloaded(name)
        if not location:
            return
        file, is_package = location
        _unloaded[name] = location
        # An import would get the file as it is now, so bypass the cache of `_read_source`.
        linecache.checkcache(file)
        _sources[file] = "".join(linecache.getlines(file))
        self._follow_source(name, _sources[file], is_package)

    def _follow_source(self, name: str, source: str, is_package: bool) -> None:
        """Send what a module needs when the node runs its source."""
        if name not in self._scanned:
            self._scanned.add(name)
            package = name if is_package else name.rpartition(".")[0]
            self._follow(_find_source_references(source), package)

    def _take_assignments(self) -> list[_NodeCall]:
        """Return calls that set the module attributes which the code may read, and mark these as sent.

        They include `sys.argv`, once, if the code may read the command line.
        """
        assignments = []
        if self.references.names & _READS_COMMAND_LINE and not self._sent[sys]:
            self._sent[sys].add("argv")
            assignments.append(_NodeCall(setattr, sys, "argv", sys.argv))

        # Preparing an attribute can make further modules reachable, so repeat until nothing is left.
        while True:
            unsent: list[tuple[ModuleType, str]] = []
            for module in self._aliases:
                unsent += [(module, name) for name in self._list_unsent(module)]
            if not unsent:
                return assignments
            # Mark them all first, because `_assign` can call this method again, which would send them twice.
            for module, name in unsent:
                self._sent[module].add(name)
            assignments += [self._assign(module, name) for module, name in unsent]

    def _list_unsent(self, module: ModuleType) -> list[str]:
        """Return the attributes of a module that the code may read, and that are not in the pickle yet."""
        attributes = vars(module).copy()
        names = attributes.keys() & self.references.names
        is_used_by_itself = bool(self._aliases[module] & self.references.values)  # as in `vars(config)`
        if module in self._whole or is_used_by_itself:
            # Leave out a package's other modules, which may need what the node lacks.
            names |= {name for name, value in attributes.items() if not self._is_submodule(value, module)}
        if "__getattr__" in attributes:  # Python calls it for missing attributes, although no code mentions it
            names.add("__getattr__")
        return sorted(names - self._sent[module] - on_node.MODULE_MACHINERY)

    def _is_submodule(self, value: Any, package: ModuleType) -> bool:
        return isinstance(value, ModuleType) and value.__name__.startswith(f"{package.__name__}.")

    def _assign(self, module: ModuleType, name: str) -> _NodeCall:
        """Return the call that sets a module's variable on the node."""
        self._sent[module].add(name)
        return _NodeCall(on_node.set_global, module.__name__, name, self._prepare_attribute(module, name))

    def _prepare_attribute(self, module: ModuleType, name: str) -> Any:
        """Return what to pickle for a global variable: its value, or a call with which the node gets it.

        A call stands for one of the caller's modules, or for a value that cannot be pickled. A random generator is sent
        with a warning.
        """
        value = vars(module)[name]
        if _is_own_module(value):
            self._aliases[value].add(name)
            return _NodeCall(on_node.get_module, value.__name__)
        if _holds_generator(value):
            _warnings.add(
                f"each job gets the generator in {name} in the same state, and so draws the same values; "
                "fix: create it within the function, with a seed from the arguments"
            )
        if self._can_send(value):
            return value

        # The node has to run the source of the module that has defined the value.
        # Modules are listed in the order in which their imports have ended, so the first one has defined the value.
        for origin in _own_modules.values():
            if origin.__name__ != "__main__" and vars(origin).get(name) is value:
                return self._import_on_node(origin, name)
        return value  # pickling it raises the error: the node cannot run the script itself

    def _can_send(self, value: Any) -> bool:
        """Whether a value can be pickled. Unless this pickler is lenient, that is assumed without a trial."""
        if not self._is_lenient:
            return True  # trials are slow, so they are made only after a failure
        try:
            _TrialPickler(io.BytesIO(), self._is_lenient).dump(value)
        except Exception:
            return False
        return True

    def _import_on_node(self, module: ModuleType, name: str) -> _NodeCall:
        """Return the call that gets an attribute by running its module's source on the node. Send what that needs."""
        self._sent[module].add(name)
        self._reach(module.__name__)
        self._follow_source(module.__name__, _read_source(_get_file(module)), hasattr(module, "__path__"))
        assignments = self._take_assignments()
        # `import_attribute` ignores its first argument. Loading that argument sets variables before the source runs.
        return _NodeCall(on_node.import_attribute, assignments, module.__name__, name)


class PickledValue(NamedTuple):
    """A pickle for nodes, and the environment variables that matter to the code in it."""

    data: bytes
    variables: Variables


def pickle_value(value: Any, what: str) -> PickledValue:
    """Pickle a value for nodes, within `send_own_code`. `what` names it in errors. Raises UsageError."""
    try:
        try:
            return _pickle(value, is_lenient=False)
        except Exception:
            # Try again with substitutes, but allow them only for the code's global variables. So test the data first:
            # `_DataPickler` raises if it has, for example, a lock. A new lock on the node would exclude nobody.
            _DataPickler(io.BytesIO(), is_lenient=False).dump(value)
            return _pickle(value, is_lenient=True)
    except Exception as error:
        reason = clean(str(error), limit=300) or type(error).__name__
        raise UsageError(f"cannot send {what} to nodes: {reason}", hint=_suggest_fix(error)) from error


def _suggest_fix(error: Exception) -> str:
    """Return what the caller can do about an error during pickling."""
    if isinstance(error, NameError):  # cloudpickle evaluates annotations
        return "if only annotations use this name, begin the file with `from __future__ import annotations`"
    if isinstance(error, ImportError):
        return "install that package here, or import it within the function"
    return "open files, locks and connections within the function"


def _pickle(value: Any, is_lenient: bool) -> PickledValue:
    """Make one attempt to pickle a value. `is_lenient` allows the substitutes that `_CodePickler` describes.

    If other versions of Python could not load the pickle, the result also has a second one, in which the node gets the
    classes concerned from their source. The node chooses between the two.
    """
    value = _add_decimal_context(value)
    stream = io.BytesIO()
    pickler = _StatePickler(stream, is_lenient)
    pickler.dump(value)
    _imported_packages.update(name.partition(".")[0] for name in pickler.references.imports)
    data = stream.getvalue()

    if pickler.unportable and len(data) <= MAX_DOUBLED_BYTES:
        portable = io.BytesIO()
        with contextlib.suppress(Exception):  # a node with another Python then says which one it needs
            _StatePickler(portable, is_lenient=True, from_source=pickler.unportable).dump(value)
            both_forms = _NodeCall(on_node.load_for_version, on_node.VERSION, data, portable.getvalue())
            data = pickle.dumps(both_forms, protocol=5)

    sources = [_read_source(_get_file(module)) for module in _own_modules.values()]
    environment_variables = choose_variables(pickler.references, sources)
    return PickledValue(data, environment_variables)
