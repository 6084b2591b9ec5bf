"""Build `model.Node` objects from effective variables, including the ssh options in `ansible_ssh_common_args` and related variables.

Synonyms have the precedence of Ansible's ssh plugin: `ansible_ssh_host` overrides `ansible_host`.
"""

from __future__ import annotations

import difflib
import os
import re
import shlex
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from types import MappingProxyType
from typing import Any

from ..errors import InventoryError, UsageError
from ..model import NOTHING, Node, clean
from . import ansible_cfg, evaluation, gridtui_vars, templates
from .documents import SourceLocation
from .evaluation import EvaluatedVars
from .gridtui_vars import quote_value
from .tree import EffectiveHost, InventoryTree
from .vault import Vault

_KEYWORDS = {
    "J": "proxyjump",
    "i": "identityfile",
    "p": "port",
    "l": "user",
    "F": "config",
    "c": "ciphers",
    "m": "macs",
    "b": "bindaddress",
    "B": "bindinterface",
    "S": "controlpath",
}
"""Options that take a value, with their ssh_config(5) keywords. `config` is our own keyword for `-F`."""
_FLAGS = {
    "4": ("addressfamily", "inet"),
    "6": ("addressfamily", "inet6"),
    "A": ("forwardagent", "yes"),
    "a": ("forwardagent", "no"),
    "C": ("compression", "yes"),
    "x": ("forwardx11", "no"),
}
_SILENT = "qvTntNfgGkKXYMsy"
_IGNORED_WITH_VALUE = "DLRWwEeIOQ"
_KEYWORD = re.compile(r"([A-Za-z][A-Za-z0-9]*)(?:\s*=\s*|\s+)(\S.*)", re.DOTALL)


def parse_ssh_args(text: str) -> tuple[dict[str, str], list[str]]:
    """Return the ssh options by lower-case keyword, and the unsupported arguments. The first value wins. Raises ValueError."""
    options: dict[str, str] = {}
    unknown: list[str] = []
    words = iter(shlex.split(text))
    for word in words:
        if len(word) < 2 or word[0] != "-":
            unknown.append(word)
            continue
        letters = word[1:]
        while letters:
            letter = letters[0]
            letters = letters[1:]
            if letter in _FLAGS:
                options.setdefault(*_FLAGS[letter])
            elif letter in _SILENT:
                continue
            elif letter == "o" or letter in _KEYWORDS or letter in _IGNORED_WITH_VALUE:
                value = letters or next(words, None)
                letters = ""
                if value is None:
                    unknown.append(f"-{letter}")
                    break
                if letter == "o":
                    if match := _KEYWORD.fullmatch(value.strip()):
                        options.setdefault(match[1].lower(), match[2].strip())
                    else:
                        unknown.append(f"-o {value}")
                elif letter in _KEYWORDS:
                    options.setdefault(_KEYWORDS[letter], value)
                else:
                    unknown.append(f"-{letter} {value}")
            else:
                unknown.append(f"-{letter}")
                break
    return options, unknown


OnError = Callable[[str, str, str], None]
"""Called with a variable's name, a message and a hint."""
OnWarning = Callable[[str, str], None]
"""Called with a variable's name and a message."""

_CONNECTIONS = {"ssh", "smart", "paramiko", "paramiko_ssh", "local", "libssh"}
_READ_FROM_VARS = ("gridtui_slots", "gridtui_engine", "gridtui_posture_accept", "gridtui_profile", "gridtui_grid_user")
"""Variables without a field in `Node`: jobs, posture and provisioning read them from `Node.vars`."""
_FIELDS = {
    "host": ("address",),
    "port": ("port",),
    "user": ("user",),
    "private_key_file": ("identity",),
    "args": ("ssh_options", "port", "user", "identity"),
    "common_args": ("ssh_options", "port", "user", "identity"),
    "extra_args": ("ssh_options", "port", "user", "identity"),
    "thresholds": ("thresholds",),
    "checks": ("checks",),
    "parent": ("parent",),
    "job_user": ("job_user",),
}
"""Variable name, without its prefix, to the node fields that it sets."""


def build_all(
    hosts: Mapping[str, EffectiveHost], tree: InventoryTree, vault: Vault, place: Callable[[str, str], SourceLocation]
) -> tuple[dict[str, Node], list[InventoryError]]:
    """Return the nodes, and the evaluation errors that make some of them unusable.

    Other errors are reported to `tree`. `place` returns where a host's variable is set.
    """
    configured = ansible_cfg.read_connection_defaults()
    defaults = {variable: value for variable, (value, _) in configured.items()}
    evaluated = evaluation.evaluate(hosts, tree, defaults, vault)

    def where(name: str, variable: str) -> SourceLocation:
        if variable in configured and variable not in hosts[name].variables:
            return SourceLocation(Path(configured[variable][1]))
        return place(name, variable)

    errors: list[InventoryError] = []

    tagged = [host.variables for host in hosts.values() if f"{gridtui_vars.LABEL}serf" in host.variables]
    verdicts: dict[str, bool] = {}

    def uses_tags(value: Any) -> bool:
        if tagged and repr(value) not in verdicts:
            names = templates.find_mentioned_names([value], [host.variables for host in hosts.values()])
            verdicts[repr(value)] = any(name.startswith(gridtui_vars.LABEL) for name in names)
        return verdicts.get(repr(value), False)

    def build_one(name: str, host: EffectiveHost) -> Node:
        result = evaluated.get(name)
        before = len(errors)

        def mark_unusable(variable: str, message: str, hint: str) -> None:
            errors.append(tree.locator.build_error(message, where(name, variable), hint))

        def on_error(variable: str, message: str, hint: str) -> None:
            if result is None or variable not in result.values:
                tree.fail(message, where(name, variable), hint)
            elif variable in result.encrypted:  # the message would reveal the value
                mark_unusable(variable, f"{variable} of {name} is encrypted, and its value is invalid", "")
            else:
                mark_unusable(variable, f"{name}: {message}", hint)

        def on_warning(variable: str, message: str) -> None:
            if result and variable in result.encrypted:
                message = f"{variable} is encrypted, and a part of it is ignored"
            tree.warn(message, where(name, variable))

        for problem in result.problems if result else ():
            mark_unusable(problem.variable, problem.message, problem.hint)
        node = build(name, host.groups, host.variables, on_error, on_warning, result, defaults)
        if node.checks and result and "gridtui_checks" in result.values and uses_tags(host.variables["gridtui_checks"]):
            message = f"gridtui_checks of {name} uses a label, which any Serf member can set"
            mark_unusable("gridtui_checks", message, "use a variable of your own")
            node = replace(node, checks=())
        return replace(node, problem=str(errors[before])) if len(errors) > before else node

    return {name: build_one(name, host) for name, host in hosts.items()}, errors


def build(
    name: str,
    groups: tuple[str, ...],
    variables: Mapping[str, Any],
    fail: OnError,
    warn: OnWarning,
    evaluated: EvaluatedVars | None = None,
    defaults: Mapping[str, str] = NOTHING,
) -> Node:
    """Build one node. Invalid values are reported to `fail` or `warn` and ignored.

    `evaluated` has the results for templates and encrypted values. `defaults` apply where the inventory does not set a variable.
    """
    effective = {**defaults, **variables} if defaults else variables
    encrypted: frozenset[str] = frozenset()
    if evaluated:
        unusable = {problem.variable for problem in evaluated.problems}
        effective = {key: value for key, value in {**effective, **evaluated.values}.items() if key not in unusable}
        encrypted = frozenset(field for key in evaluated.encrypted for field in _fields(key))
        read = {key: evaluated.values[key] for key in _READ_FROM_VARS if key in evaluated.values}
        variables = {**variables, **{key: read[key] for key in read.keys() - evaluated.encrypted}}
    own = gridtui_vars.read(effective, fail, warn)
    options, first = _read_options(effective, fail, warn)
    identity = _read_text(effective, ("ansible_ssh_private_key_file", "ansible_private_key_file"), fail)
    if identity is None:
        identity = options.get("identityfile")
    login, _, address = (_read_address(effective, fail) or "").rpartition("@")  # ssh accepts `root@192.0.2.1`
    local = _read_connection(effective, fail, warn) == "local"
    port = _read_port(effective, options, first, fail)
    user = first.get("user") or _read_text(effective, ("ansible_ssh_user", "ansible_user"), fail)
    return Node(
        name=name,
        address=address or name,
        port=port,
        user=user or options.get("user") or login or None,
        local=local,
        identity=os.path.expanduser(identity) if identity else None,
        ssh_options=MappingProxyType(options) if options else NOTHING,
        groups=groups,
        vars=MappingProxyType(dict(variables)),
        labels=MappingProxyType(own.labels) if own.labels else NOTHING,
        thresholds=MappingProxyType(dict(own.thresholds)) if own.thresholds else NOTHING,
        parent=own.parent,
        maintenance=own.maintenance,
        interval=own.interval,
        slow_interval=own.slow_interval,
        ping_interval=own.ping_interval,
        encrypted=encrypted,
        job_user=None if local else own.job_user,
        checks=own.checks,
        ping_only=own.ping_only and not local,
        bwlimit=own.bwlimit,
        auto_power=own.auto_power and not (local or own.ping_only),
        wake_command=own.wake_command,
        sleep_command=own.sleep_command,
    )


def override_login(node: Node, extra: Mapping[str, Any]) -> Node:
    """Apply the connection variables among Ansible's extra variables to a node. Templates are ignored. Raises UsageError."""

    def fail(_: str, message: str, hint: str) -> None:
        raise UsageError(message, hint=hint)

    given = {
        name: value
        for name, value in extra.items()
        if name in templates.CONNECTION
        and not templates.has_template(value)
        and name.replace("ansible_", "ansible_ssh_") not in node.vars  # the longer name wins, wherever it is set
    }
    if not given:
        return node
    new = build("", (), given, fail, lambda *_: None)
    fields = {name: value for name in ("address", "port", "user", "identity") if (value := getattr(new, name))}
    options = MappingProxyType({**node.ssh_options, **new.ssh_options})
    return replace(node, **fields, ssh_options=options, encrypted=node.encrypted.difference(fields))


def check_parents(nodes: Mapping[str, Node], fail: Callable[[str, str, str], None]) -> None:
    """Parents must be nodes of the inventory, without loops. `fail` gets the node's name, a message and a hint."""
    for node in nodes.values():
        if node.parent is None or node.parent in nodes or "parent" in node.encrypted:
            continue
        near = difflib.get_close_matches(node.parent, nodes, 1)
        hint = f"did you mean {near[0]}?" if near else ""
        message = f"gridtui_parent of {node.name} is `{clean(node.parent, 80)}`, which is not a node in this inventory"
        fail(node.name, message, hint)
    done: set[str] = set()
    for start in nodes:
        path: dict[str, None] = {}
        name: str | None = start
        while name is not None and name in nodes and name not in done:
            if name in path:
                loop = [*list(path)[list(path).index(name) :], name]
                fail(name, f"gridtui_parent forms a loop: {' → '.join(loop[:10])}", "")
                break
            path[name] = None
            name = nodes[name].parent
        done.update(path)


def _fields(variable: str) -> tuple[str, ...]:
    if variable.startswith("gridtui_label"):
        return ("labels",)
    return _FIELDS.get(re.sub("^(ansible_ssh_|ansible_|gridtui_)", "", variable), ())


def _first(variables: Mapping[str, Any], names: Iterable[str]) -> tuple[str, Any]:
    for name in names:
        value = variables.get(name)
        if value is not None and value != "":
            return name, value
    return "", None


def _read_text(variables: Mapping[str, Any], names: tuple[str, ...], fail: OnError) -> str | None:
    name, value = _first(variables, names)
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(value, str | int | float):
        fail(name, f"{name} is {quote_value(value)}; it must be text", "put it in quotes")
        return None
    text = str(value)
    if text.startswith("-") or not text.isprintable():
        fail(name, f"{name} is {quote_value(text)}; it must not begin with `-` or contain control characters", "")
        return None
    return text


def _read_address(variables: Mapping[str, Any], fail: OnError) -> str | None:
    names = ("ansible_ssh_host", "ansible_host")
    address = _read_text(variables, names, fail)
    if address is None:
        return None
    name, _ = _first(variables, names)
    if any(char.isspace() for char in address):
        fail(name, f"{name} is {quote_value(address)}; an address must not contain spaces", "")
        return None
    if match := re.fullmatch(r"([^:]+):([0-9]+)", address):
        hint = f"write {match[1]} there, and {match[2]} as ansible_port"
        fail(name, f"{name} is {quote_value(address)}; the port needs its own variable", hint)
        return None
    return address


def _read_port(
    variables: Mapping[str, Any], options: Mapping[str, str], first: Mapping[str, str], fail: OnError
) -> int | None:
    name = "ansible_ssh_args"
    value: Any = first.get("port")
    if value is None:
        name, value = _first(variables, ("ansible_ssh_port", "ansible_port"))
    if value is None:
        name = "ansible_ssh_common_args"
        value = options.get("port")
    if value is None:
        return None
    digits = str(value).strip() if isinstance(value, str | int) and not isinstance(value, bool) else ""
    if not (digits.isascii() and digits.isdigit() and len(digits) < 6 and 0 < int(digits) < 65536):
        hint = "YAML reads 1:30 as 90 and 010 as 8: put it in quotes" if isinstance(value, int | float) else ""
        fail(name, f"{name} is {quote_value(value)}; a port is a number from 1 to 65535", hint)
        return None
    return int(digits)


def _read_connection(variables: Mapping[str, Any], fail: OnError, warn: OnWarning) -> str | None:
    connection = _read_text(variables, ("ansible_connection",), fail)
    if connection is None:
        return None
    connection = connection.rpartition(".")[2]  # ansible.builtin.ssh
    if connection not in _CONNECTIONS:
        shown = clean(connection, 40)
        warn("ansible_connection", f"ansible_connection is `{shown}`; gridtui still uses SSH for this node")
    return connection


def _read_options(
    variables: Mapping[str, Any], fail: OnError, warn: OnWarning
) -> tuple[dict[str, str], dict[str, str]]:
    """Return all ssh options, and those that Ansible passes before port and user: ssh uses the first value of an option."""
    options: dict[str, str] = {}
    first: dict[str, str] = {}
    for name in ("ansible_ssh_args", "ansible_ssh_common_args", "ansible_ssh_extra_args"):
        text = variables.get(name)
        if not text:
            continue
        if not isinstance(text, str):
            fail(name, f"{name} is {quote_value(text)}; it must be text with ssh options", "")
            continue
        try:
            parsed, unknown = parse_ssh_args(text)
        except ValueError as error:
            fail(name, f"cannot parse {name}: {str(error).lower()}", "close the quote")
            continue
        if unknown:
            warn(name, f"{name}: `{clean(unknown[0], 60)}` is ignored")
        for key, value in parsed.items():
            options.setdefault(key, value)
        if name == "ansible_ssh_args":
            first = parsed
    return options, first
