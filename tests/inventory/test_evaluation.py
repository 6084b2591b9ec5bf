"""Templates and encrypted values, compared with the real Ansible."""

from __future__ import annotations

import json
import os
import re
import subprocess
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from gridtui import inventory
from gridtui.inventory import ansible_cli, ansible_run
from gridtui.inventory.report import node_as_json
from gridtui.model import Node

from . import peer

HOSTS = """\
all:
  vars:
    base: "22000"
    jump: "{{ hostvars['gate'].ansible_user }}@{{ hostvars['gate'].ansible_host }}"
    ports: {ssh: "{{ base | int + 22 }}"}
    "off": false
    key: ansible_host
  children:
    gates:
      hosts:
        gate: {ansible_host: 192.0.2.1, ansible_user: "{{ admin }}", admin: JUMP, rack: 4}
    web:
      hosts:
        web-12: {rack: 7, empty: "", nothing: null}
"""
TEMPLATES = [
    # without Ansible
    "{{ jump }}",
    "-J {{ hostvars['gate'].ansible_user }}",
    "{{ hostvars[groups['gates'][0]]['ansible_host'] }}",
    "{{ hostvars['nowhere'].ansible_host | default('x') }}",
    "{{ hostvars['gate'].rack }}-{{ rack }}",
    "{{ base | int }}",
    "{{ empty | default('x') }}|",
    "{{ empty | default('x', true) }}",
    "{{ inventory_dir }}/key",
    "{{ inventory_hostname_short }}.{{ group_names[0] }}",
    "{{ missing.deeper | default('x') }}",
    "{{ off }}",
    # with it
    "{{ ports.ssh }}",
    "{{ base | int + rack }}",
    "{{ 'a' if 'web' in group_names else nix }}",
    "{{ hostvars['gate'].ansible_user | lower }}@{{ hostvars['gate'][key] }}",
    "{% for name in groups['all'] | sort %}{{ name }},{% endfor %}",
    "{{ inventory_hostname.split('-')[1] | int * 2 }}",
    "{{ hostvars.values() | map(attribute='rack') | sum }}",
    "{{ inventory_dir | basename == 'here' }}",
    "{{ lookup('vars', 'ba' ~ 'se') }}",
    "{{ [rack, base] | join(':') }}",
]
ENVIRONMENT = {"ANSIBLE_CALLBACK_RESULT_FORMAT": "json", "ANSIBLE_NOCOLOR": "1", "ANSIBLE_LOCALHOST_WARNING": "0"}


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Isolated working and state directories, without this machine's Ansible configuration."""
    for name in [name for name in os.environ if name.startswith(("ANSIBLE_", "GRIDTUI_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    return tmp_path / "here"


@pytest.fixture
def runs(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The inventories that Ansible was given, one for each run."""
    seen: list[str] = []
    run = ansible_run._run

    def counted(text: str, playbook: str, timeout: float) -> tuple[str, str]:
        seen.append(text)
        return run(text, playbook, timeout)

    monkeypatch.setattr(ansible_run, "_run", counted)
    return seen


def load(folder: Path, text: str) -> dict[str, Node]:
    peer.write(folder, {"hosts.yaml": text})
    return dict(inventory.load([folder / "hosts.yaml"]).nodes)


def play(folder: Path, host: str, messages: list[str]) -> list[Any]:
    """What `debug` prints for each message, on a host that is not contacted."""
    tasks = [{"debug": {"msg": message}} for message in messages]
    book = [{"hosts": host, "connection": "local", "gather_facts": False, "tasks": tasks}]
    peer.write(folder, {"play.yaml": json.dumps(book)})
    words = [*ansible_cli.command(ansible_cli.find("ansible-playbook") or ""), "-i", "hosts.yaml", "play.yaml"]
    done = subprocess.run(words, capture_output=True, text=True, env={**os.environ, **ENVIRONMENT}, cwd=folder)
    assert done.returncode == 0, done.stdout + done.stderr
    decoder = json.JSONDecoder()
    parts = done.stdout.split(f"ok: [{host}] => ")[1:]
    return [decoder.raw_decode(part)[0]["msg"] for part in parts]


@pytest.mark.slow
def test_values_are_those_of_ansible(here: Path, runs: list[str]) -> None:
    labels = "".join(f"\n          gridtui_label_n{at}: {json.dumps(text)}" for at, text in enumerate(TEMPLATES))
    text = HOSTS.replace(
        'web-12: {rack: 7, empty: "", nothing: null}', f'web-12:\n          rack: 7\n          empty: ""{labels}'
    )
    node = load(here, text)["web-12"]
    assert node.problem == ""
    theirs = play(here, "web-12", TEMPLATES)
    expected = {
        f"n{at}": str(value).lower() if isinstance(value, bool) else str(value) for at, value in enumerate(theirs)
    }
    assert node.labels == {name: value for name, value in expected.items() if value}
    assert len(runs) == 1


@pytest.mark.slow
def test_undefined_variable_affects_only_its_node(here: Path) -> None:
    nodes = load(
        here,
        "all:\n  vars: {there: 1}\n  hosts:\n"
        "    good: {ansible_user: \"{{ 'A' | lower }}\"}\n"
        "    a: {ansible_host: '{{ nothing }}'}\n"
        "    b: {ansible_user: '{{ there | int + nothing }}'}\n"
        "    c: {ansible_user: '{{ x }}', x: '{{ ansible_user }}'}\n"
        "    d: {ansible_port: \"{{ 'x' | upper }}\"}\n"
        "    e: {ansible_user: \"{{ hostvars['f'].ansible_user }}\"}\n"
        "    f: {ansible_user: \"{{ hostvars['e'] }}\"}\n"
        "    g: {ansible_user: !vault x}\n"
        "    h: {ansible_host: \"{{ hostvars['gat'].ansible_host }}\"}\n"
        "    i: {ansible_user: '{{ there | no_such_filter }}'}\n"
        "    here: {ansible_connection: local, ansible_user: '{{ nothing }}'}\n",
    )
    assert (nodes["good"].user, nodes["good"].problem, nodes["here"].problem) == ("a", "", "")
    place = f"{here}/hosts.yaml"
    expected = {
        "a": f"{place}:5:9: ansible_host of a cannot be evaluated: `nothing` is not set; "
        "set it, or add `| default('...')`",
        "b": f"{place}:6:9: ansible_user of b cannot be evaluated: `nothing` is not set; "
        "set it, or add `| default('...')`",
        "c": f"{place}:7:9: ansible_user of c cannot be evaluated: its templates refer to one another in a loop",
        "d": f"{place}:8:9: d: ansible_port is `X`; a port is a number from 1 to 65535",
        "g": f"{place}:11:9: ansible_user of g is encrypted, and ",
        "h": f"{place}:12:9: ansible_host of h cannot be evaluated: unknown host `gat`",
        "i": f"{place}:13:9: ansible_user of i cannot be evaluated: ",
    }
    for name, text in expected.items():
        assert nodes[name].problem.startswith(text)
    assert "no_such_filter" in nodes["i"].problem
    errors, loaded = inventory.validate([here / "hosts.yaml"])
    assert loaded is None
    assert {str(error) for error in errors} == {node.problem for node in nodes.values() if node.problem}


@pytest.mark.slow
def test_ansible_runs_once_for_all_and_not_again(here: Path, runs: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    text = (
        "all:\n  vars:\n    ansible_user: \"{{ hostvars['n1'].who | lower }}\"\n"
        "    ansible_port: '{{ port | int + 1 }}'\n"
        "    port: 5\n    other: \"{{ lookup('pipe', 'date') }}\"\n"
        "  hosts: {'n[1:40]': {who: Me}, 'm[1:2]': {port: 7}}\n"
    )
    for _ in range(2):
        nodes = load(here, text)
        assert {(node.user, node.port) for node in nodes.values()} == {("me", 6), ("me", 8)}
        assert len(runs) == 1
    assert "template_3" not in runs[0]  # equal for all nodes of a group
    assert load(here, text.replace("port: 5", "port: 6"))["n1"].port == 7
    assert len(runs) == 2
    monkeypatch.setenv("ANSIBLE_FILTER_PLUGINS", str(here))
    load(here, text)
    assert len(runs) == 3


@pytest.mark.slow
@pytest.mark.parametrize("template", ["{{ lookup('file', '/etc/hostname') | upper }}", "{{ db_password | upper }}"])
def test_volatile_or_secret_results_are_not_cached(template: str, here: Path, runs: list[str]) -> None:
    text = f"all: {{hosts: {{a: {{gridtui_label_x: {json.dumps(template)}, db_password: s3cret}}}}}}\n"
    load(here, text)
    assert load(here, text)["a"].problem == ""
    assert len(runs) == 2
    assert not list((here.parent / "state").rglob("templates.json"))


@pytest.mark.parametrize(
    ("template", "pure"),
    [
        ("{{ a | int + (b | default('now()')) }}", True),
        ("{% if a is defined and (b or c) %}{{ a.split('-') | first }}{% endif %}", True),
        ("{{ a | ansible.builtin.regex_replace('x', 'y') }}", True),
        ("{{ lookup('env', 'HOME') | upper }}", False),
        ("{{ query('pipe', 'date') }}", False),
        ("{{ '/x' is exists }}", False),
        ("{{ '/x' is not ansible.builtin.file }}", False),
        ("{{ now() }}", False),
        ("{{ 5 | random }}", False),
        ("{{ a | my_own.filter.one }}", False),
    ],
)
def test_pure_templates(template: str, pure: bool) -> None:
    assert ansible_run._is_pure(template) is pure


def test_inventories_without_such_templates_start_nothing(here: Path, runs: list[str]) -> None:
    load(
        here,
        "all: {hosts: {a: {ansible_user: '{{ x }}', x: me, y: '{{ 1 | int + 1 }}', gridtui_run: '{{ 1 + 1 }}'}}}\n",
    )
    assert not runs


# ---- encrypted values ----


@cache
def encrypt(text: str, password: str = "right", label: str = "") -> str:
    """As `ansible-vault encrypt` does it."""
    file = Path("password-of-the-test")
    file.write_text(password)
    words = [*ansible_cli.command(ansible_cli.find("ansible-vault") or ""), "encrypt", "--output", "-"]
    words += ["--encrypt-vault-id", label or "default", "--vault-id", f"{label or 'default'}@{file}"]
    done = subprocess.run(words, input=text, capture_output=True, text=True, check=True)
    file.unlink()
    return done.stdout


def inline(text: str, depth: int = 8) -> str:
    return "!vault |\n" + "".join(f"{' ' * depth}{line}\n" for line in encrypt(text).splitlines())


def files(here: Path) -> None:
    secrets = 'vault_user: al1ce\nvault_port: "2200"\nansible_host: h1dden\n'
    peer.write(
        here,
        {
            "group_vars/web/vault.yml": encrypt(secrets),
            "hosts.yaml": "web:\n  vars: {ansible_user: '{{ vault_user }}', vault_port: 5}\n"
            '  hosts:\n    a: {ansible_port: "{{ vault_port | default(22) | int + 1 }}"}\n'
            f"    b:\n      ansible_port: {inline('2222')}"
            "    c: {ansible_user: \"{{ vault_user | default('root') }}\"}\n"
            "other: {hosts: {d: {ansible_user: \"{{ vault_user | default('root') }}\"}}}\n",
        },
    )


@pytest.mark.slow
@pytest.mark.parametrize("way", ["ansible.cfg", "identities", "variable", "program", "client"])
def test_encrypted_values_are_read_with_ansibles_password(
    way: str, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files(here)
    (here / "password").write_text("right\n")
    if way in ("program", "client"):
        script = here / ("get" if way == "program" else "get-client.sh")
        script.write_text(
            f'#!/bin/sh\n[ "$*" = "{"" if way == "program" else "--vault-id dev"}" ] && cat password; date >> ran\n'
        )
        script.chmod(0o755)
        monkeypatch.setenv("ANSIBLE_VAULT_IDENTITY_LIST", f"dev@{script}")
    elif way == "variable":
        monkeypatch.setenv("ANSIBLE_VAULT_PASSWORD_FILE", "password")
    else:
        line = (
            "vault_password_file = password" if way == "ansible.cfg" else "vault_identity_list = x@prompt, dev@password"
        )
        (here / "ansible.cfg").write_text(f"[defaults]\n{line}\n")
    loaded = inventory.load([here / "hosts.yaml"])
    nodes = loaded.nodes
    assert [node.problem for node in nodes.values()] == [""] * 4
    assert [(node.address, node.user, node.port) for node in nodes.values()] == [
        ("h1dden", "al1ce", 2201),
        ("h1dden", "al1ce", 2222),
        ("h1dden", "al1ce", None),
        ("d", "root", None),
    ]
    shown = json.dumps([node_as_json(node) for node in nodes.values()]) + repr(loaded.warnings)
    kept = "".join(file.read_text() for file in (here.parent / "state").rglob("*") if file.is_file())
    kept = re.sub("[0-9a-f]{12,}", "", kept)  # a digest may contain any digits
    for secret in ("al1ce", "h1dden", "2222", "2201", "vault_user"):
        assert secret not in kept
        assert secret == "vault_user" or secret not in shown


def test_an_encrypted_value_is_found_through_other_hosts(here: Path) -> None:
    peer.write(
        here,
        {
            "ansible.cfg": "[defaults]\nvault_password_file = password\n",
            "password": "right",
            "group_vars/gates.yml": encrypt("secret: Al1ce\n"),
            "hosts.yaml": "gates: {hosts: {gate: {who: '{{ secret }}'}}}\n"
            "web: {hosts: {a: {ansible_user: \"{{ hostvars['gate'].who }}\"}}}\n",
        },
    )
    assert inventory.load([here / "hosts.yaml"]).nodes["a"].user == "Al1ce"
    text = (here / "hosts.yaml").read_text().replace(".who }}", ".who | lower }}")
    node = load(here, text)["a"]
    assert (node.user, node.public("user")) == ("al1ce", "<vault>")


@pytest.mark.slow
@pytest.mark.parametrize("password", [None, "wrong", "", "folder"])
def test_without_the_password_no_default_takes_the_place_of_a_value(password: str | None, here: Path) -> None:
    files(here)
    if password == "folder":
        (here / "password").mkdir()
    elif password is not None:
        (here / "password").write_text(password)
    if password is not None:
        (here / "ansible.cfg").write_text("[defaults]\nvault_password_file = password\n")
    nodes = inventory.load([here / "hosts.yaml"]).nodes
    assert "group_vars/web/vault.yml, which is encrypted, and " in nodes["c"].problem
    assert [bool(node.problem) for node in nodes.values()] == [True, True, True, False]
    assert nodes["d"].user == "root"
    assert all("vault_password_file" in node.problem for node in nodes.values() if node.problem)


@pytest.mark.slow
@pytest.mark.parametrize(
    "template",
    [
        "{{ secret | default('root') | lower }}",
        "{{ 'x' if secret is defined else 'root' }}",
        "{{ hostvars['b'].secret | default('root') | lower }}",
        "{{ inner.secret | default('root') | lower }}",
    ],
)
def test_ansible_puts_no_default_in_the_place_of_an_encrypted_value(template: str, here: Path) -> None:
    peer.write(
        here,
        {
            "group_vars/web.yml": encrypt("secret: al1ce\n"),
            "hosts.yaml": f"all:\n  vars:\n    ansible_user: {json.dumps(template)}\n"
            f"    inner:\n      secret: {inline('x')}"
            "web: {hosts: {a: , b: }}\n"
            "other: {hosts: {c: {ansible_user: \"{{ secret | default('ROOT') | lower }}\"}}}\n",
        },
    )
    nodes = inventory.load([here / "hosts.yaml"]).nodes
    assert [node.user for node in nodes.values()] == [None, None, "root"]
    assert all("vault_password_file" in nodes[name].problem for name in "ab")


@pytest.mark.slow
@pytest.mark.parametrize("template", ["{{ secret | to_datetime }}", "{{ lookup('vars', secret) }}"])
def test_a_message_of_ansible_shows_no_encrypted_value(template: str, here: Path) -> None:
    peer.write(
        here,
        {
            "ansible.cfg": "[defaults]\nvault_password_file = password\n",
            "password": "right",
            "group_vars/all.yml": encrypt("secret: al1ce\n"),
            "hosts.yaml": f"all: {{hosts: {{a: {{ansible_user: {json.dumps(template)}}}}}}}\n",
        },
    )
    problem = inventory.load([here / "hosts.yaml"]).nodes["a"].problem
    assert "cannot be evaluated" in problem
    assert "al1ce" not in problem


@pytest.mark.slow
def test_an_omitted_variable_is_not_set(here: Path) -> None:
    node = load(here, "all: {hosts: {a: {ansible_user: '{{ nothing | default(omit) }}'}}}\n")["a"]
    assert (node.user, node.problem) == (None, "")


@pytest.mark.slow
def test_a_password_program_runs_only_for_what_is_needed(here: Path) -> None:
    script = here / "get"
    script.write_text("#!/bin/sh\necho >> ran; echo right\n")
    script.chmod(0o755)
    peer.write(
        here,
        {
            "ansible.cfg": "[defaults]\nvault_password_file = get\n",
            "group_vars/all/vault.yml": encrypt("db: x\n"),
            "hosts.yaml": f"all:\n  hosts:\n    a:\n      ansible_user: '{{{{ who }}}}'\n      who: me\n"
            f"      db2: {inline('y')}",
        },
    )
    for _ in range(3):
        assert inventory.load([here / "hosts.yaml"]).nodes["a"].user == "me"
    assert (here / "ran").read_text() == "\n"  # once, to learn what the file sets


@pytest.mark.slow
def test_what_ansible_inventory_lists_stays_encrypted(here: Path) -> None:
    peer.write(
        here,
        {
            "ansible.cfg": "[defaults]\nvault_password_file = password\n",
            "password": "right",
            "folder/group_vars/web/vault.yml": encrypt("vault_user: al1ce\nplain: h1dden\n"),
            "folder/hosts.yaml": "web:\n  hosts:\n    a:\n      ansible_user: '{{ vault_user }}'\n"
            f"      ansible_port: {inline('2222')}",
        },
    )
    node = inventory.load([here / "folder"]).nodes["a"]
    assert (node.user, node.port, node.problem) == ("al1ce", 2222, "")
    assert not any(secret in json.dumps(node_as_json(node)) for secret in ("al1ce", "2222", "h1dden"))


@pytest.mark.parametrize(("script", "reason"), [("exit 1", "failed"), ("cat; sleep 60", "timed out")])
def test_ansible_timeout(script: str, reason: str, here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The unread inventory pipe must not block."""
    (here / "ansible-playbook").write_text(f"#!/bin/sh\n{script}\n")
    (here / "ansible-playbook").chmod(0o755)
    monkeypatch.setattr(ansible_cli, "find", lambda name: str(here / name))
    monkeypatch.setattr(ansible_run, "TIMEOUT", 0.5)
    node = load(here, "all: {hosts: {a: {ansible_user: \"{{ 'A' | lower }}\"}}}\n")["a"]
    assert reason in node.problem
    assert not list((here.parent / "state").rglob("templates.json"))


@pytest.mark.slow
def test_ansible_ends_its_workers_at_a_timeout(here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = here / "ansible-playbook"
    script.write_text(
        "#!/bin/sh\nsetsid sleep 60 >/dev/null 2>&1 &\n"
        'trap "kill $!; echo > ended; exit 1" TERM\necho $! > worker\nwait\n'
    )
    script.chmod(0o755)
    monkeypatch.setattr(ansible_cli, "find", lambda name: str(script))
    monkeypatch.setattr(ansible_run, "TIMEOUT", 1.0)
    node = load(here, "all: {hosts: {a: {ansible_user: \"{{ 'A' | lower }}\"}}}\n")["a"]
    assert "timed out" in node.problem
    assert (here / "ended").exists()


@pytest.mark.slow
def test_values_that_ansible_would_redact(here: Path) -> None:
    (here / "secret").write_text("sesame\n")
    hosts = {
        "word": {"ansible_user": "{{ 'CANNONE' | lower }}"},
        "batch": {"ansible_user": f"{{{{ lookup('password', '{here}/secret') }}}}"},
        "alone": {"ansible_user": "{{ hostvars['batch'].ansible_user | lower }}"},
    }
    nodes = load(here, json.dumps({"all": {"hosts": hosts}}))
    assert {name: node.user for name, node in nodes.items()} == {
        "word": "cannone",
        "batch": "sesame",
        "alone": "sesame",
    }


@pytest.mark.slow
def test_a_dynamic_inventory_that_ansible_would_redact(here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    listing = {"all": {"hosts": ["right1", "admin22", "other"]}, "_meta": {"hostvars": {}}}
    files = {
        "script": f"#!/bin/sh\necho '{json.dumps(listing)}'\n",
        "password": "right",
        "group_vars/all.yml": encrypt("ansible_user: admin\nansible_port: 22\n"),
    }
    peer.write(here, files)
    script = here / "script"
    script.chmod(0o755)
    monkeypatch.setenv("ANSIBLE_VAULT_PASSWORD_FILE", str(here / "password"))
    nodes = inventory.load([script]).nodes
    assert list(nodes) == listing["all"]["hosts"]
    assert (nodes["admin22"].user, nodes["admin22"].port) == ("admin", 22)
    assert ansible_cli.list_hosts([script], "right1,admin22") == ["admin22", "right1"]
    assert ansible_cli.list_hosts([script], "right1,localhost") == ["localhost", "right1"]
