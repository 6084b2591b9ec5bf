"""Evaluate complex templates in a single Ansible run, and cache the results.

Ansible gets a generated inventory with the variables that the templates can use, and runs `debug`, which contacts no node. Inventory and
playbook are passed through pipes because they can contain decrypted values.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
import signal
import subprocess
import tempfile
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .._base import store
from ..errors import StateError
from ..model import clean
from . import ansible_cfg, ansible_cli, templates
from .documents import VaultValue
from .report import is_secret
from .templates import TemplateError
from .tree import EffectiveHost, InventoryTree
from .vault import Vault, VaultError

TIMEOUT = 120.0
"""Seconds per run. Each template adds 0.1 s: one that uses `hostvars` takes Ansible 50 ms."""
_PREFIX = "gridtui_of_"
"""Prefix for variables that would otherwise change how Ansible itself runs."""
_RESULT = re.compile(
    r"^(ok|failed|fatal): \[([^\]\n]+)\](?:: FAILED!)?(?: =>)? (?:\(item=(batch )?([0-9]+)\) => )?(?=\{)", re.MULTILINE
)
_BATCH = 100
_CACHE = "templates.json"
_MAX_CACHED = 20

_BLOCK = re.compile(r"\{\{.*?\}\}|\{%.*?%\}", re.DOTALL)
_WORD = re.compile(r"'[^']*'|\"[^\"]*\"|\w+")
_UNREADABLE = {"__ansible_vault": "$ANSIBLE_VAULT;1.1;AES256\n3030\n"}
"""A value that makes every template fail, even with `default`."""

_HOST_SPECIFIC = frozenset(
    ["group_names", "inventory_dir", "inventory_file", "inventory_hostname", "inventory_hostname_short"]
)
_USES_OTHERS = frozenset(["hostvars", "groups", "play_hosts", "ansible_play_hosts", "ansible_play_hosts_all"])
_PURE = frozenset(
    """abs and basename bool capitalize combine count d default defined dict dict2items difference dirname divisibleby else elif endswith
    eq equalto even extract first flatten float for format ge get gt if in index int intersect ipaddr ipv4 ipv6 is items items2dict join keys
    last le length list lower lstrip lt map mapping match max min mod ne none not number odd or quote range regex regex_escape
    regex_findall regex_replace regex_search reject rejectattr replace reverse round rstrip search select selectattr sequence set sort
    split splitext startswith string strip sum ternary title trim true undefined union unique upper values zip""".split()  # noqa: SIM905
)
"""Filters, tests and functions whose result depends only on their arguments."""
_CALL = re.compile(r"\|\s*([\w.]+)|([\w.]+)\s*\(|\bis\s+(?:not\s+)?([\w.]+)")
_LITERAL = re.compile(r"'[^']*'|\"[^\"]*\"")


@dataclass(frozen=True, slots=True)
class TemplateResult:
    """The value of a variable, or a TemplateError."""

    value: Any
    encrypted: bool = False


def evaluate(
    requests: Sequence[tuple[str, str]],
    hosts: Mapping[str, EffectiveHost],
    tree: InventoryTree,
    defaults: Mapping[str, str],
    vault: Vault,
) -> dict[tuple[str, str], TemplateResult]:
    """Evaluate each requested (host, variable) pair. `defaults` apply where a host does not set a variable."""
    results: dict[tuple[str, str], TemplateResult] = {}
    duplicates: dict[tuple[Any, ...], list[tuple[str, str]]] = {}
    used_names: list[set[str]] = []
    for name, variable in requests:
        variables = hosts[name].variables
        used = templates.find_used_names(variables[variable], variables)
        hidden = _find_hidden(used, hosts[name], vault)
        # The hosts of a group share its template objects. Evaluate these once unless they use host-specific values.
        own = name if used & _HOST_SPECIFIC else ""
        values = sorted((word, id(variables[word])) for word in used & variables.keys())
        key = (own, id(variables[variable]), *hidden, *values)
        if key not in duplicates:
            used_names.append(used)
        duplicates.setdefault(key, []).append((name, variable))
    if duplicates:
        task = _TemplateRun([pairs[0] for pairs in duplicates.values()], used_names, hosts, tree, defaults, vault)
        for pairs, answer in zip(duplicates.values(), task.run(), strict=True):
            results.update(dict.fromkeys(pairs, answer))
    return results


def _find_hidden(names: set[str], host: EffectiveHost, vault: Vault) -> dict[str, TemplateError]:
    """Return an error for each variable that may be set in an undecryptable file: a default must not replace it."""
    if not vault.has_files:
        return {}
    unset = sorted(names - host.variables.keys() - _HOST_SPECIFIC - _USES_OTHERS)
    return {name: error for name in unset if (error := vault.find_hidden(name, host.owners))}


class _TemplateRun:
    """A set of templates, with the inventory and playbook that evaluate them."""

    def __init__(
        self,
        requests: Sequence[tuple[str, str]],
        used_names: Sequence[set[str]],
        hosts: Mapping[str, EffectiveHost],
        tree: InventoryTree,
        defaults: Mapping[str, str],
        vault: Vault,
    ) -> None:
        self._requests = requests
        self._used_names = list(used_names)
        self._defaults = defaults
        self._vault = vault
        self._unreadable: dict[str, TemplateError] = {}
        self._pure = True
        self._decrypted: set[str] = set()
        shared_names: set[str] = set()
        if any(used & _USES_OTHERS for used in used_names):
            every = [host.variables for host in hosts.values()]
            values = [hosts[name].variables[variable] for name, variable in requests]
            shared_names = templates.find_mentioned_names(values, every)
            self._used_names = [shared_names if used & _USES_OTHERS else used for used in used_names]
        names = set().union(shared_names, *used_names)
        set_controller = {"ansible_host", "playbook_dir", "inventory_dir", "inventory_file", *defaults}
        known = names & set_controller.union(*(host.variables for host in hosts.values()))
        self._renamed = {name for name in known if name.startswith("ansible_") or name.endswith(("_dir", "_file"))}
        self._unknown_facts = any(name.startswith("ansible_") for name in names - known)
        self._secret = any(map(is_secret, known))
        inside = hosts if shared_names else {name: hosts[name] for name, _ in requests}
        variables = {name: self._export_variables(host, known, names - set_controller) for name, host in inside.items()}
        for index, (name, variable) in enumerate(requests):
            own = variables[name]
            own[f"{_PREFIX}template_{index}"] = self._export_value(variable, hosts[name].variables[variable])
            if self._used_names[index] is shared_names:
                own.setdefault(f"{_PREFIX}templates", []).append(index)
            for word, value in {"ansible_host": name, **defaults}.items():
                if word in known:
                    own.setdefault(_PREFIX + word, value)
        self._inventory: dict[str, Any] = {"all": {"hosts": variables}}
        for group in tree.groups.values():
            if group.name != "all":
                members = {name: None for name in group.hosts if name in inside}
                self._inventory[group.name] = {"hosts": members, "children": dict.fromkeys(group.children)}

    def _export_variables(self, host: EffectiveHost, known: set[str], names: set[str]) -> dict[str, Any]:

        hidden = _find_hidden(names, host, self._vault)
        self._unreadable |= hidden
        variables = {name: value for name, value in host.magic_variables().items() if name in known}
        variables |= {name: host.variables[name] for name in sorted(known & host.variables.keys())}
        values = {self._rename(name): self._export_value(name, value) for name, value in variables.items()}
        return values | {self._rename(name): _UNREADABLE for name in hidden}

    def _rename(self, name: str) -> str:
        return _PREFIX + name if name in self._renamed else name

    def _export_value(self, name: str, value: Any) -> Any:
        """Decrypt a value and rename the variables in it for the generated inventory."""
        if isinstance(value, VaultValue):
            try:
                plain = self._vault.decrypt_value(value)
            except VaultError as error:
                self._unreadable[name] = error
                return _UNREADABLE
            self._decrypted.add(name)
            return self._export_value(name, plain)
        if isinstance(value, Mapping):
            return {key: self._export_value(name, item) for key, item in value.items()}
        if isinstance(value, list):
            return [self._export_value(name, item) for item in value]
        if not templates.has_template(value):
            return self._rename(value) if isinstance(value, str) else value  # `hostvars[gate][key]`
        self._pure = self._pure and _is_pure(value)
        return _BLOCK.sub(lambda block: _WORD.sub(self._rename_match, block[0]), value)

    def _rename_match(self, match: re.Match[str]) -> str:
        word = match[0]
        quote = word[0] if word[0] in "'\"" else ""
        return quote + self._rename(word.strip(quote) if quote else word) + quote

    def _build_playbook(self) -> list[dict[str, Any]]:
        """Build two plays: templates that use `hostvars` run on their own host, which is slow; all others run in batches.

        A task costs more than a template, hence the batches. The templates of a failed batch are retried one by one.
        """
        independent = [[index, name] for index, (name, _) in enumerate(self._requests) if not self._uses_others(index)]
        others = sorted({name for index, (name, _) in enumerate(self._requests) if self._uses_others(index)})
        template = f"'{_PREFIX}template_' ~ "
        value = f"hostvars[{{0}}[1]][{template}{{0}}[0]]"
        batch = f"{{% set all = [] %}}{{% for one in item %}}{{% set _ = all.append([one[0], {value.format('one')}]) %}}{{% endfor %}}"
        failed = f"{{{{ {_PREFIX}batches.results | selectattr('failed') | map(attribute='item') | flatten(1) }}}}"
        plays = []
        if independent:
            batches = [independent[at : at + _BATCH] for at in range(0, len(independent), _BATCH)]
            first = _build_task(batch + "{{ all | to_json }}", batches, "batch {{ item[0][0] }}")
            first["register"] = f"{_PREFIX}batches"
            retry = _build_task(f"{{{{ {value.format('item')} }}}}", failed, "{{ item[0] }}")
            plays.append(_build_play(["localhost"], first, retry))
        if others:
            message = f"{{{{ lookup('vars', {template}item) }}}}"
            plays.append(_build_play(others, _build_task(message, f"{{{{ {_PREFIX}templates }}}}", "{{ item }}")))
        return plays

    def _uses_others(self, index: int) -> bool:
        return bool(self._used_names[index] & _USES_OTHERS)

    def run(self) -> list[TemplateResult]:
        """Return the results in request order."""
        inventory = json.dumps(self._inventory, default=str)
        playbook = json.dumps(self._build_playbook())
        inputs = "\0".join([inventory, playbook, *_describe_installation()])
        key = hashlib.sha256(inputs.encode("utf-8", "surrogateescape")).hexdigest()
        has_secrets = self._decrypted or self._secret
        cacheable = self._pure and not has_secrets and not (self._unknown_facts and _caches_facts())
        cache = _read_cache() if cacheable else {}
        results = cache.get(key)
        if not isinstance(results, list) or len(results) != len(self._requests):
            text, failure = _run(inventory, playbook, TIMEOUT + len(self._requests) / 10)
            results = self._parse_output(text, failure)
            if cacheable and not failure:
                _write_cache(cache, key, results)
        return [
            TemplateResult(
                self._build_error(index, error) if error else value,
                not self._used_names[index].isdisjoint(self._decrypted),
            )
            for index, (value, error) in enumerate(results)
        ]

    def _build_error(self, index: int, reason: str) -> TemplateError:
        used_names = self._used_names[index]
        if "ecrypt" in reason and (hidden := sorted(used_names & self._unreadable.keys())):
            error = self._unreadable[hidden[0]]
            return error if len(hidden) == 1 else TemplateError("it uses a value that cannot be decrypted", error.hint)
        missing = re.search(r"^'([^']+)' is undefined|HostVarsVars.* has no attribute '([^']+)'", reason)
        name = missing and (missing[1] or missing[2])
        if name not in used_names and any(word in self._decrypted or is_secret(word) for word in used_names):
            return TemplateError("Ansible reported an error; the message is not shown because it may contain a secret")
        if name:
            return TemplateError(f"`{name}` is not set", "set it, or add `| default('...')`")
        return TemplateError(reason)

    def _parse_output(self, text: str, failure: str) -> list[tuple[Any, str]]:
        """Parse Ansible's output into a (value, error) pair per template."""
        results: dict[int, tuple[Any, str]] = {}
        decoder = json.JSONDecoder()
        for match in _RESULT.finditer(text):
            if match[4] is None:  # a host's last line
                continue
            message = decoder.raw_decode(text, match.end())[0].get("msg")
            if not match[3]:
                results[int(match[4])] = (
                    (_parse_value(message), "") if match[1] == "ok" else (None, _parse_error(str(message)))
                )
            elif match[1] == "ok":
                for index, value in json.loads(message) if isinstance(message, str) else message:
                    results[index] = (_parse_value(value), "")
        none = (None, failure or "Ansible returned no value")
        return [results.get(index, none) for index in range(len(self._requests))]


def _build_task(message: str, loop: Any, label: str) -> dict[str, Any]:
    return {"debug": {"msg": message}, "loop": loop, "loop_control": {"label": label}, "ignore_errors": True}


def _build_play(hosts: list[str], *tasks: dict[str, Any]) -> dict[str, Any]:
    return {"hosts": hosts, "connection": "local", "gather_facts": False, "tasks": tasks}


def _parse_value(message: Any) -> Any:
    """Return a template's value, or None for `omit`, which makes `debug` print its default message."""
    text = str(message)
    return None if text == "Hello world!" or text.startswith("__omit_place_holder__") else message


def _parse_error(message: str) -> str:
    """Extract the template error from Ansible's task error."""
    message = re.split(r"value for 'msg': |undefined variable\.\. |The error was: ", message)[-1]
    message = message.strip().splitlines()[0] if message.strip() else "Ansible gave no reason"
    return clean(message, 300)


def _is_pure(text: str) -> bool:
    calls = _CALL.findall(_LITERAL.sub("''", text))
    return all(name.rpartition(".")[2] in _PURE for call in calls for name in call if name)


def _describe_installation() -> list[str]:
    """Return the parts of Ansible's installation and configuration that can affect a result."""
    path = ansible_cli.find("ansible-playbook") or ""
    parts = [path, str(os.stat(path).st_mtime_ns) if path else ""]
    parts += [f"{name}={value}" for name, value in sorted(os.environ.items()) if name.startswith("ANSIBLE_")]
    file = ansible_cfg.find()
    if file:
        with contextlib.suppress(OSError):
            parts += [os.path.abspath(file), file.read_text("utf-8", "replace")]
    return parts


def _caches_facts() -> bool:
    """Whether Ansible caches facts, so that a fact can change between runs."""
    return ansible_cfg.read_setting("defaults", "fact_caching", "ANSIBLE_CACHE_PLUGIN")[0] not in ("", "memory")


def _run(inventory: str, playbook: str, timeout: float) -> tuple[str, str]:
    """Return the output of ansible-playbook, and an error if it did not finish."""
    ansible = ansible_cli.find("ansible-playbook")
    if not ansible:
        return "", "only Ansible can evaluate it, and ansible-playbook is not installed"
    with tempfile.TemporaryDirectory(prefix="gridtui-") as name:
        folder = Path(name)
        pipe = folder / "inventory"
        os.mkfifo(pipe, 0o600)
        (folder / "none").write_text("none")
        feeder = threading.Thread(target=_feed, args=(pipe, inventory), daemon=True)
        feeder.start()
        with subprocess.Popen(
            [*ansible_cli.command(ansible), "-i", str(pipe), "/dev/stdin"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=_environment(folder),
            start_new_session=True,  # without a terminal nothing can prompt
        ) as process:
            try:
                out, err = process.communicate(playbook.encode(), timeout)
            except BaseException as error:
                _terminate(process)
                if isinstance(error, subprocess.TimeoutExpired):
                    return "", f"Ansible timed out after {timeout:.0f} s"
                raise
            finally:
                while feeder.is_alive():  # Ansible never read the pipe
                    os.close(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK))
                    feeder.join(0.05)
    if process.returncode in (0, 2):  # 2: some templates have no value
        return out.decode("utf-8", "replace").replace(_PREFIX, ""), ""
    lines = [line for line in err.decode("utf-8", "replace").splitlines() if "ERROR" in line]
    return "", f"ansible-playbook failed: {clean(lines[0] if lines else f'status {process.returncode}', 300)}"


def _terminate(process: subprocess.Popen[bytes]) -> None:
    """Send SIGTERM first: the workers have their own sessions, so only Ansible can terminate them."""
    process.terminate()
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(2)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


def _feed(pipe: Path, text: str) -> None:
    with contextlib.suppress(BrokenPipeError), pipe.open("w", encoding="utf-8") as file:
        file.write(text)


def _environment(folder: Path) -> dict[str, str]:
    """The user's environment, with overrides for every setting that could log, send or hide results, or prompt for a password."""
    none = str(folder / "none")
    return {
        **os.environ,
        "ANSIBLE_CALLBACKS_ENABLED": "ansible.builtin.minimal",
        "ANSIBLE_CALLBACK_PLUGINS": str(folder),
        "ANSIBLE_CALLBACK_RESULT_FORMAT": "json",
        "ANSIBLE_DEBUG": "False",
        "ANSIBLE_DEPRECATION_WARNINGS": "False",
        "ANSIBLE_DISPLAY_FAILED_STDERR": "False",
        "ANSIBLE_DISPLAY_OK_HOSTS": "True",
        "ANSIBLE_FORCE_COLOR": "False",
        "ANSIBLE_GATHERING": "explicit",
        "ANSIBLE_INVENTORY_ENABLED": "ansible.builtin.yaml",
        "ANSIBLE_LOCALHOST_WARNING": "False",
        "ANSIBLE_LOCAL_TEMP": str(folder / "tmp"),
        "ANSIBLE_LOG_PATH": os.devnull,
        "ANSIBLE_NOCOLOR": "True",
        "ANSIBLE_NO_LOG": "False",
        "ANSIBLE_STDOUT_CALLBACK": "ansible.builtin.default",
        "ANSIBLE_STRATEGY": "ansible.builtin.linear",
        "ANSIBLE_VARS_ENABLED": "ansible.builtin.host_group_vars",
        "ANSIBLE_VAULT_IDENTITY_LIST": f"none@{none}",
        "ANSIBLE_VAULT_PASSWORD_FILE": none,
        "ANSIBLE_VERBOSITY": "0",
        "LC_ALL": "C.UTF-8",
    }


# Only results that contain no secret and depend solely on the inventory and Ansible's configuration are cached.


def _read_cache() -> dict[str, Any]:
    with contextlib.suppress(StateError):
        document = store.read_json(store.ensure_state_dir() / _CACHE)
        if isinstance(document, dict) and isinstance(document.get("runs"), dict):
            return dict(document["runs"])
    return {}


def _write_cache(cache: dict[str, Any], key: str, results: list[tuple[Any, str]]) -> None:
    runs = dict([*cache.items(), (key, results)][-_MAX_CACHED:])
    with contextlib.suppress(StateError):  # then Ansible runs again
        store.write_json(store.ensure_state_dir() / _CACHE, {"schema": 1, "runs": runs})
