"""Find the statements with which the caller's modules configure installed packages, such as `numpy.random.seed(0)`.

Nodes do not run the top level of these modules, and have their own packages. So they repeat such a statement, or the
user is told. The statements of the script (`__main__`) are never repeated: it may not have reached them yet, and its
seed would give every job the same numbers.

The "caller" is the program that submits function calls to nodes. A "setter" is a statement that is known to change only
the state of its own process.
"""

from __future__ import annotations

import ast
import contextlib
import re
import sys
from collections.abc import Iterator, Mapping
from functools import lru_cache
from types import ModuleType, SimpleNamespace
from typing import Any, NamedTuple

from ...errors import UsageError
from .on_node import PackageSetting
from .pickling import describe_program, pickle_value

_SETTER = re.compile(
    r"(set|use|register|enable|disable).*|.*(seed|seed_all|_limit|Config)|filterwarnings|simplefilter|addLevelName"
    r"|add_type|pickle|update|rc"
)
"""Names of functions that only change the state of their process, so that it is harmless to call them again."""
_RETURNING_SETTER = re.compile(r"set_.*|seterr|seed|manual_seed|field_size_limit")
"""Those of them that are also recognised if their result is assigned."""
_IGNORED = frozenset(("atexit", "decimal", "dotenv", "gridtui", "multiprocessing", "os", "random", "signal"))
"""The state of these packages is sent in another way, or does not reach the workers of a process pool either."""
_ONLY_FOR_MESSAGES = frozenset(("logging", "warnings"))
"""Packages whose settings change no result, except for the filter "error". Losing such a setting needs no warning."""
_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)


class _Import(NamedTuple):
    """The import that binds one name."""

    package: str
    """The top-level package."""
    code: str
    """A statement that imports only this name."""


class _Effect(NamedTuple):
    """A statement that changes an imported package."""

    line: int
    package: str
    repeatable: ast.stmt | None
    """The statement, if a node can repeat it."""
    is_optional: bool
    """Whether it may be lost without a warning."""


def list_package_settings() -> list[tuple[Any, ...]]:
    """Return the settings of all the caller's modules, in the order of their imports.

    Each is a plain tuple with the fields of a `PackageSetting`. If it `is_needed`, the node always repeats it, and
    otherwise only if it has imported the package anyway. A setting without code is only there to be reported as lost.

    Call this inside `with pickling.send_own_code()`. The caller's modules are known only there.
    """
    # The caller's modules and their source code, both by name, and the packages that the sent functions import.
    own_modules, sources, imported_by_functions = describe_program()
    own_packages = {name.partition(".")[0] for name in own_modules}
    called = _list_called(sources.get("__main__", ""))
    settings = []
    for name, source in sources.items():
        module = own_modules[name]
        imports, effects = _analyse(source, is_script=name == "__main__", called=called)
        installed = {alias: item for alias, item in imports.items() if item.package not in own_packages}
        for effect in effects:
            if effect.package in own_packages or effect.package not in sys.modules:
                continue  # it is no installed package, or was never imported, so that the statement cannot have run
            setting = PackageSetting(
                place=f"{module.__file__}:{effect.line}",
                package=effect.package,
                is_needed=effect.package in sys.stdlib_module_names or effect.package in imported_by_functions,
                is_optional=effect.is_optional,
            )
            if effect.repeatable:
                with contextlib.suppress(UsageError):  # the node then reports the setting as lost
                    setting = _add_code(setting, effect.repeatable, module, installed)
            settings.append(tuple(setting))
    return settings


def _add_code(
    setting: PackageSetting, statement: ast.stmt, module: ModuleType, installed: Mapping[str, _Import]
) -> PackageSetting:
    """Return the setting with the code of `statement`, and the imports and variables that this uses.

    `installed` has the module's imports of installed packages, by the names that they bind. Raises UsageError.
    """
    names = {node.id for node in ast.walk(statement) if isinstance(node, ast.Name)}
    attributes = {node.attr for node in ast.walk(statement) if isinstance(node, ast.Attribute)}
    used_globals = names & vars(module).keys()
    used_imports = names & installed.keys()

    # The node repeats the imports of installed packages. It gets the values of all other global names from us.
    variables = {}
    for name in sorted(used_globals - used_imports):
        value = vars(module)[name]
        if isinstance(value, ModuleType):  # `config.SEED` does not need all of `config`
            used = {key: item for key, item in vars(value).items() if key in attributes}
            value = SimpleNamespace(**used)
        variables[name] = value
    lines = [installed[name].code for name in sorted(used_imports)]
    lines.append(ast.unparse(statement))
    return setting._replace(code="\n".join(lines), variables=pickle_value(variables, what=setting.place).data)


@lru_cache(maxsize=4)
def _list_called(script: str) -> frozenset[str]:
    """Return the names of the functions that the script calls for the sake of their effect."""
    tree = _parse(script)
    names = set()
    for statement in _walk_statements(tree, _list_functions(tree), is_script=True):
        match statement:
            case ast.Expr(ast.Call(ast.Name(name) | ast.Attribute(attr=name))):  # `name()` or `module.name()`
                names.add(name)
    return frozenset(names)


@lru_cache(maxsize=1024)
def _analyse(source: str, is_script: bool, called: frozenset[str]) -> tuple[dict[str, _Import], list[_Effect]]:
    """Return a module's absolute imports by the names that they bind, and its effects on them.

    These are the effects of its top level, and of those of its functions that the script has `called`.
    """
    tree = _parse(source)
    imports = dict(_list_imports(tree))
    functions = _list_functions(tree)

    def find_effects(parent: ast.AST, is_run_by_script: bool) -> Iterator[_Effect]:
        for statement in _walk_statements(parent, functions, is_run_by_script):
            yield from _list_effects(statement, tree, imports, is_run_by_script)

    effects = list(find_effects(tree, is_script))
    if not is_script:
        for name in sorted(called):
            # Each function counts only once. `functions` has only those that have not been searched yet.
            if name in functions:
                effects += find_effects(functions.pop(name), is_run_by_script=True)
    return imports, effects


def _list_effects(
    statement: ast.stmt, tree: ast.Module, imports: Mapping[str, _Import], is_run_by_script: bool
) -> Iterator[_Effect]:
    """Yield the changes that one statement of the module `tree` may make to the packages that it `imports`."""
    for target, is_setter in _list_targets(statement):
        imported = imports.get(_find_root(target))
        if imported is None or imported.package in _IGNORED:
            continue
        package = imported.package
        if not is_setter and (is_run_by_script or package in sys.stdlib_module_names):
            continue  # such a call probably does work, as on files, and configures nothing
        if package == "sys" and not isinstance(statement, ast.Expr):
            continue  # its streams and paths belong to this machine

        # Within a condition or function, we know neither whether it ran, nor with which values.
        is_unconditional = statement in tree.body and not isinstance(statement, _DEFINITIONS)
        is_repeatable = is_setter and is_unconditional and not is_run_by_script
        # The filter "error" turns warnings into exceptions. `unparse` writes that string with single quotes.
        is_optional = package in _ONLY_FOR_MESSAGES and "'error'" not in ast.unparse(statement)
        repeatable = statement if is_repeatable else None
        yield _Effect(statement.lineno, package, repeatable, is_optional)


def _parse(source: str) -> ast.Module:
    """Parse Python source. Invalid source gives an empty module."""
    try:
        return ast.parse(source)
    except SyntaxError, ValueError:  # the file was edited after its import
        return ast.Module([], [])


def _list_functions(tree: ast.Module) -> dict[str, ast.FunctionDef]:
    """Return the top-level functions of a module by name."""
    return {node.name: node for node in tree.body if isinstance(node, ast.FunctionDef)}


def _list_imports(tree: ast.Module) -> Iterator[tuple[str, _Import]]:
    """Yield each name that an absolute import binds anywhere in a module, with that import."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                package = alias.name.partition(".")[0]
                yield alias.asname or package, _Import(package, f"import {ast.unparse(alias)}")
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            package = node.module.partition(".")[0]
            for alias in node.names:
                yield alias.asname or alias.name, _Import(package, f"from {node.module} import {ast.unparse(alias)}")


def _walk_statements(parent: ast.AST, functions: dict[str, ast.FunctionDef], is_script: bool) -> Iterator[ast.stmt]:
    """Yield the statements below `parent` that may run when a module is imported, or when the script runs.

    This includes the bodies of the top-level `functions` that these statements call. Each is removed from `functions`,
    so that it is visited only once.
    """
    for node in ast.iter_child_nodes(parent):
        if not is_script and isinstance(node, ast.If) and "__name__" in ast.unparse(node.test):
            continue  # `if __name__ == "__main__"` is false in an imported module
        if isinstance(node, ast.stmt):
            yield node
        match node:
            case ast.Expr(ast.Call(ast.Name(name))) if name in functions:  # a statement such as `configure()`
                yield from _walk_statements(functions.pop(name), functions, is_script)
        # Enter blocks such as `if` and `with`. Definitions are skipped, and expressions contain no statements.
        if not isinstance(node, (*_DEFINITIONS, ast.expr)):
            yield from _walk_statements(node, functions, is_script)


def _list_targets(statement: ast.stmt) -> list[tuple[ast.expr, bool]]:
    """Return the expressions that a statement calls or changes for the sake of its effect.

    Each comes with a flag: True if the statement is a setter, and False for a call with an unknown effect.
    """
    match statement:
        # numpy.random.seed(0)
        case ast.Expr(ast.Call(ast.Name(name) | ast.Attribute(attr=name) as function)):
            return [(function, bool(_SETTER.fullmatch(name)))]
        # previous = numpy.seterr(all="raise")
        case ast.Assign(
            targets=[ast.Name()],
            value=ast.Call(func=ast.Attribute(value=ast.Name() | ast.Attribute(), attr=name) as function),
        ):
            return [(function, True)] if _RETURNING_SETTER.fullmatch(name) else []
        # pandas.options.mode.copy_on_write = True
        case ast.Assign(targets):
            return [(target, True) for target in targets if not isinstance(target, ast.Name)]
        # package.paths += ["data"]
        case ast.AugAssign(ast.Attribute() | ast.Subscript() as target):
            return [(target, True)]
        # @package.register
        case ast.FunctionDef(decorator_list=decorators) | ast.ClassDef(decorator_list=decorators):
            return [(decorator, True) for decorator in decorators if "register" in ast.unparse(decorator)]
    return []


def _find_root(expression: ast.expr) -> str:
    """Return the name with which an expression begins: `a` for `a.b().c[0]`. Return "" if there is none."""
    match expression:
        case ast.Name(name):
            return name
        case ast.Attribute(inner) | ast.Subscript(inner) | ast.Call(inner):
            return _find_root(inner)
    return ""
