"""`gridtui playbook` as a process, with a real Ansible on this machine: exit statuses, JSON, folded output, guard
rails.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from gridtui.cli.playbook_output import PlaybookBoard
from gridtui.playbooks import TaskResult, TaskState

from ..program import Program
from .terminal import Terminal

pytestmark = pytest.mark.timeout(120)

PLAY = """\
# Writes a file.
# gridtui: can be undone
- name: A file everywhere
  hosts: all
  gather_facts: false
  tasks:
    - name: Write it
      ansible.builtin.copy:
        content: "{{ word | default('hello') }}\\n"
        dest: "PLACE/{{ inventory_hostname }}"
        mode: "0644"
    - name: One differs
      ansible.builtin.command: "false"
      when: inventory_hostname == broken | default('')
      changed_when: false
"""


@pytest.fixture
def inventory(tmp_path: Path) -> Path:
    path = tmp_path / "inventory.ini"
    path.write_text(
        f"n[1:3]\n[all:vars]\nansible_connection=local\nansible_python_interpreter={sys.executable}\n"
        f"ansible_remote_tmp={tmp_path}/remote\n"
    )
    return path


@pytest.fixture
def own(program: Program, tmp_path: Path) -> Path:
    """A playbook in a directory of `playbooks.paths`."""
    (tmp_path / "own").mkdir()
    (tmp_path / "out").mkdir()
    path = tmp_path / "own" / "note.yml"
    path.write_text(PLAY.replace("PLACE", str(tmp_path / "out")))
    program.settings(f'[playbooks]\npaths = ["{tmp_path / "own"}"]\nkeep = 5\n')
    return path


@pytest.mark.quick
def test_list_and_show(program: Program, own: Path) -> None:
    listed = program.run("playbook", "list", "--json")
    assert listed.status == 0, listed
    playbooks = {playbook["name"]: playbook for playbook in listed.json["playbooks"]}
    assert playbooks["note"] == {
        "name": "note",
        "path": str(own),
        "title": "A file everywhere",
        "shipped": False,
        "cuts_the_link": False,
        "reboots_nodes": False,
        "can_be_undone": True,
    }
    assert playbooks["firewall"]["cuts_the_link"] and playbooks["firewall"]["shipped"]
    assert all(playbooks[name]["shipped"] and playbooks[name]["can_be_undone"] for name in ("slurm", "htcondor"))
    shown = program.run("playbook", "show", "note")
    assert "Writes a file." in shown.stdout and "ansible.builtin.copy" in shown.stdout and shown.is_clean()
    missing = program.run("playbook", "show", "notes")
    assert missing.status == 2
    assert "unknown playbook notes; did you mean note?" in missing.stderr


def test_dry_run_repeat_and_stored_runs(program: Program, inventory: Path, own: Path, tmp_path: Path) -> None:
    look = program.run("-i", inventory, "playbook", "run", "note", "--check", "--diff")
    assert look.status == 0, look
    assert look.is_clean()
    lines = look.stdout.splitlines()
    assert [line for line in lines if line.startswith("====")] == [
        f"==== {name} (1): Write it" for name in ("n1", "n2", "n3")
    ]
    assert lines.count("+hello") == 3
    assert "  1 Write it: would change: n[1-3]" in look.stderr.splitlines()
    assert ": 3 would change\n" in look.stderr
    assert look.stderr.endswith("\ndry run: nothing was changed\n")
    assert not list((tmp_path / "out").iterdir())
    done = program.run("-i", inventory, "playbook", "run", "note", "--json", "-w", "n[1-2]", "-e", "word='a b'")
    assert done.status == 0, done
    assert [(result["node"], result["status"], result["changed"]) for result in done.json["results"]] == [
        ("n1", "changed", 1),
        ("n2", "changed", 1),
    ]
    assert (tmp_path / "out" / "n1").read_text() == "a b\n"
    again = program.run("-i", inventory, "playbook", "run", str(own), "-w", "n1", "-e", "word='a b'")
    assert again.status == 0, again
    assert "1 node in" in again.stderr and ": 1 ok" in again.stderr
    runs = program.run("playbook", "runs", "--json").json["runs"]
    assert [(run["check"], run["undo"]) for run in runs] == [(True, False), (False, False), (False, False)]
    one = program.run("playbook", "runs", runs[1]["run"])
    assert one.status == 0 and "changed" in one.stdout


def test_one_fails(program: Program, inventory: Path, own: Path) -> None:
    done = program.run("-i", inventory, "playbook", "run", "note", "-e", "broken=n2")
    assert done.status == 1, done
    assert "failed: n2: One differs: The command exited with a non-zero return code" in done.stderr
    assert "  1 Write it: changed: n[1-3]" in done.stderr.splitlines()


def test_guard_rails(program: Program, inventory: Path, own: Path, tmp_path: Path) -> None:
    def refused(*words: object, status: int = 2) -> str:
        done = program.run("-i", inventory, *map(str, words))
        assert done.status == status, done
        return done.stderr

    assert "read-only mode" in refused("--read-only", "playbook", "run", "note")
    assert "invalid share `0`: a batch needs at least one node" in refused("playbook", "run", "note", "--batch", "0")
    assert "invalid variable" in refused("playbook", "run", "note", "-e", "word")
    assert "--become-password-fd" in refused("playbook", "run", "note", "-K")
    assert "nothing is selected" in refused("playbook", "run", "note", "-x", "@all", status=3)
    (tmp_path / "own" / "plain.yml").write_text("- hosts: all\n  tasks: []\n")
    assert "cannot undo plain" in refused("playbook", "run", "plain", "--undo")
    assert "no stored run has guarded changes" in refused("playbook", "confirm")
    (tmp_path / "own" / "broken.yml").write_text("- hosts: all\n   gather_facts: no\n")
    assert "broken.yml:2:" in refused("playbook", "run", "broken", status=1)


def test_a_message_is_shown_whole_and_an_error_by_its_first_line(capsys):
    board = PlaybookBoard(["n1"], ",".join)
    board.on_progress(TaskResult("n1", 1, "Show", TaskState.CHANGED, text="SSH before: a\nSSH after: b"))
    board.on_progress(TaskResult("n1", 2, "Fail", TaskState.FAILED, text="cause\ndetail"))
    board.flush()
    lines = [line.strip() for line in capsys.readouterr().err.splitlines()]
    assert lines == ["1 Show: changed: n1:", "SSH before: a", "SSH after: b", "2 Fail: failed: n1: cause"]


def test_a_brief_board_shows_only_changes_and_messages(capsys):
    board = PlaybookBoard(["n1"], ",".join, is_brief=True)
    for number, (state, text) in enumerate([("ok", ""), ("skipped", ""), ("ok", "note"), ("changed", "")]):
        board.on_progress(TaskResult("n1", number, "Task", TaskState(state), text=text))
    board.flush()
    assert [line.split()[0] for line in capsys.readouterr().err.splitlines()] == ["2", "3"]


@pytest.mark.parametrize(
    ("words", "ran"),
    [
        ("", "localhost n1 n2 n3"),
        ("-w n1", "n1"),
        ("--limit all:!n2", "n1 n3"),
        ("-l n2,localhost -t none,mark", "localhost n2"),
        ("-l n3,localhost --start-at-task nodes", "n3"),
    ],
)
def test_plays_run_where_ansible_would_run_them(program, inventory, tmp_path, words, ran):
    play = (
        "- {hosts: NAME, gather_facts: false, tasks: [{name: TASK, tags: mark,"
        " command: 'touch {{ playbook_dir }}/ran-{{ inventory_hostname }}'}]}\n"
    )
    plays = (
        play.replace("NAME", hosts).replace("TASK", task) for hosts, task in (("localhost", "here"), ("all", "nodes"))
    )
    (tmp_path / "play.yml").write_text("".join(plays))
    done = program.run("-i", inventory, "playbook", "run", "./play.yml", *words.split())
    assert (done.status, sorted(path.name[4:] for path in tmp_path.glob("ran-*"))) == (0, ran.split()), done


def test_a_failed_play_for_localhost_fails_the_run(program, inventory, tmp_path):
    (tmp_path / "play.yml").write_text("- {hosts: localhost, gather_facts: false, tasks: [fail: {msg: no build}]}\n")
    done = program.run("-i", inventory, "playbook", "run", "./play.yml", "--json")
    assert (done.status, done.json["error"]) == (1, "localhost: fail: failed: no build")


def write_play(tmp_path, *tasks, header=""):
    lines = "".join(f"    - {task}\n" for task in tasks)
    (tmp_path / "play.yml").write_text(f"- hosts: all\n  gather_facts: false\n{header}  tasks:\n{lines}")


WIPE = "copy: {content: x, dest: '{{ playbook_dir }}/wiped'}"
PAUSE = "pause: {prompt: 'Really wipe?'}"


@pytest.mark.parametrize(
    ("task", "header", "reason"),
    [
        (PAUSE, "", "cannot ask `Really wipe?` (pause) without a terminal"),
        ("include_tasks: asks.yml", "", "cannot ask `Really wipe?` (pause) without a terminal"),
        ("meta: noop", "  vars_prompt: [{name: disk, default: sda}]\n", "cannot ask for disk (vars_prompt)"),
    ],
)
def test_a_question_is_never_skipped(program, inventory, tmp_path, task, header, reason):
    (tmp_path / "asks.yml").write_text(f"- {PAUSE}\n")
    write_play(tmp_path, task, WIPE, header=header)
    done = program.run("-i", inventory, "playbook", "run", "./play.yml", start_new_session=True)
    assert done.status in (1, 2) and reason in done.stderr, done
    assert not (tmp_path / "wiped").exists()


def test_a_play_runs_if_it_asks_nothing(program, inventory, tmp_path):
    tasks = ("pause: {seconds: 0}", f"{{{PAUSE}, when: disk != 'sdb'}}", WIPE)
    write_play(tmp_path, *tasks, header="  vars_prompt: [{name: disk}]\n")
    done = program.run("-i", inventory, "playbook", "run", "./play.yml", "-w", "n1", "-e", "disk=sdb")
    assert done.status == 0 and (tmp_path / "wiped").exists(), done


@pytest.mark.needs("tmux")
@pytest.mark.parametrize(("answer", "status"), [("y", 0), ("n", 1)])
def test_a_terminal_answers_a_pause(program, inventory, tmp_path, answer, status):
    write_play(tmp_path, PAUSE, WIPE)
    with Terminal(tmp_path, env=program.env) as screen:
        screen.run([sys.executable, "-m", "gridtui", "-i", inventory, "playbook", "run", tmp_path / "play.yml"])
        screen.until(lambda: "Really wipe?\nContinue? [y/N]" in screen.screen(), 60)
        assert not (tmp_path / "wiped").exists()
        screen.type(answer)
        screen.until(lambda: f"exit={status}" in screen.screen(), 60)
    assert (tmp_path / "wiped").exists() == (answer == "y")


def test_vault_values_are_shown_but_not_stored(program, inventory, tmp_path):
    (tmp_path / "password").write_text("sesame\n")
    (tmp_path / "secrets.yml").write_text("token: HUNTER2\n")  # Ansible redacts only this exact text
    program.env["ANSIBLE_VAULT_PASSWORD_FILE"] = str(tmp_path / "password")
    vault = [Path(sys.executable).with_name("ansible-vault"), "encrypt", tmp_path / "secrets.yml"]
    subprocess.run(vault, env=program.env, check=True, stdin=subprocess.DEVNULL, capture_output=True)
    tasks = (
        "copy: {content: '{{ token | lower }}', dest: '{{ playbook_dir }}/out'}",
        "fail: {msg: '{{ token | lower }}'}",
    )
    write_play(tmp_path, *tasks, header="  vars_files: [secrets.yml]\n")
    done = program.run("-i", inventory, "playbook", "run", "./play.yml", "--diff", "-w", "n1")
    assert "+hunter2" in done.stdout, done
    assert [path for path in program.state.rglob("*") if path.is_file() and b"hunter2" in path.read_bytes()] == []
