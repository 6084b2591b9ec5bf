"""`gridtui schema`.

`tests/json_schemas.py` validates the output of all tests in this folder; these add the commands that they miss.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import pytest
from jsonschema import Draft202012Validator, ValidationError

from gridtui import model
from gridtui.cli.main import cli
from gridtui.cli.schemas import build_schema, list_commands
from gridtui.exec.model import ExecStatus
from gridtui.jobs import model as jobs
from gridtui.monitor.attestation import AttestationStatus
from gridtui.monitor.health.mutes import ALERT_KINDS
from gridtui.monitor.posture.model import Grade
from gridtui.playbooks.guard import GuardVerdict
from gridtui.playbooks.model import PlaybookStatus, TaskState
from gridtui.provision.model import ProvisionStatus, StepState
from gridtui.push.model import TransferStatus

from ..json_schemas import validate
from ..program import Program
from ..ssh.openssh import Sshd
from .test_usage import refused


def find_json_commands(command: Any, *path: str) -> Iterator[str]:
    if any("--json" in parameter.opts for parameter in command.params):
        yield " ".join(path)
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from find_json_commands(command.get_command(context, name), *path, name)


def test_every_command_with_json_has_a_valid_schema(program: Program) -> None:
    names = program.run("schema").stdout.splitlines()
    assert names == sorted(find_json_commands(cli)), "update gridtui/cli/schemas/documents.yaml"
    for name in names:
        Draft202012Validator.check_schema(build_schema(name))


def test_enumerations_are_those_of_the_code() -> None:
    types = {name: one for command in list_commands() for name, one in build_schema(command)["$defs"].items()}
    for name, values in (
        ("state", model.State.__members__),
        ("layer", model.Layer),
        ("ping_method", model.PingMethod),
        ("mute_kind", ALERT_KINDS),  # the other kinds are not listed as mutes
        ("attestation_status", AttestationStatus),
        ("grade", Grade),
        ("exec_status", ExecStatus),
        ("exec_status", TransferStatus),
        ("playbook_status", PlaybookStatus),
        ("task_state", TaskState),
        ("guard_status", GuardVerdict),
        ("provision_status", ProvisionStatus),
        ("step_state", StepState),
        ("job_state", jobs.JobState),
        ("sandbox", [level.word for level in jobs.SandboxLevel]),
        ("end_cause", jobs.Cause),
        ("result_verdict", jobs.ResultVerdict),
    ):
        assert set(types[name]["enum"]) == set(values), name


def test_users_accept_a_new_field_but_tests_do_not(program: Program) -> None:
    published = Draft202012Validator(program.run("schema", "inventory", "list").json)
    document = program.run("inventory", "list", "--json").json
    (node,) = document["nodes"]
    node["new"] = 1
    assert published.is_valid(document)
    with pytest.raises(ValidationError, match="'new' was unexpected"):
        validate("inventory list", document)
    assert not published.is_valid(document | {"nodes": [node | {"port": "22"}]})
    del node["groups"]
    assert not published.is_valid(document)


@pytest.mark.parametrize(("words", "hint"), [("audit", "`audit list`, `audit verify`"), ("job lst", "`job list`")])
def test_an_unknown_schema_is_one_line(program: Program, words: str, hint: str) -> None:
    assert hint in refused(program.run("schema", *words.split()), 2)


@pytest.mark.timeout(180)
def test_commands_that_other_tests_run_without_json(program: Program, tmp_path: Path) -> None:
    def run(*words: str | Path) -> Any:
        return program.run(*words, "--json").json

    program.settings("[policies.all]\nwarn = 1\n")
    with Sshd(tmp_path / "sshd") as sshd:
        program.env["GRIDTUI_INVENTORY"] = str(program.inventory(sshd.inventory_line("a"), "hosts"))
        assert run("check")["policies"] and run("alerts")["policies"]
        assert run("inventory", "show", "a")["nodes"]
        assert run("attest")["nodes"]
        assert run("attest", "--forget", "-w", "a")["forgotten"] == []
        assert run("push", "hosts", tmp_path / "copy")["results"]
        assert run("pull", tmp_path / "copy", "pulled")["results"]
        play = program.inventory("- {hosts: all, gather_facts: false, tasks: [debug: null]}", "play.yml")
        assert run("playbook", "runs", run("playbook", "run", play, "--yes")["run"])["results"]
        assert run("audit")["changes"]
        assert run("audit", "verify")["logs"]
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        services = program.settings("").with_name("notify.conf")
        services.touch(0o600)
        services.write_text(f"json://127.0.0.1:{refusing.getsockname()[1]}\n")
        program.run("check", "--notify")  # the node is down now
        program.run("check", "--notify")
        assert run("notify")["pending"]


@pytest.mark.quick
@pytest.mark.timeout(180)
def test_job_commands_that_other_tests_run_without_json(program: Program) -> None:
    def run(*words: str) -> Any:
        return program.run("job", *words, "--json").json

    program.inventory("all: {hosts: {here: {ansible_connection: local, gridtui_slots: 1}}}")
    assert program.run("job", "submit", "--json", "--wait", "--", "touch a b; false").json["kept"]
    assert run("fetch", "1", "--output", "a")["attempts"]
    assert run("discard", "1")["attempts"]
    for words in ("retry", "hold", "release", "priority --to 5", "cancel"):
        assert run(*words.split(), "1")["changed"] == ["1"]
    assert run("drain", "here")["drained"]
    assert run("wait", "1")["jobs"]
