"""Whole runs with a real Ansible on this machine, through `Fleet`."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from gridtui import playbooks
from gridtui.errors import Cause, LockedError, UsageError
from gridtui.fleet import Fleet
from gridtui.model import Node
from gridtui.playbooks import analysis, artefacts, remote, supervisor
from gridtui.playbooks.catalogue import read_one
from gridtui.playbooks.model import PlaybookNotice, PlaybookStatus, TaskResult, TaskState

pytestmark = pytest.mark.timeout(120)

Play = Callable[..., playbooks.Playbook]
Clean = Callable[[], bool]


@pytest.fixture(autouse=True)
def _own_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("ANSIBLE_HOME", str(tmp_path / "ansible"))
    monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def fleet(tmp_path: Path) -> Fleet:
    """Three nodes, all of which are this machine."""
    inventory = tmp_path / "inventory.ini"
    inventory.write_text(
        "n[1:3]\n[all:vars]\nansible_connection=local\n"
        f"ansible_remote_tmp={tmp_path}/remote\nansible_python_interpreter={sys.executable}\n"
    )
    return Fleet.open([inventory])


@pytest.fixture
def play(tmp_path: Path) -> Play:
    def make(tasks: str, head: str = "") -> playbooks.Playbook:
        path = tmp_path / "play.yml"
        path.write_text(f"{head}- name: A play\n  hosts: all\n  gather_facts: false\n  tasks:\n{tasks}")
        return read_one(path)

    return make


@pytest.fixture
def clean(tmp_path: Path) -> Clean:
    """Return a check that the run left no scratch directory or process."""
    before = set(supervisor.list_descendants(os.getpid()))

    def made() -> bool:
        left = set(supervisor.list_descendants(os.getpid())) - before
        return not left and not list((tmp_path / "state" / "gridtui").glob("play-gridtui-*"))

    return made


@pytest.mark.needs("ansible-playbook")
async def test_a_run_that_never_starts_ansible_is_listed(fleet: Fleet, play: Play) -> None:
    (stop := playbooks.Stop()).ask()
    result = await fleet.playbook(playbooks.PlaybookPlan((play("    - ping:\n"),), undo=True), "n1", stop=stop)
    stored = artefacts.find(result.run)
    assert (stored.outcomes, stored.changes, stored.undo) == ({"n1": "skipped"}, (), True)
    assert not stored.has_started


@pytest.mark.slow
async def test_a_run(fleet: Fleet, play: Play, tmp_path: Path, clean: Clean) -> None:
    playbook = play(
        f"    - name: A file\n      ansible.builtin.copy: {{content: hello, dest: "
        f"'{tmp_path}/{{{{ inventory_hostname }}}}'}}\n"
        "    - name: Secret\n      ansible.builtin.command: echo sesame\n      no_log: true\n"
        "      changed_when: false\n"
        "    - name: One fails\n      ansible.builtin.command: 'false'\n"
        "      when: inventory_hostname == 'n2'\n      changed_when: false\n"
    )
    events: list[playbooks.PlaybookEvent] = []
    ended: list[playbooks.PlaybookOutcome] = []
    result = await fleet.playbook(
        playbooks.PlaybookPlan((playbook,), diff=True), on_progress=events.append, on_result=ended.append
    )
    assert [(name, one.status, one.changed) for name, one in result.outcomes.items()] == [
        ("n1", PlaybookStatus.CHANGED, 1),
        ("n2", PlaybookStatus.FAILED, 1),
        ("n3", PlaybookStatus.CHANGED, 1),
    ]
    assert result.outcomes["n2"].error == "One fails: The command exited with a non-zero return code."
    assert sorted(one.node for one in ended) == ["n1", "n2", "n3"]
    results = [one for one in events if isinstance(one, TaskResult)]
    first = next(one for one in results if one.node == "n1" and one.number == 1)
    assert (first.state, first.diff.splitlines()[-1]) == (TaskState.CHANGED, "+hello")
    assert "sesame" not in repr(events)
    assert not any(b"sesame" in path.read_bytes() for path in result.folder.iterdir())
    assert json.loads((result.folder / "outcomes.json").read_text())["outcomes"][1]["status"] == "failed"
    assert clean()
    again = await fleet.playbook(playbooks.PlaybookPlan((playbook,), check=True), names=["n1"])
    assert again.outcomes["n1"].status is PlaybookStatus.OK


@pytest.mark.slow
@pytest.mark.parametrize("secret", ["e", "f", "changed"])
async def test_a_secret_within_the_name_of_a_field_hides_no_change(fleet, play, tmp_path, secret):
    playbook = play(
        f"    - debug: {{msg: \"{{{{ '{secret}' | register_secret }}}}\"}}\n"
        f"    - copy: {{content: '42', dest: '{tmp_path}/answer'}}\n"
        "      loop: [once]\n"
    )
    events = []
    plan = playbooks.PlaybookPlan((playbook,), check=True, diff=True)
    result = await fleet.playbook(plan, "n1", on_progress=events.append)
    shown, copied = [event for event in events if isinstance(event, TaskResult)]
    assert shown.text == "$REDACTED$" and copied.diff.endswith("\n+42")
    assert result.outcomes["n1"].status is PlaybookStatus.CHANGED


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tasks", "error"),
    [
        ("    - ansible.builtin.command: true\n       when: x\n", "play.yml:6:12: YAML parsing failed"),
        ("    - ansible.builtin.nosuch: {}\n", "play.yml:5:7: "),
        ("    - import_tasks: gone.yml\n", "gone.yml"),
    ],
)
async def test_nothing_runs(fleet: Fleet, play: Play, clean: Clean, tasks: str, error: str) -> None:
    result = await fleet.playbook(playbooks.PlaybookPlan((play(tasks),)))
    assert error in result.error and "\n" not in result.error
    assert {one.status for one in result.outcomes.values()} == {PlaybookStatus.SKIPPED}
    assert clean()


@pytest.mark.slow
async def test_batches_stop_at_the_first_that_fails(fleet: Fleet, play: Play) -> None:
    tasks = (
        "    - ansible.builtin.command: 'false'\n      when: inventory_hostname == 'n2'\n      changed_when: false\n"
    )
    events: list[playbooks.PlaybookEvent] = []
    result = await fleet.playbook(playbooks.PlaybookPlan((play(tasks),), batches=("1",)), on_progress=events.append)
    assert [one.status for one in result.outcomes.values()] == [
        PlaybookStatus.OK,
        PlaybookStatus.FAILED,
        PlaybookStatus.SKIPPED,
    ]
    assert result.outcomes["n3"].error == "an earlier batch failed"
    assert result.outcomes["n3"].cause is Cause.OTHER_NODE_FAILED
    assert [one.nodes for one in events if isinstance(one, playbooks.BatchStarted)] == [("n1",), ("n2",)]


async def test_a_stop_during_the_reachability_check(
    fleet: Fleet, play: Play, clean: Clean, monkeypatch: pytest.MonkeyPatch
) -> None:
    stop = playbooks.Stop()

    async def absent(*_: object) -> list[playbooks.PlaybookOutcome]:
        stop.ask()
        await asyncio.sleep(100)
        return []

    monkeypatch.setattr(analysis, "needs_reachable_nodes", lambda playbook: True)
    monkeypatch.setattr(remote, "find_unreachable", absent)
    result = await fleet.playbook(playbooks.PlaybookPlan((play("    - ansible.builtin.ping:\n"),)), stop=stop)
    assert {one.status for one in result.outcomes.values()} == {PlaybookStatus.SKIPPED}
    assert clean()


async def test_nodes_that_no_play_targets(fleet: Fleet, play: Play, tmp_path: Path) -> None:
    (tmp_path / "play.yml").write_text(
        "- hosts: n1\n  gather_facts: false\n  tasks: [{ansible.builtin.debug: {msg: hi}}]\n"
    )
    result = await fleet.playbook(playbooks.PlaybookPlan((read_one(tmp_path / "play.yml"),)))
    assert [one.status for one in result.outcomes.values()] == [
        PlaybookStatus.OK,
        PlaybookStatus.SKIPPED,
        PlaybookStatus.SKIPPED,
    ]
    assert [one.cause for one in result.outcomes.values()] == [None, Cause.NOT_APPLICABLE, Cause.NOT_APPLICABLE]


async def test_a_declined_run(fleet: Fleet, play: Play, monkeypatch: pytest.MonkeyPatch) -> None:
    async def find_losses(_run, node, _pool):
        return [playbooks.PlaybookLoss(node.name, "play", "closes a port")]

    async def decline(_losses):
        return False

    monkeypatch.setattr(playbooks.PlaybookRun, "_find_losses", find_losses)
    result = await fleet.playbook(playbooks.PlaybookPlan((play("    - ping:\n"),)), confirm_losses=decline)
    assert result.declined
    assert {outcome.cause for outcome in result.outcomes.values()} == {Cause.DECLINED}
    assert "cause" not in (result.folder / "outcomes.json").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("times", [1, 2])
async def test_stopping(fleet: Fleet, play: Play, clean: Clean, times: int) -> None:
    stop = playbooks.Stop()
    loop = asyncio.get_running_loop()
    began = 0.0

    def events(progress: playbooks.PlaybookEvent) -> None:
        nonlocal began
        if isinstance(progress, playbooks.TaskStarted) and progress.number == 2:
            began = loop.time()
            for _ in range(times):
                stop.ask()

    tasks = (
        "    - ansible.builtin.command: 'true'\n      changed_when: false\n"
        "    - ansible.builtin.command: sleep 1234.5\n"
    )
    result = await fleet.playbook(playbooks.PlaybookPlan((play(tasks),)), names=["n1"], on_progress=events, stop=stop)
    assert began, result
    assert result.outcomes["n1"].status is PlaybookStatus.CANCELLED
    assert clean()


@pytest.mark.slow
async def test_a_stop_holds_if_ansible_drops_the_signal(fleet: Fleet, play: Play, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("gridtui.playbooks.process.AnsibleProcess._signal", lambda *_: None)
    stop = playbooks.Stop()

    def on_progress(progress: playbooks.PlaybookEvent) -> None:
        if isinstance(progress, playbooks.TaskStarted) and not stop.count:
            stop.ask()

    tasks = f"    - ansible.builtin.command: sleep 2\n    - ansible.builtin.command: touch {tmp_path}/late\n"
    plan = playbooks.PlaybookPlan((play(tasks),))
    result = await fleet.playbook(plan, names=["n1"], on_progress=on_progress, stop=stop)
    assert result.outcomes["n1"].status is PlaybookStatus.CANCELLED
    assert not (tmp_path / "late").exists()


@pytest.mark.slow
async def test_one_run_at_a_time(fleet: Fleet, play: Play) -> None:
    playbook = play("    - ansible.builtin.command: sleep 1\n      changed_when: false\n")
    plan = playbooks.PlaybookPlan((playbook,))
    refused, ran = asyncio.as_completed([fleet.playbook(plan, names=[name]) for name in ("n1", "n2")])
    with pytest.raises(LockedError, match=f"using this inventory.*process {os.getpid()}"):
        await refused
    assert [outcome.status for outcome in (await ran).outcomes.values()] == [PlaybookStatus.OK]


@pytest.mark.slow
async def test_undo_and_extra_variables_reach_ansible(fleet: Fleet, play: Play) -> None:
    tasks = "    - ansible.builtin.debug: {msg: '{{ gridtui_undo | default(false) }} {{ x }} {{ gridtui_run }}'}\n"
    events: list[playbooks.PlaybookEvent] = []
    plan = playbooks.PlaybookPlan((play(tasks),), undo=True, extra={"x": 'it\'s "quoted" {}'})
    result = await fleet.playbook(plan, names=["n1"], on_progress=events.append)
    (seen,) = [one for one in events if isinstance(one, TaskResult)]
    assert seen.text == f'True it\'s "quoted" {{}} {result.run}'


async def test_a_password_without_a_prompt(fleet: Fleet, play: Play) -> None:
    with pytest.raises(UsageError, match="prompting is not possible"):
        await fleet.playbook(playbooks.PlaybookPlan((play("    - ansible.builtin.debug:\n"),), become_password=True))


@pytest.mark.slow
async def test_messages_are_sanitised(fleet: Fleet, play: Play) -> None:
    events: list[playbooks.PlaybookEvent] = []
    tasks = (
        "    - ansible.builtin.fail: {msg: no}\n      failed_when: false\n      vars: {a: 1}\n"
        "    - ansible.builtin.debug: {msg: '\x1b[2J'}\n"
    ).replace("\x1b", "\\e")
    await fleet.playbook(playbooks.PlaybookPlan((play(tasks),)), names=["n1"], on_progress=events.append)
    assert not any("\x1b" in repr(one) for one in events if isinstance(one, PlaybookNotice | TaskResult))


async def test_the_pipe_gives_the_password_once(tmp_path: Path) -> None:
    async with remote.password_pipe(tmp_path, "sesame") as path:
        assert path is not None
        assert await asyncio.to_thread(path.read_text) == "sesame\n"
    assert not path.exists()
    async with remote.password_pipe(tmp_path, None) as nothing:
        assert nothing is None


@pytest.mark.parametrize(
    ("variables", "chosen"),
    [({}, "asked"), ({"ansible_become_password": 1234}, "1234"), ({"ansible_become_pass": "{{ vaulted }}"}, "asked")],
)
def test_the_password_of_the_inventory_wins(variables, chosen):
    assert remote.choose_password(Node("n1", "n1", vars=variables), "asked") == chosen


@pytest.mark.slow
async def test_a_play_that_ends_early_does_not_count_as_applied(fleet, play):
    tasks = "    - ansible.builtin.fail:\n      when: inventory_hostname == 'n2'\n    - ansible.builtin.debug:\n"
    result = await fleet.playbook(playbooks.PlaybookPlan((play(f"{tasks}  max_fail_percentage: 0\n"),)))
    assert [outcome.status for outcome in result.outcomes.values()] == ["cancelled", "failed", "cancelled"]
    assert result.outcomes["n1"].cause is Cause.OTHER_NODE_FAILED
