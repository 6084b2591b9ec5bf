"""Describe as text what programs and scripts can use of gridtui.

Each name has a line, with its parameters or options. Those that may be left out end with `=`.

`python -m tests.compat.surface >tests/compat/COMMIT/surface.txt` writes down what a release offers.
"""

import importlib
import inspect
import warnings
from enum import EnumType

import click

from gridtui._base import compat

PACKAGES = (
    *("", "errors", "events", "exec", "exec.lines", "fleet", "jobs"),
    *("model", "ping", "playbooks", "provision", "push", "settings"),
    *("sync", "executor", "logs", "forwards", "attestation", "audit", "jobs.spec", "jobs.engines.protocol"),
)


def find(name):
    """Return the object that the name of a line stands for.

    Raises LookupError, ImportError or AttributeError when there is no such thing.
    """
    kind, *path = name.replace(".", " ").split()
    if kind == "action":
        return importlib.import_module("gridtui.tui.actions").BY_NAME[path[0]]
    if kind == "command":
        found = importlib.import_module("gridtui.cli.main").cli
        for word in path:
            found = found.get_command(click.Context(found), word) or {}[word]
        return found
    if kind == "json":
        return {}, importlib.import_module("gridtui.cli.schemas").build_schema(" ".join(path))
    if kind == "tool":
        return importlib.import_module("gridtui.mcp.server").TOOLS[path[0]].describe_schemas()
    depth = max(depth for depth in (0, 1, 2, 3) if ".".join(path[:depth]) in PACKAGES and depth <= len(path))
    found = importlib.import_module(".".join(["gridtui", *path[:depth]]))
    for word in path[depth:]:
        fields = getattr(found, "__dataclass_fields__", {})
        found = fields[word] if word in fields else getattr(found, word)
    return found


def words(thing):
    """List what an object accepts.

    That is the parameters of a function or a class, the options of a command and their choices, or the arguments and
    fields of a pair of schemas. A value has none.
    """
    if isinstance(thing, tuple) and list(map(type, thing)) == [dict, dict]:
        arguments, result = thing
        return [
            *(name + "=" * (name not in arguments.get("required", ())) for name in arguments.get("properties", ())),
            *sorted({f"{field}=" for field in _fields(result, result.get("$defs", {}))}),
        ]
    if isinstance(thing, click.Command):
        return [
            word + "=" * (not option.required)
            for option in thing.get_params(click.Context(thing))
            for word in (
                *(*option.opts, *option.secondary_opts),
                *(f"{option.opts[0]}:{choice}" for choice in getattr(option.type, "choices", ())),
            )
        ]
    if not callable(thing) or isinstance(thing, EnumType):
        return []
    try:
        parameters = inspect.signature(thing).parameters.values()
    except ValueError:  # of an exception that takes what Exception takes
        return []
    return [
        one.name + "=" * (one.default is not one.empty or one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD))
        for one in parameters
    ]


def find_renamed_keywords(thing):
    return getattr(thing.__init__ if inspect.isclass(thing) else thing, "renamed_keywords", {})


def _fields(schema, definitions, path=""):
    if "$ref" in schema:
        others = dict(definitions)  # a type that contains itself is listed once
        yield from _fields(others.pop(schema["$ref"].rpartition("/")[2], {}), others, path)
    for name, part in schema.get("properties", {}).items():
        yield f"{path}.{name}"
        yield from _fields(part, definitions, f"{path}.{name}")
    for part in (*schema.get("anyOf", ()), schema.get("items"), schema.get("additionalProperties")):
        if isinstance(part, dict):
            yield from _fields(part, definitions, path)


def names():
    """All public names of today."""
    for package in PACKAGES:
        home = f"gridtui.{compat.MOVED.get(package, package)}".rstrip(".")
        module = importlib.import_module(home)
        prefix = f"python {package}." if package else "python "
        for name in getattr(module, "__all__", None) or dir(module):
            thing = getattr(module, name, None)
            if name.startswith("_") or not f"{getattr(thing, '__module__', '')}.".startswith(f"{home}."):
                continue
            yield prefix + name
            if inspect.isclass(thing):
                ours = [vars(base) for base in thing.__mro__ if base.__module__.startswith("gridtui.")]
                members = {*getattr(thing, "__dataclass_fields__", ())}.union(*ours)
                yield from (f"{prefix}{name}.{member}" for member in members if not member.startswith("_"))
    yield from list_commands("command", find("command"))
    yield from (f"action {name}" for name in importlib.import_module("gridtui.tui.actions").BY_NAME)
    yield from (f"json {name}" for name in importlib.import_module("gridtui.cli.schemas").list_commands())
    yield from (f"tool {name}" for name in importlib.import_module("gridtui.mcp.server").TOOLS)


def list_commands(name, command):
    yield name
    if isinstance(command, click.Group):
        for part in command.list_commands(click.Context(command)):
            yield from list_commands(f"{name} {part}", find(f"{name} {part}"))


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    for name in sorted(names()):
        print(name + ":", *words(find(name)))  # noqa: T201
