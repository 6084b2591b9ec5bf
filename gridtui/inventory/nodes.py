"""Build `model.Node` objects from the effective variables of hosts.

This includes the ssh options in `ansible_ssh_common_args` and related variables. Synonyms have the precedence of
Ansible's ssh plugin: `ansible_ssh_host` overrides `ansible_host`.

The `_read_*` functions report an invalid value to `fail`. That may return instead of raising, and then they go on as if
the variable were not set. A node is *unusable* if a template or an encrypted value that it needs has failed. The rest
of the inventory still works then.

The `result` or `evaluated` of a host is what came of its templates and encrypted values: their new `values`, the names
of those that come from `encrypted` ones, and the `problems` of those that failed. It is None if there were none.
"""

from __future__ import annotations

import difflib
import os
import re
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

from ..errors import InventoryError, UsageError
from ..model import NOTHING, CustomCheck, Node, clean
from ..model.metrics import CERTIFICATE_DAYS, CHECK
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
"""Options without a value, with the keyword and the value that they stand for."""
_SILENT = "qvTntNfgGkKXYMsy"
"""Options without a value that are ignored without a warning."""
_IGNORED_WITH_VALUE = "DLRWwEeIOQ"
"""Options that take a value, and are not supported."""
_OPTION = re.compile(r"(?P<keyword>[A-Za-z][A-Za-z0-9]*)(?:\s*=\s*|\s+)(?P<value>\S.*)", re.DOTALL)
"""The value of `-o`: `Keyword=value` or `Keyword value`."""


def parse_ssh_args(text: str) -> tuple[dict[str, str], list[str]]:
    """Return the ssh options in `text` by lower-case keyword, and the unsupported arguments. Raises ValueError.

    As in ssh, the first value of an option wins.
    """
    options: dict[str, str] = {}
    unsupported: list[str] = []
    words = iter(shlex.split(text))
    for word in words:
        if len(word) < 2 or word[0] != "-":
            unsupported.append(word)
            continue

        # A word may combine several flags and end in an option with its value, as in `-4Cp22`.
        rest = word[1:]
        while rest and (rest[0] in _FLAGS or rest[0] in _SILENT):
            if rest[0] in _FLAGS:
                keyword, flag_value = _FLAGS[rest[0]]
                options.setdefault(keyword, flag_value)
            rest = rest[1:]
        if not rest:
            continue

        letter = rest[0]
        takes_value = letter == "o" or letter in _KEYWORDS or letter in _IGNORED_WITH_VALUE
        value = None
        if takes_value:
            value = rest[1:] or next(words, None)

        if value is None:
            unsupported.append(f"-{letter}")
        elif letter in _KEYWORDS:
            options.setdefault(_KEYWORDS[letter], value)
        elif letter == "o" and (match := _OPTION.fullmatch(value.strip())):
            options.setdefault(match["keyword"].lower(), match["value"].strip())
        else:
            unsupported.append(f"-{letter} {value}")
    return options, unsupported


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
    "watcher": ("watcher",),
}
"""The fields of `Node` that a variable may set, by the variable's name without its prefix."""
_MAX_SHOWN_LOOP = 10
"""The nodes that the message about a loop of parents names."""


def build_all(
    hosts: Mapping[str, EffectiveHost], tree: InventoryTree, vault: Vault, place: Callable[[str, str], SourceLocation]
) -> tuple[dict[str, Node], list[InventoryError]]:
    """Return the nodes, and the errors that make some of them, or some of their checks, unusable.

    Other errors are reported to `tree`. `place` returns where a host's variable is set.
    """
    builder = _NodeBuilder(hosts, tree, vault, place)
    nodes = {name: builder.build_node(host) for name, host in hosts.items()}
    return nodes, builder.errors


class _NodeBuilder:
    """Evaluates the variables of all hosts, builds their nodes, and decides where each error goes."""

    def __init__(
        self,
        hosts: Mapping[str, EffectiveHost],
        tree: InventoryTree,
        vault: Vault,
        place: Callable[[str, str], SourceLocation],
    ) -> None:
        self._hosts = hosts
        self._tree = tree
        self._place = place
        self.errors: list[InventoryError] = []
        """The errors that make nodes or single checks unusable."""
        self._unusable_variables: set[str] = set()
        """The variables of the current node that have caused such an error."""

        self._configured = ansible_cfg.read_connection_defaults()
        """The connection variables from Ansible's configuration, each with its value and where that is set."""
        self._defaults = {variable: value for variable, (value, _) in self._configured.items()}
        self._evaluated = evaluation.evaluate(hosts, tree, self._defaults, vault)

        serf_label = gridtui_vars.LABEL + "serf"  # a Serf source gives this label to each of its hosts
        self._has_serf_members = any(serf_label in host.variables for host in hosts.values())
        self._mentions_label: dict[str, bool] = {}
        """The answers of `_may_use_serf_labels`, by the `repr` of the value."""

    def build_node(self, host: EffectiveHost) -> Node:
        """Build a host's node. If it is unusable, its `problem` is the first of its `errors`."""
        result = self._evaluated.get(host.name)
        first_error_index = len(self.errors)
        self._unusable_variables = set()
        if result:
            for problem in result.problems:
                self._mark_unusable(host, problem.variable, problem.message, problem.hint)

        on_error = partial(self._report_error, host)
        on_warning = partial(self._report_warning, host)
        node = build(
            host.name, host.groups, host.variables, on_error, on_warning, evaluated=result, defaults=self._defaults
        )

        only_checks_are_unusable = self._unusable_variables == {"gridtui_checks"}

        # Checks are commands. The members of a Serf source (`serf:NODE`) publish their own labels, and must not be able
        # to put their text into a command that way.
        has_templated_checks = node.checks and result and "gridtui_checks" in result.values
        if has_templated_checks and self._may_use_serf_labels(host.variables["gridtui_checks"]):
            message = f"gridtui_checks of {host.name} uses a label, which any Serf member can set"
            self._mark_unusable(host, "gridtui_checks", message, "use a variable of your own")
            node = replace(node, checks=())

        if len(self.errors) > first_error_index:
            error = str(self.errors[first_error_index])
            if only_checks_are_unusable:
                # The node can still be watched and used. One UNKNOWN check says what is missing.
                return replace(node, checks=(CustomCheck("gridtui_checks", "", problem=error),))
            node = replace(node, problem=error)
        if node.checks:
            node = replace(node, checks=tuple(_locate_ca(check, host) for check in node.checks))
            self._report_unusable_checks(host, node)
        return node

    def _report_unusable_checks(self, host: EffectiveHost, node: Node) -> None:
        """Add an error for each check that cannot run.

        The node stays usable, so that it is still watched. There, such a check is UNKNOWN.
        """
        for check in node.checks:
            obstacle = check.find_obstacle(node.ping_only)
            ca = check.target.ca if check.target else ""
            if ca and not os.path.isfile(ca):
                path = "<vault>" if "checks" in node.encrypted else clean(ca)
                obstacle = (f"the CA file {path} does not exist", "correct `ca`, which is relative to the inventory")
            if obstacle:
                reason, fix = obstacle
                message = f"check {check.name} of {node.name} cannot run: {reason}"
                self.errors.append(self._tree.locator.build_error(message, self._locate(host, "gridtui_checks"), fix))

    def _report_error(self, host: EffectiveHost, variable: str, message: str, hint: str) -> None:
        """Report an invalid value. A plain one fails the inventory; an evaluated one only makes its node unusable."""
        result = self._evaluated.get(host.name)
        if result is None or variable not in result.values:
            self._tree.fail(message, self._locate(host, variable), hint)
        elif variable in result.encrypted:  # the message would reveal the value
            self._mark_unusable(host, variable, f"{variable} of {host.name} is encrypted, and its value is invalid", "")
        else:
            self._mark_unusable(host, variable, f"{host.name}: {message}", hint)

    def _report_warning(self, host: EffectiveHost, variable: str, message: str) -> None:
        result = self._evaluated.get(host.name)
        if result and variable in result.encrypted:  # the message would reveal the value
            message = f"{variable} is encrypted, and a part of it is ignored"
        self._tree.warn(message, self._locate(host, variable))

    def _mark_unusable(self, host: EffectiveHost, variable: str, message: str, hint: str) -> None:
        self._unusable_variables.add(variable)
        error = self._tree.locator.build_error(message, self._locate(host, variable), hint)
        self.errors.append(error)

    def _locate(self, host: EffectiveHost, variable: str) -> SourceLocation:
        """Return where a host's variable is set: in the inventory, or else in Ansible's configuration."""
        if variable in self._configured and variable not in host.variables:
            _, origin = self._configured[variable]
            return SourceLocation(Path(origin))
        return self._place(host.name, variable)

    def _may_use_serf_labels(self, value: Any) -> bool:
        """Whether the templates in `value` mention a label, in an inventory where Serf members can set labels."""
        if not self._has_serf_members:
            return False
        key = repr(value)
        if key not in self._mentions_label:
            # A template can reach a label through other variables, even through those of another host (`hostvars`).
            all_variables = [host.variables for host in self._hosts.values()]
            names = templates.find_mentioned_names([value], all_variables)
            self._mentions_label[key] = any(name.startswith(gridtui_vars.LABEL) for name in names)
        return self._mentions_label[key]


def _locate_ca(check: CustomCheck, host: EffectiveHost) -> CustomCheck:
    """Return the check with the absolute path of its CA file, which must not depend on the working directory."""
    if not check.target or not check.target.ca:
        return check
    folder = host.magic_variables()["inventory_dir"]
    path = os.path.join(folder, os.path.expanduser(check.target.ca))
    return replace(check, target=replace(check.target, ca=path))


class _Login(NamedTuple):
    """How to connect to a node. The fields are those of `Node`."""

    address: str
    """'' if no variable sets it."""
    port: int | None
    user: str | None
    local: bool
    identity: str | None
    ssh_options: Mapping[str, str]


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

    `evaluated` has the results for templates and encrypted values. `defaults` apply where the inventory does not set
    a variable.
    """
    effective = {**defaults, **variables} if defaults else variables
    node_vars = dict(variables)
    encrypted_fields: frozenset[str] = frozenset()
    if evaluated:
        effective = _apply_evaluated(effective, evaluated)
        encrypted_fields = _find_fields(evaluated.encrypted)
        # `Node.vars` has the variables as they were written. The few that gridtui later reads from it must be
        # evaluated, but a decrypted value must never get there.
        for variable in _READ_FROM_VARS:
            if variable in evaluated.values and variable not in evaluated.encrypted:
                node_vars[variable] = evaluated.values[variable]

    own = gridtui_vars.read(effective, fail, warn)  # gridtui's own variables, `gridtui_*`
    login = _read_login(effective, fail, warn)
    return Node(
        name=name,
        address=login.address or name,
        port=login.port,
        user=login.user,
        local=login.local,
        identity=login.identity,
        ssh_options=login.ssh_options,
        groups=groups,
        vars=MappingProxyType(node_vars),
        labels=MappingProxyType(own.labels) if own.labels else NOTHING,
        thresholds=MappingProxyType(dict(own.thresholds)) if own.thresholds else NOTHING,
        parent=own.parent,
        watcher=own.watcher,
        maintenance=own.maintenance,
        interval=own.interval,
        slow_interval=own.slow_interval,
        ping_interval=own.ping_interval,
        encrypted=encrypted_fields,
        job_user=None if login.local else own.job_user,  # the local node has no login, so it cannot have another one
        checks=own.checks,
        ping_only=own.ping_only and not login.local,
        bwlimit=own.bwlimit,
        # Automatic sleep is not for gridtui's own machine, nor for a device that it does not log in to.
        auto_power=own.auto_power and not login.local and not own.ping_only,
        wake_command=own.wake_command,
        sleep_command=own.sleep_command,
    )


def _apply_evaluated(variables: Mapping[str, Any], evaluated: EvaluatedVars) -> dict[str, Any]:
    """Return the variables with their evaluated values, and without those that could not be evaluated."""
    result = {**variables, **evaluated.values}
    for problem in evaluated.problems:
        result.pop(problem.variable, None)
    return result


def _read_login(variables: Mapping[str, Any], fail: OnError, warn: OnWarning) -> _Login:
    """Read the connection variables. Where several of them set the same thing, they win in Ansible's order."""
    # The early options are those in `ansible_ssh_args`. Only they win over `ansible_port` and `ansible_user`.
    options, early_options = _read_options(variables, fail, warn)

    identity = _read_text(variables, ("ansible_ssh_private_key_file", "ansible_private_key_file"), fail)
    if identity is None:
        identity = options.get("identityfile")

    destination = _read_address(variables, fail) or ""
    user_in_address, _, address = destination.rpartition("@")  # ssh accepts `root@192.0.2.1`
    is_local = _read_connection(variables, fail, warn) == "local"
    port = _read_port(variables, options, early_options, fail)

    user = (
        early_options.get("user")
        or _read_text(variables, ("ansible_ssh_user", "ansible_user"), fail)
        or options.get("user")
        or user_in_address
    )
    return _Login(
        address=address,
        port=port,
        user=user or None,
        local=is_local,
        identity=os.path.expanduser(identity) if identity else None,
        ssh_options=MappingProxyType(options) if options else NOTHING,
    )


def override_login(node: Node, extra: Mapping[str, Any]) -> Node:
    """Return the node with the connection variables among Ansible's extra variables (`-e`) applied.

    Templates are ignored. Raises UsageError for an invalid value.
    """

    def fail(_variable: str, message: str, hint: str) -> None:
        raise UsageError(message, hint=hint)

    given = {}
    for name, value in extra.items():
        if name not in templates.CONNECTION or templates.has_template(value):
            continue
        # As in Ansible, the inventory's `ansible_ssh_user` wins even over `-e ansible_user=...`.
        stronger_synonym = name.replace("ansible_", "ansible_ssh_")
        if stronger_synonym not in node.vars:
            given[name] = value
    if not given:
        return node

    # Parse them by building a node without a name, so that even its address is empty unless it is given.
    overrides = build(name="", groups=(), variables=given, fail=fail, warn=lambda *_: None)
    fields = {}
    for field in ("address", "port", "user", "identity"):
        value = getattr(overrides, field)
        if value:
            fields[field] = value
    options = MappingProxyType({**node.ssh_options, **overrides.ssh_options})
    still_encrypted = node.encrypted.difference(fields)  # a replaced field no longer holds a decrypted value
    return replace(node, **fields, ssh_options=options, encrypted=still_encrypted)


def check_parents(nodes: Mapping[str, Node], fail: Callable[[str, str, str], None]) -> None:
    """Check that each `gridtui_parent` is a node of the inventory, and that the parents form no loop.

    `fail` gets the node's name, a message and a hint.
    """
    for node in nodes.values():
        # An encrypted parent is not reported, because the message would reveal it.
        if node.parent is None or node.parent in nodes or "parent" in node.encrypted:
            continue
        near = difflib.get_close_matches(node.parent, nodes, 1)
        hint = f"did you mean {near[0]}?" if near else ""
        message = f"gridtui_parent of {node.name} is `{clean(node.parent, 80)}`, which is not a node in this inventory"
        fail(node.name, message, hint)

    for loop in _find_parent_loops(nodes):
        shown = " → ".join(loop[:_MAX_SHOWN_LOOP])
        fail(loop[0], f"gridtui_parent forms a loop: {shown}", "")


def check_thresholds_of_checks(nodes: Mapping[str, Node], warn: Callable[[str, str], None]) -> None:
    """Warn of each threshold `check.NAME…` for which no node has a check, or whose label no such check can report.

    `warn` gets the name of the first node that has the threshold, and a message.
    """
    labels_by_check: dict[str, set[str] | None] = {}  # None for a command, which may report any label
    for node in nodes.values():
        for check in node.checks:
            if check.problem:
                return  # the names of this node's checks are unknown
            labels = labels_by_check.setdefault(check.name, {"time"})
            if check.target is None:
                labels_by_check[check.name] = None
            elif check.target.url and labels:
                labels.add(CERTIFICATE_DAYS)

    reported: set[str] = set()
    for node in nodes.values():
        if "thresholds" in node.encrypted:
            continue
        for key in node.thresholds.keys() - reported:
            prefix, _, rest = key.partition(".")
            name, _, label = rest.partition(".")
            if prefix != CHECK or not name:
                continue
            reported.add(key)
            labels = labels_by_check.get(name)
            shown = f"gridtui_thresholds.{clean(key, 80)} has no effect"
            if name not in labels_by_check:
                warn(node.name, f"{shown}: no node has a check of that name")
            elif label and labels and label not in labels:
                warn(node.name, f"{shown}: that check reports {' and '.join(sorted(labels))}")


def find_watcher(nodes: Mapping[str, Node], fail: Callable[[str, str, str], None]) -> str | None:
    """Return the node that `gridtui_watcher` names, or None. An inventory has at most one.

    `fail` gets the name of the node that has an invalid value, a message and a hint.
    """
    watcher = None
    for node in nodes.values():
        if node.watcher is None or node.watcher == watcher:
            continue
        named = clean(node.watcher, 80)
        if "watcher" in node.encrypted:
            fail(node.name, "gridtui_watcher is encrypted by ansible-vault", "write it in plain text")
        elif node.watcher not in nodes:
            near = difflib.get_close_matches(node.watcher, nodes, 1)
            hint = f"did you mean {near[0]}?" if near else "add that machine to the inventory"
            fail(node.name, f"gridtui_watcher is `{named}`, which is not a node in this inventory", hint)
        elif nodes[node.watcher].ping_only:
            fail(node.name, f"gridtui_watcher is {named}, which has gridtui_ping_only", "name a node with a login")
        elif watcher:
            fail(node.name, f"gridtui_watcher names both {watcher} and {named}", "set it once, in the vars of `all`")
        else:
            watcher = node.watcher
    return watcher


def _find_parent_loops(nodes: Mapping[str, Node]) -> Iterator[list[str]]:
    """Yield each loop of parents once, with its first node repeated at the end: [a, b, a]."""
    checked: set[str] = set()
    for start in nodes:
        chain: dict[str, None] = {}  # a dictionary keeps the order, and finds a name quickly
        name: str | None = start
        while name is not None and name in nodes and name not in checked:
            if name in chain:
                names = list(chain)
                yield [*names[names.index(name) :], name]
                break
            chain[name] = None
            name = nodes[name].parent
        checked.update(chain)


def _find_fields(variables: Iterable[str]) -> frozenset[str]:
    """Return the names of the fields of `Node` that these variables may set."""
    fields: set[str] = set()
    for variable in variables:
        if variable.startswith("gridtui_label"):  # `gridtui_labels` or `gridtui_label_KEY`
            fields.add("labels")
        else:
            short_name = re.sub("^(ansible_ssh_|ansible_|gridtui_)", "", variable)
            fields.update(_FIELDS.get(short_name, ()))
    return frozenset(fields)


def _find_first_set(variables: Mapping[str, Any], names: Iterable[str]) -> tuple[str, Any]:
    """Return the name and the value of the first of `names` that is set and not empty, or else ('', None)."""
    for name in names:
        value = variables.get(name)
        if value is not None and value != "":
            return name, value
    return "", None


def _read_text(variables: Mapping[str, Any], names: tuple[str, ...], fail: OnError) -> str | None:
    """Return the value of the first of `names` that is set, as text. None if none is set, or if the value is invalid.

    The text must be safe as an argument of ssh.
    """
    name, value = _find_first_set(variables, names)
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
    """Return `ansible_host`, which may begin with `USER@`. None if it is not set or invalid."""
    names = ("ansible_ssh_host", "ansible_host")
    address = _read_text(variables, names, fail)
    if address is None:
        return None
    name, _ = _find_first_set(variables, names)
    if any(char.isspace() for char in address):
        fail(name, f"{name} is {quote_value(address)}; an address must not contain spaces", "")
        return None
    if match := re.fullmatch(r"([^:]+):([0-9]+)", address):
        host, port = match.groups()
        hint = f"write {host} there, and {port} as ansible_port"
        fail(name, f"{name} is {quote_value(address)}; the port needs its own variable", hint)
        return None
    return address


def _read_port(
    variables: Mapping[str, Any], options: Mapping[str, str], early_options: Mapping[str, str], fail: OnError
) -> int | None:
    """Return the port from `early_options`, or else from `ansible_port`, or else from the other ssh options.

    Returns None if it is not set or invalid. `_read_options` explains the two kinds of options.
    """
    name = "ansible_ssh_args"  # the variable that an error is reported for
    value: Any = early_options.get("port")
    if value is None:
        name, value = _find_first_set(variables, ("ansible_ssh_port", "ansible_port"))
    if value is None:
        name = "ansible_ssh_common_args"
        value = options.get("port")
    if value is None:
        return None

    if not _is_port(value):
        hint = "YAML reads 1:30 as 90 and 010 as 8: put it in quotes" if isinstance(value, int | float) else ""
        fail(name, f"{name} is {quote_value(value)}; a port is a number from 1 to 65535", hint)
        return None
    return int(str(value).strip())


def _is_port(value: Any) -> bool:
    """Whether this is a number from 1 to 65535, or such a number as text."""
    if not isinstance(value, str | int):
        return False
    text = str(value).strip()
    is_short_number = text.isascii() and text.isdigit() and len(text) <= 5
    return is_short_number and 0 < int(text) < 65536


def _read_connection(variables: Mapping[str, Any], fail: OnError, warn: OnWarning) -> str | None:
    """Return the short name of `ansible_connection`, or None. Warns about a plugin that is neither SSH nor `local`."""
    connection = _read_text(variables, ("ansible_connection",), fail)
    if connection is None:
        return None
    connection = connection.rpartition(".")[2]  # `ansible.builtin.ssh` is `ssh`
    if connection not in _CONNECTIONS:
        shown = clean(connection, 40)
        warn("ansible_connection", f"ansible_connection is `{shown}`; gridtui still uses SSH for this node")
    return connection


def _read_options(
    variables: Mapping[str, Any], fail: OnError, warn: OnWarning
) -> tuple[dict[str, str], dict[str, str]]:
    """Return all ssh options, and the early ones among them.

    The early options are those in `ansible_ssh_args`. Ansible passes them before `ansible_port` and `ansible_user`, so
    they win over these: ssh uses the first value of an option.
    """
    options: dict[str, str] = {}
    early_options: dict[str, str] = {}
    for name in ("ansible_ssh_args", "ansible_ssh_common_args", "ansible_ssh_extra_args"):
        text = variables.get(name)
        if not text:
            continue
        if not isinstance(text, str):
            fail(name, f"{name} is {quote_value(text)}; it must be text with ssh options", "")
            continue
        try:
            parsed, unsupported = parse_ssh_args(text)
        except ValueError as error:
            reason = str(error).lower()
            fail(name, f"cannot parse {name}: {reason}", "close the quote")
            continue
        if unsupported:
            warn(name, f"{name}: `{clean(unsupported[0], 60)}` is ignored")

        for keyword, value in parsed.items():
            options.setdefault(keyword, value)
        if name == "ansible_ssh_args":
            early_options = parsed
    return options, early_options
