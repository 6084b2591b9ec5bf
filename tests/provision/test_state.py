"""The records stored between runs, and the summary."""

from __future__ import annotations

import stat
from pathlib import Path

import pytest

from gridtui.model import Node
from gridtui.provision import ProvisionOutcome, ProvisionStatus, ProvisionStep, StepState, state, summary

MACHINE = "a" * 32
OTHER = "b" * 32


@pytest.fixture(autouse=True)
def _home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def test_applied_playbooks_are_stored() -> None:
    first = state.load_record("new1", "h:22")
    first.store_login(MACHINE, "admin", "su")
    first.mark_applied("base", "d1")
    record = state.load_record("new1", "h:22")
    assert (record.user, record.method) == ("admin", "su")
    assert record.is_applied("base", "d1", MACHINE)
    assert not record.is_applied("base", "d2", MACHINE)
    assert not record.is_applied("ssh", "d1", MACHINE)
    assert not record.is_applied("base", "d1", OTHER)
    assert not record.is_applied("base", "d1", "")
    assert not state.load_record("new1", "elsewhere:22").done
    assert stat.S_IMODE(record.path.stat().st_mode) == 0o600


def test_a_reinstalled_machine_starts_over() -> None:
    record = state.load_record("new1", "h:22")
    record.store_login(MACHINE, "root", "")
    record.mark_applied("base", "d1")
    record.store_login(OTHER, "admin", "sudo")
    record.mark_applied("ssh", "d1")
    again = state.load_record("new1", "h:22")
    assert (again.user, again.done) == ("admin", {"ssh": "d1"})
    again.drop(["ssh", "never"])
    assert state.load_record("new1", "h:22").done == {}


@pytest.mark.parametrize("content", ["", "{", "[]", '{"schema": 2}', '{"schema": 1, "done": [1], "user": 7}'])
def test_a_damaged_record_is_ignored(content: str) -> None:
    record = state.load_record("../new 1", "h:22")
    assert record.path.parent.name == "provision"
    record.path.write_text(content)
    again = state.load_record("../new 1", "h:22")
    assert (again.user, again.done) == ("", {})


def test_the_digest_covers_all_inputs(tmp_path: Path) -> None:
    playbook = tmp_path / "one.yml"
    playbook.write_text("- hosts: all\n")
    role = tmp_path / "roles" / "one" / "tasks" / "main.yml"
    role.parent.mkdir(parents=True)
    role.write_text("[]\n")
    seen = {
        state.digest_playbook(playbook, {}),
        state.digest_playbook(playbook, {"a": 1}),
        state.digest_playbook(playbook, {"a": 2}),
    }
    seen.add(state.digest_playbook(playbook, {}, ("key",)))
    role.write_text("[ ]\n")
    seen.add(state.digest_playbook(playbook, {}))
    assert len(seen) == 5
    assert state.digest_playbook(playbook, {"b": 1, "a": 2}) == state.digest_playbook(playbook, {"a": 2, "b": 1})


def fold(names: object) -> str:
    return "+".join(names)  # type: ignore[arg-type]


def test_summary() -> None:
    step = ProvisionStep("a", "python", StepState.CHANGED)
    outcomes = [
        ProvisionOutcome("a", ProvisionStatus.CHANGED, (step,), user="grid", admin_user="root"),
        ProvisionOutcome("b", ProvisionStatus.OK, user="grid", admin_user="root"),
        ProvisionOutcome("c", ProvisionStatus.FAILED, error="root: no way"),
        ProvisionOutcome("d", ProvisionStatus.FAILED, error="root: no way"),
        ProvisionOutcome("e", ProvisionStatus.UNREACHABLE, error="contact: off"),
    ]
    assert (
        summary.headline(outcomes, 41.23)
        == "5 nodes in 41.2 s: 1 ready, nothing changed, 1 ready now, 2 failed, 1 unreachable"
    )
    assert [text for _, text in summary.describe_failures(outcomes, fold)] == [
        "unreachable: e: contact: off",
        "failed: c+d: root: no way",
    ]
    nodes = {name: Node(name, name, user="root" if name == "a" else "grid") for name in "abcde"}
    assert summary.suggest_inventory_changes(outcomes, nodes, "/k", fold) == [
        "to run jobs without root rights, put `gridtui_job_user: grid` into the inventory for a+b",
        "put `ansible_ssh_private_key_file: /k` into the inventory for a+b",
        "to run playbooks, put `ansible_user: root` into the inventory for b",
    ]
    followed = {name: Node(name, name, user="root", job_user="grid", identity="/k") for name in "abcde"}
    assert summary.suggest_inventory_changes(outcomes, followed, "/k", fold) == []


def test_equal_messages_are_printed_once() -> None:
    outcomes = [
        ProvisionOutcome(
            name, ProvisionStatus.CHANGED, (ProvisionStep(name, "firewall", StepState.CHANGED, messages=lines),)
        )
        for name, lines in {"a": ("x", "y"), "b": ("x", "y"), "c": ("z",), "d": ()}.items()
    ]
    assert summary.group_messages(outcomes, fold) == ["firewall on a+b:", "  x", "  y", "firewall on c:", "  z"]
