"""Evaluate and decrypt the variables that gridtui needs, for all nodes at once.

`templates` resolves simple references, and `ansible_run` evaluates the rest. A variable that fails affects only its own
node.

Encrypted files of variables count as empty at first. The vault decrypts one only if it sets a variable that is needed,
so this module adds the names that the templates mention to `vault.mentioned`. `vault.has_files` says whether there is
any encrypted file, and `vault.is_needed()` whether one has yet to be read. Here, `has_template` is also true for an
encrypted value.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from ..model import clean
from . import gridtui_vars, templates
from .documents import VaultValue
from .report import mask_urls
from .templates import CONNECTION, NeedsAnsible, TemplateError, TemplateScope
from .tree import EffectiveHost, InventoryTree
from .vault import Vault, VaultError

_PLAYBOOK_ONLY = frozenset(gridtui_vars.PLAYBOOK_VARS) - {"gridtui_profile", "gridtui_grid_user"}
"""Variables that only playbooks use; Ansible evaluates them later."""
_REMOTE = frozenset(CONNECTION) - {"ansible_connection"}
"""Variables that a local node does not need."""


@dataclass(frozen=True, slots=True)
class VariableProblem:
    """Why one variable of a node cannot be evaluated."""

    variable: str
    message: str
    hint: str


@dataclass(slots=True)
class EvaluatedVars:
    """The results of evaluating one node's variables."""

    values: dict[str, Any] = field(default_factory=dict)
    encrypted: set[str] = field(default_factory=set)
    """Variables that are encrypted or derived from an encrypted value."""
    problems: list[VariableProblem] = field(default_factory=list)


def needs_evaluation(variable: str, value: Any) -> bool:
    """Whether this variable's value must be replaced before a node is built from it.

    That is so for a template or an encrypted value that gridtui reads. It is also so for an encrypted value that only
    playbooks read: that is replaced with None, because building a node rejects encrypted `gridtui_*` values.
    """
    # This runs for every variable of every host, so the usual plain values are ruled out first.
    if type(value) is str:
        if "{" not in value:
            return False
    elif not isinstance(value, dict | list | VaultValue):
        return False

    if variable in _PLAYBOOK_ONLY:
        return isinstance(value, VaultValue)
    is_read_by_gridtui = variable in CONNECTION or variable.startswith("gridtui_")
    return is_read_by_gridtui and templates.has_template(value)


def evaluate(
    hosts: Mapping[str, EffectiveHost], tree: InventoryTree, defaults: Mapping[str, str], vault: Vault
) -> dict[str, EvaluatedVars]:
    """Return the results for the nodes that need evaluation, by name.

    `defaults` are connection variables from Ansible's configuration. Templates that are not simple references are
    evaluated by running Ansible.
    """
    results, for_ansible = _evaluate_simple(hosts, defaults, vault)
    if for_ansible and vault.has_files:
        # These templates may use `hostvars`, so follow their names through the variables of all hosts.
        values = [hosts[name].variables[variable] for name, variable in for_ansible]
        all_variables = [host.variables for host in hosts.values()]
        vault.mentioned |= templates.find_mentioned_names(values, all_variables)

    if vault.is_needed():
        # Ansible is not run yet, because the loader will decrypt the files and then call this again.
        for name, variable in for_ansible:
            results[name].values[variable] = None  # a placeholder until that second call
        return results
    if not for_ansible:
        return results

    from . import ansible_run  # slow to import and rarely needed

    answers = ansible_run.evaluate(for_ansible, hosts, tree, defaults, vault)
    for (name, variable), answer in answers.items():
        result = results[name]
        if isinstance(answer.value, TemplateError):
            result.problems.append(_build_problem(hosts[name], variable, answer.value))
        else:
            result.values[variable] = answer.value
        if answer.encrypted:
            result.encrypted.add(variable)
    return results


def _evaluate_simple(
    hosts: Mapping[str, EffectiveHost], defaults: Mapping[str, str], vault: Vault
) -> tuple[dict[str, EvaluatedVars], list[tuple[str, str]]]:
    """Evaluate what needs no Ansible. Return the results by node, and the (node, variable) pairs that remain."""
    results: dict[str, EvaluatedVars] = {}
    for_ansible: list[tuple[str, str]] = []
    scopes = _Scopes(hosts, defaults, vault)
    for name, host in hosts.items():
        for variable, value in host.variables.items():
            if not needs_evaluation(variable, value):
                continue
            result = results.setdefault(name, EvaluatedVars())
            is_unused = variable in _PLAYBOOK_ONLY or (variable in _REMOTE and _is_local(host))
            if is_unused:  # so it need not be evaluated, and cannot make the node fail
                result.values[variable] = None
                continue

            if vault.has_files:
                vault.mentioned |= templates.find_mentioned_names([value], [host.variables])
            scope = scopes.for_host(name)
            try:
                result.values[variable] = templates.render(value, scope)
            except NeedsAnsible:
                for_ansible.append((name, variable))
            except TemplateError as error:
                result.problems.append(_build_problem(host, variable, error))
            if scope.encrypted:  # `render` sets this when it meets an encrypted value
                result.encrypted.add(variable)
    return results, for_ansible


def _is_local(host: EffectiveHost) -> bool:
    connection = str(host.variables.get("ansible_connection"))
    return connection in ("local", "ansible.builtin.local")


def _build_problem(host: EffectiveHost, variable: str, error: TemplateError) -> VariableProblem:
    what = f"{variable} of {host.name}"
    if isinstance(error, VaultError):  # its text is a clause such as "no vault password matches"
        how = "is encrypted" if isinstance(host.variables[variable], VaultValue) else "needs an encrypted value"
        return VariableProblem(variable, f"{what} {how}, and {error}", error.hint)
    return VariableProblem(variable, f"{what} cannot be evaluated: {clean(mask_urls(str(error)), 1000)}", error.hint)


class _Scopes:
    """Builds the scopes in which the templates of hosts are evaluated."""

    def __init__(self, hosts: Mapping[str, EffectiveHost], defaults: Mapping[str, str], vault: Vault) -> None:
        self._hosts = hosts
        self._defaults = defaults
        self._vault = vault

    def for_host(self, name: str) -> TemplateScope:
        """Return the variables as a task on this host would see them."""
        scope = self._build(self._hosts[name], {"ansible_host": name, **self._defaults})
        scope.hosts = self._for_hostvars
        return scope

    def _for_hostvars(self, name: str) -> TemplateScope | None:
        """Return the variables as `hostvars[name]` has them, which is without defaults. None for an unknown host."""
        if name not in self._hosts:
            return None
        return self._build(self._hosts[name], {})

    def _build(self, host: EffectiveHost, defaults: Mapping[str, str]) -> TemplateScope:
        """Build a scope from `defaults`, the variables that Ansible itself sets, and the host's own. Later ones win."""

        def find_in_undecryptable_file(name: str) -> TemplateError | None:
            """Return an error if an undefined variable may be in an undecryptable file of the host or its groups."""
            return self._vault.find_hidden(name, host.owners)

        names = {**defaults, **host.magic_variables(), **host.variables}
        return TemplateScope(names, self._vault.decrypt_value, hidden=find_in_undecryptable_file)
