"""Evaluate complex templates in a single Ansible run, and cache the results.

A *request* is a pair of a host's name and the name of one of its variables, whose value is a template. Ansible gets a
generated inventory with the variables that the templates can use, and runs `debug`, which contacts no node. Inventory
and playbook are passed through pipes because they can contain decrypted values.

In the generated inventory, the template of request number N is the variable `gridtui_of_template_N` of its host.
Variables such as `ansible_host` get the same prefix, because they would otherwise change how Ansible itself runs.

A template is *pure* if its result depends only on variables, and not on files, the time or the like. A variable is
*hidden* if it may be set in an encrypted file that cannot be decrypted. A template's *used names* are the variables
that it reads, directly or through other variables. A *fact* is a variable that Ansible gathers from a host.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import json
import os
import re
import secrets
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
"""The prefix of generated and renamed variables. The templates of the plays spell it out."""
_RESULT = re.compile(
    r"^(?P<status>ok|failed|fatal): \[[^\]\n]+\](?:: FAILED!)?(?: =>)? "
    r"(?:\(item=(?P<batch>batch )?(?P<index>[0-9]+)\) => )?(?=\{)",
    re.MULTILINE,
)
"""What Ansible prints before the JSON of a result: `ok: [web1] => (item=3) => `, or with `(item=batch 0)`."""
_UNDEFINED = re.compile(r"^'(?P<own>[^']+)' is undefined|HostVarsVars.* has no attribute '(?P<of_other_host>[^']+)'")
"""Ansible's errors for a variable that is not set."""
_BATCH_SIZE = 100
_EXIT_HOST_FAILED = 2
"""The exit status of ansible-playbook if some templates have no value."""
_CACHE = "templates.json"
_MAX_CACHED_RUNS = 20
_DUMMY_PASSWORD_FILE = "none"  # noqa: S105
"""Ansible gets this file instead of the user's vault passwords, because gridtui has already decrypted the values."""

_BLOCK = re.compile(r"\{\{.*?\}\}|\{%.*?%\}", re.DOTALL)
"""`{{ ... }}` or `{% ... %}`."""
_WORD = re.compile(r"'[^']*'|\"[^\"]*\"|\w+")
"""A quoted string or a name."""
_UNREADABLE = {"__ansible_vault": "$ANSIBLE_VAULT;1.1;AES256\n3030\n"}
"""A value that makes every template fail, even with `default`."""

_HOST_SPECIFIC = frozenset(
    ["group_names", "inventory_dir", "inventory_file", "inventory_hostname", "inventory_hostname_short"]
)
"""Variables that Ansible itself sets, and that differ between hosts."""
_USES_OTHERS = frozenset(["hostvars", "groups", "play_hosts", "ansible_play_hosts", "ansible_play_hosts_all"])
"""Variables through which a template can reach other hosts."""
_PURE = frozenset(
    """abs and basename bool capitalize combine count d default defined dict dict2items difference dirname divisibleby
    else elif endswith eq equalto even extract first flatten float for format ge get gt if in index int intersect ipaddr
    ipv4 ipv6 is items items2dict join keys last le length list lower lstrip lt map mapping match max min mod ne none
    not number odd or quote range regex regex_escape regex_findall regex_replace regex_search reject rejectattr replace
    reverse round rstrip search select selectattr sequence set sort split splitext startswith string strip sum ternary
    title trim true undefined union unique upper values zip""".split()  # noqa: SIM905
)
"""Filters, tests and functions whose result depends only on their arguments."""
_CALL = re.compile(r"\|\s*([\w.]+)|([\w.]+)\s*\(|\bis\s+(?:not\s+)?([\w.]+)")
"""A filter (`| name`), a function (`name(`) or a test (`is name`). One of the three groups has the name."""
_LITERAL = re.compile(r"'[^']*'|\"[^\"]*\"")
"""A quoted string."""


@dataclass(frozen=True, slots=True)
class TemplateResult:
    """The result of one request."""

    value: Any
    """The value of the variable, or a TemplateError."""
    encrypted: bool = False
    """Whether the template uses an encrypted value."""


def evaluate(
    requests: Sequence[tuple[str, str]],
    hosts: Mapping[str, EffectiveHost],
    tree: InventoryTree,
    defaults: Mapping[str, str],
    vault: Vault,
) -> dict[tuple[str, str], TemplateResult]:
    """Evaluate each requested (host, variable) pair. `defaults` apply where a host does not set a variable."""
    # Ansible evaluates only the first of the requests that must have the same result.
    equal_requests: dict[tuple[Any, ...], list[tuple[str, str]]] = {}
    used_names: list[set[str]] = []
    for name, variable in requests:
        host = hosts[name]
        used = templates.find_used_names(host.variables[variable], host.variables)
        key = _identify_inputs(host, variable, used, vault)
        if key not in equal_requests:
            equal_requests[key] = []
            used_names.append(used)
        equal_requests[key].append((name, variable))
    if not equal_requests:
        return {}

    distinct_requests = [equals[0] for equals in equal_requests.values()]
    answers = _TemplateRun(distinct_requests, used_names, hosts, tree, defaults, vault).run()

    results: dict[tuple[str, str], TemplateResult] = {}
    for equals, answer in zip(equal_requests.values(), answers, strict=True):
        for request in equals:
            results[request] = answer
    return results


def _identify_inputs(host: EffectiveHost, variable: str, used: set[str], vault: Vault) -> tuple[Any, ...]:
    """Return a key that is equal for requests with the same template, and the same values of the `used` variables.

    The hosts of a group share the objects of its values, so `id` is enough to compare them.
    """
    variables = host.variables
    hidden_names = _find_hidden(used, host, vault).keys()
    specific_host = host.name if used & _HOST_SPECIFIC else ""
    values = sorted((name, id(variables[name])) for name in used & variables.keys())
    return (specific_host, id(variables[variable]), *hidden_names, *values)


def _find_hidden(names: set[str], host: EffectiveHost, vault: Vault) -> dict[str, TemplateError]:
    """Return an error for each of `names` that is hidden for this host. A template's default must not replace it."""
    if not vault.has_files:
        return {}

    errors = {}
    unset = names - host.variables.keys() - _HOST_SPECIFIC - _USES_OTHERS
    for name in sorted(unset):
        error = vault.find_hidden(name, host.owners)
        if error:
            errors[name] = error
    return errors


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
        """Generate the inventory. `used_names` has, for each request, the variables that its template uses."""
        self._requests = requests
        self._hosts = hosts
        self._defaults = defaults
        self._vault = vault

        # The `_export_*` methods fill in these three.
        self._unreadable: dict[str, TemplateError] = {}
        """The variables that are hidden or cannot be decrypted, with the reason."""
        self._decrypted: set[str] = set()
        self._is_pure = True

        self._reaches_others = [bool(used & _USES_OTHERS) for used in used_names]
        """For each request, whether its template can reach other hosts."""
        self._shared_names: set[str] = set()
        """The names that templates may read from other hosts. Empty if no template can reach another host.

        Through `hostvars`, that can be any word in the templates, or in the variables that they mention.
        """
        if any(self._reaches_others):
            values = [hosts[name].variables[variable] for name, variable in requests]
            all_variables = [host.variables for host in hosts.values()]
            self._shared_names = templates.find_mentioned_names(values, all_variables)
        self._used_names = [self._shared_names if used & _USES_OTHERS else used for used in used_names]
        """The used names of each request. A template that reaches other hosts may use all of `_shared_names`."""

        wanted = set().union(self._shared_names, *used_names)
        # These variables have a value even if the inventory does not set them.
        always_set = {"ansible_host", "playbook_dir", "inventory_dir", "inventory_file", *defaults}
        set_anywhere = always_set.union(*(host.variables for host in hosts.values()))
        self._exported = wanted & set_anywhere
        """The variables that go into the generated inventory."""
        self._maybe_hidden = wanted - always_set
        """The variables that have to be looked for in encrypted files, if a host does not set them."""
        self._renamed = {name for name in self._exported if _affects_ansible(name)}
        self._may_use_facts = any(name.startswith("ansible_") for name in wanted - self._exported)
        """Whether a template mentions an `ansible_*` name that the inventory does not set."""
        self._has_secret_names = any(is_secret(name) for name in self._exported)
        self._inventory = self._build_inventory(tree)

    def _build_inventory(self, tree: InventoryTree) -> dict[str, Any]:
        """Build the inventory with the templates. It has all hosts only if a template can reach other hosts."""
        requested_hosts = {name: self._hosts[name] for name, _ in self._requests}
        included = self._hosts if self._shared_names else requested_hosts

        variables_by_host = {name: self._export_variables(host) for name, host in included.items()}
        for index, (name, _) in enumerate(self._requests):
            self._export_request(index, variables_by_host[name])

        inventory: dict[str, Any] = {"all": {"hosts": variables_by_host}}
        for group in tree.groups.values():
            if group.name != "all":
                members = {name: None for name in group.hosts if name in included}
                inventory[group.name] = {"hosts": members, "children": dict.fromkeys(group.children)}
        return inventory

    def _export_request(self, index: int, host_variables: dict[str, Any]) -> None:
        """Add a request's template, and the defaults that it may need, to the generated variables of its host."""
        name, variable = self._requests[index]
        template = self._hosts[name].variables[variable]
        host_variables[f"{_PREFIX}template_{index}"] = self._export_value(variable, template)

        if self._reaches_others[index]:
            # The play from `_build_host_play` loops over this list.
            host_variables.setdefault(f"{_PREFIX}templates", []).append(index)

        # All defaults are named `ansible_*`, so the templates look for them under the prefix.
        defaults = {"ansible_host": name, **self._defaults}
        for default_name, value in defaults.items():
            if default_name in self._exported:
                host_variables.setdefault(_PREFIX + default_name, value)

    def _export_variables(self, host: EffectiveHost) -> dict[str, Any]:
        """Return a host's variables for the generated inventory. A hidden one fails every template that uses it."""
        hidden = _find_hidden(self._maybe_hidden, host, self._vault)
        self._unreadable |= hidden

        set_by_ansible = host.magic_variables()  # such as `inventory_hostname`
        variables = {name: value for name, value in set_by_ansible.items() if name in self._exported}
        for name in sorted(self._exported & host.variables.keys()):
            variables[name] = host.variables[name]

        exported = {self._rename(name): self._export_value(name, value) for name, value in variables.items()}
        for name in hidden:
            exported[self._rename(name)] = _UNREADABLE
        return exported

    def _rename(self, name: str) -> str:
        """Return the name that a variable has in the generated inventory."""
        return _PREFIX + name if name in self._renamed else name

    def _export_value(self, name: str, value: Any) -> Any:
        """Return the value of the variable `name` as Ansible gets it: decrypted, and with variables renamed.

        It also records what it meets in `_unreadable`, `_decrypted` and `_is_pure`.
        """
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
        if not isinstance(value, str):
            return value
        if not templates.has_template(value):
            return self._rename(value)  # it may be the name of a variable, like `key` in `hostvars[gate][key]`

        self._is_pure = self._is_pure and _is_pure(value)
        # `{{ ansible_host }}:22` becomes `{{ gridtui_of_ansible_host }}:22`. Text outside the braces stays.
        return _BLOCK.sub(lambda block: _WORD.sub(self._rename_word, block[0]), value)

    def _rename_word(self, match: re.Match[str]) -> str:
        """Rename a `_WORD` of a template. A name may be in quotes, as in `hostvars[gate]['ansible_host']`."""
        word = match[0]
        if not word.startswith(("'", '"')):
            return self._rename(word)
        quote = word[0]
        return quote + self._rename(word.strip(quote)) + quote

    def _build_playbook(self) -> list[dict[str, Any]]:
        """Build the playbook, with up to two plays.

        Templates that use `hostvars` run on their own host, which is slow. All others run in batches.
        """
        batched: list[tuple[int, str]] = []
        slow_hosts = set()
        for index, (name, _) in enumerate(self._requests):
            if self._used_names[index] & _USES_OTHERS:
                slow_hosts.add(name)
            else:
                batched.append((index, name))

        plays = []
        if batched:
            plays.append(_build_batch_play(batched))
        if slow_hosts:
            plays.append(_build_host_play(sorted(slow_hosts)))
        return plays

    def run(self) -> list[TemplateResult]:
        """Return the results in the order of the requests."""
        results = []
        for index, (value, error) in enumerate(self._fetch_answers()):
            is_encrypted = bool(self._used_names[index] & self._decrypted)
            if error:
                results.append(TemplateResult(self._build_error(index, error), is_encrypted))
            else:
                results.append(TemplateResult(value, is_encrypted))
        return results

    def _fetch_answers(self) -> list[tuple[Any, str]]:
        """Return a (value, error) pair for each request: from the cache, or else by running Ansible.

        The error is Ansible's reason for a failure, or '' if there is a value.
        """
        inventory = json.dumps(self._inventory, default=str)
        playbook = json.dumps(self._build_playbook())
        inputs = "\0".join([inventory, playbook, *_describe_installation()])
        key = hashlib.sha256(inputs.encode("utf-8", "surrogateescape")).hexdigest()

        is_cacheable = self._is_cacheable()
        cache = _read_cache() if is_cacheable else {}
        cached = cache.get(key)
        if isinstance(cached, list) and len(cached) == len(self._requests):
            return cached

        timeout = TIMEOUT + len(self._requests) / 10  # 0.1 s more for each template
        output, failure = _run(inventory, playbook, timeout)
        answers = self._parse_output(output, failure)
        if is_cacheable and not failure:
            _write_cache(cache, key, answers)
        return answers

    def _is_cacheable(self) -> bool:
        """Whether the results contain no secret, and depend only on the inventory and on Ansible's configuration."""
        if not self._is_pure or self._decrypted or self._has_secret_names:
            return False
        return not (self._may_use_facts and _caches_facts())

    def _build_error(self, index: int, reason: str) -> TemplateError:
        """Turn Ansible's `reason` for the failure of a request into an error that reveals no secret."""
        used_names = self._used_names[index]

        if "ecrypt" in reason:  # "decrypt" or "Decryption"
            unreadable = sorted(used_names & self._unreadable.keys())
            if len(unreadable) == 1:
                return self._unreadable[unreadable[0]]
            if unreadable:
                # Any of them may be the cause, so the message names none.
                hint = self._unreadable[unreadable[0]].hint
                return TemplateError("it uses a value that cannot be decrypted", hint)

        undefined = None
        if match := _UNDEFINED.search(reason):
            undefined = match["own"] or match["of_other_host"]

        # The reason may quote a secret. Only the name of an undefined variable is safe, if a template spells it out.
        uses_secret = any(name in self._decrypted or is_secret(name) for name in used_names)
        is_about_used_name = undefined in used_names
        if uses_secret and not is_about_used_name:
            return TemplateError("Ansible reported an error; the message is not shown because it may contain a secret")
        if undefined:
            return TemplateError(f"`{undefined}` is not set", "set it, or add `| default('...')`")
        return TemplateError(reason)

    def _parse_output(self, output: str, failure: str) -> list[tuple[Any, str]]:
        """Parse Ansible's output into a (value, error) pair per request.

        `failure` is why Ansible did not finish, or ''. It becomes the error of each request that has no result.
        """
        answers: dict[int, tuple[Any, str]] = {}
        decoder = json.JSONDecoder()
        for match in _RESULT.finditer(output):
            if match["index"] is None:  # the summary after a host's last item
                continue
            result, _ = decoder.raw_decode(output, match.end())
            message = result.get("msg")
            is_ok = match["status"] == "ok" and ansible_cli.REDACTED not in str(message)

            if match["batch"]:
                if is_ok:  # the templates of a failed batch come again, one by one
                    answers.update({index: (value, "") for index, value in _decode(message)})
            elif is_ok:
                answers[int(match["index"])] = (_decode(message), "")
            else:
                answers[int(match["index"])] = (None, _parse_error(str(message)))

        no_answer = (None, failure or "Ansible returned no value")
        return [answers.get(index, no_answer) for index in range(len(self._requests))]


def _affects_ansible(name: str) -> bool:
    """Whether Ansible would act on a variable of this name, or would replace its value with its own."""
    return name.startswith("ansible_") or name.endswith(("_dir", "_file"))


def _build_batch_play(requests: Sequence[tuple[int, str]]) -> dict[str, Any]:
    """Build the play that evaluates many templates at once, because a task costs more than a template.

    Each of `requests` is the index of a request and the name of its host. The first task prints a list of
    [index, value] for each batch. The second task repeats the templates of the failed batches one by one.
    """
    batches = [requests[start : start + _BATCH_SIZE] for start in range(0, len(requests), _BATCH_SIZE)]
    # In this template, `item` is one batch, and `one` is one of its [index, host] pairs.
    print_batch = (
        "{% set all = [] %}"
        "{% for one in item %}"
        "{% set _ = all.append([one[0], hostvars[one[1]]['gridtui_of_template_' ~ one[0]]]) %}"
        "{% endfor %}"
        "{{ all | to_json | b64encode }}"
    )
    first_try = _build_task(print_batch, loop=batches, label="batch {{ item[0][0] }}")
    first_try["register"] = "gridtui_of_batches"

    # Here, `item` is one [index, host] pair from a failed batch.
    retry = _build_task(
        _build_printer("hostvars[item[1]]['gridtui_of_template_' ~ item[0]]"),
        loop="{{ gridtui_of_batches.results | selectattr('failed') | map(attribute='item') | flatten(1) }}",
        label="{{ item[0] }}",
    )
    return _build_play(["localhost"], first_try, retry)


def _build_host_play(hosts: list[str]) -> dict[str, Any]:
    """Build the play in which each host evaluates the templates whose indexes are in its `gridtui_of_templates`."""
    task = _build_task(
        _build_printer("lookup('vars', 'gridtui_of_template_' ~ item)"),
        loop="{{ gridtui_of_templates }}",
        label="{{ item }}",
    )
    return _build_play(hosts, task)


def _build_printer(expression: str) -> str:
    """Build the template that prints a value for `_decode`. Ansible's `omit`, which means "no value", becomes null."""
    return "{{ ([" + expression + "] | reject('sameas', omit) | list + [none]) | first | to_json | b64encode }}"


def _build_task(message: str, loop: Any, label: str) -> dict[str, Any]:
    """Build a task that prints `message` for each item of `loop`. The output shows `label` as `(item=LABEL)`."""
    return {"debug": {"msg": message}, "loop": loop, "loop_control": {"label": label}, "ignore_errors": True}


def _build_play(hosts: list[str], *tasks: dict[str, Any]) -> dict[str, Any]:
    return {"hosts": hosts, "connection": "local", "gather_facts": False, "tasks": tasks}


def _decode(message: str) -> Any:
    """Return the value that a task has printed.

    It is JSON in base64, because Ansible redacts what it takes for secret, such as the result of `lookup('password')`.
    """
    return json.loads(base64.b64decode(message))


def _parse_error(message: str) -> str:
    """Extract the template error from Ansible's task error."""
    if ansible_cli.REDACTED in message:
        return "Ansible has redacted its answer, which contains a secret"
    # The reason follows the last of these introductions.
    reason = re.split(r"value for 'msg': |undefined variable\.\. |The error was: ", message)[-1]
    lines = reason.strip().splitlines()
    return clean(lines[0], 300) if lines else "Ansible gave no reason"


def _is_pure(text: str) -> bool:
    """Whether a template calls only filters, functions and tests that are known to be pure."""
    without_strings = _LITERAL.sub("''", text)
    for filter_name, function_name, test_name in _CALL.findall(without_strings):
        name = filter_name or function_name or test_name
        short_name = name.rpartition(".")[2]  # `ansible.builtin.lower` is `lower`
        if short_name not in _PURE:
            return False
    return True


def _describe_installation() -> list[str]:
    """Return the parts of Ansible's installation and configuration that can affect a result."""
    path = ansible_cli.find("ansible-playbook") or ""
    installed_at = str(os.stat(path).st_mtime_ns) if path else ""
    parts = [path, installed_at]
    parts += [f"{name}={value}" for name, value in sorted(os.environ.items()) if name.startswith("ANSIBLE_")]
    file = ansible_cfg.find()
    if file:
        with contextlib.suppress(OSError):
            parts += [os.path.abspath(file), file.read_text("utf-8", "replace")]
    return parts


def _caches_facts() -> bool:
    """Whether Ansible caches facts, so that a fact can change between runs."""
    plugin, _, _ = ansible_cfg.read_setting("defaults", "fact_caching", "ANSIBLE_CACHE_PLUGIN")
    return plugin not in ("", "memory")


def _run(inventory: str, playbook: str, timeout: float) -> tuple[str, str]:
    """Run ansible-playbook. Return its output and '', or else '' and the reason why it did not finish."""
    ansible = ansible_cli.find("ansible-playbook")
    if not ansible:
        return "", "only Ansible can evaluate it, and ansible-playbook is not installed"

    try:
        with tempfile.TemporaryDirectory(prefix="gridtui-") as folder:
            done = _run_with_pipes(ansible, inventory, playbook, timeout, Path(folder))
    except subprocess.TimeoutExpired:
        return "", f"Ansible timed out after {timeout:.0f} s"

    if done.returncode in (0, _EXIT_HOST_FAILED):
        output = done.stdout.decode("utf-8", "replace")
        with_original_names = output.replace(_PREFIX, "")
        return with_original_names, ""

    lines = done.stderr.decode("utf-8", "replace").splitlines()
    errors = [line for line in lines if "ERROR" in line]
    reason = errors[0] if errors else f"status {done.returncode}"
    return "", f"ansible-playbook failed: {clean(reason, 300)}"


def _run_with_pipes(
    ansible: str, inventory: str, playbook: str, timeout: float, folder: Path
) -> subprocess.CompletedProcess[bytes]:
    """Run ansible-playbook without writing inventory or playbook to a disk. Raises subprocess.TimeoutExpired.

    The playbook is the standard input. A thread writes the inventory to a named pipe in the temporary `folder`.
    """
    pipe = folder / "inventory"
    os.mkfifo(pipe, 0o600)
    (folder / _DUMMY_PASSWORD_FILE).write_text(secrets.token_hex())  # Ansible would redact a word in the results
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
            stdout, stderr = process.communicate(playbook.encode(), timeout)
        except BaseException:
            _terminate(process)
            raise
        finally:
            # If Ansible never read the pipe, the thread still waits for a reader. Be one for a moment.
            while feeder.is_alive():
                os.close(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK))
                feeder.join(0.05)
    return subprocess.CompletedProcess(process.args, process.returncode, stdout, stderr)


def _terminate(process: subprocess.Popen[bytes]) -> None:
    """End Ansible and its workers.

    SIGTERM comes first, because the workers have their own sessions and only Ansible can terminate them.
    """
    process.terminate()
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(2)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


def _feed(pipe: Path, text: str) -> None:
    """Write `text` to a named pipe. This blocks until the pipe has a reader."""
    with contextlib.suppress(BrokenPipeError), pipe.open("w", encoding="utf-8") as file:
        # To quote the place of an error, Ansible opens the inventory again. With a pipe, it would wait for ever.
        empty_file = pipe.with_name("empty")
        empty_file.touch()
        empty_file.replace(pipe)
        file.write(text)


def _environment(folder: Path) -> dict[str, str]:
    """Return the user's environment, overriding each setting that could log, send or hide results, or prompt."""
    dummy_password_file = str(folder / _DUMMY_PASSWORD_FILE)
    return {
        **os.environ,
        # These two replace the user's callback plugins, which would see the results. `folder` has no plugins.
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
        "ANSIBLE_VAULT_IDENTITY_LIST": f"none@{dummy_password_file}",
        "ANSIBLE_VAULT_PASSWORD_FILE": dummy_password_file,
        "ANSIBLE_VERBOSITY": "0",
        "LC_ALL": "C.UTF-8",
    }


def _read_cache() -> dict[str, Any]:
    """Return the answers of earlier runs, by a hash of their inputs. A damaged cache counts as empty."""
    with contextlib.suppress(StateError):
        document = store.read_json(store.ensure_state_dir() / _CACHE)
        if isinstance(document, dict) and isinstance(document.get("runs"), dict):
            return dict(document["runs"])
    return {}


def _write_cache(cache: dict[str, Any], key: str, answers: list[tuple[Any, str]]) -> None:
    """Store the answers of a run, together with the newest runs in `cache`."""
    all_runs = [*cache.items(), (key, answers)]
    newest_runs = dict(all_runs[-_MAX_CACHED_RUNS:])
    with contextlib.suppress(StateError):  # then Ansible runs again
        store.write_json(store.ensure_state_dir() / _CACHE, {"schema": 1, "runs": newest_runs})
