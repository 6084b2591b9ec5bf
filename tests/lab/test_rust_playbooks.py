"""Repeat tests of playbooks and of systemd units on nodes that have the newest Rust coreutils."""

import pytest

from tests.program import Program

from . import rust
from .plays import play
from .test_playbooks import program, test_the_guard_confirms_rolls_back_and_stops_the_run
from .test_roles import test_a_playbook_is_repeatable_and_can_be_undone
from .test_units import account, controller, test_the_timer_checks_nodes

__all__ = [
    "account",
    "controller",
    "program",
    "test_a_playbook_is_repeatable_and_can_be_undone",
    "test_the_guard_confirms_rolls_back_and_stops_the_run",
    "test_the_timer_checks_nodes",
]
pytestmark = [pytest.mark.repeat, pytest.mark.timeout(240)]


@pytest.fixture(scope="module")
def lab(lab, tmp_path_factory):
    rust.install(lab, tmp_path_factory.mktemp("rust"))
    return lab


@pytest.fixture
def inventories(lab, tmp_path):
    """The options for the lab's inventory. A lab node reports its host's load, so they fix the number of slots."""
    slots = tmp_path / "slots.yaml"
    slots.write_text("lab:\n  vars:\n    gridtui_slots: 8\n")
    return "-i", lab.inventory, "-i", slots


def test_an_ordinary_login_gets_read_only_data(inventories, tmp_path):
    """The Rust `cp -al` makes a directory read-only before it fills it, which does not stop root."""
    project = tmp_path / "project"
    (project / "data/inner").mkdir(parents=True)
    for name in ("data/a", "data/inner/b"):
        (project / name).write_text(name)
    with Program(tmp_path) as user:
        words = *inventories, "run", "-w", "node1", "--data", "data", "--"
        done = user.start(*words, "cat data/a data/inner/b; stat -c ' %a' data/inner", cwd=project).wait(120)
    assert (done.stdout, done.stderr) == ("data/adata/inner/b 555\n", "")


def test_results_in_read_only_directories_hide_no_deletion(inventories, tmp_path):
    project = tmp_path / "project"
    (project / "data/inner").mkdir(parents=True)
    for name in ("data/a", "data/b", "data/inner/c", "gone"):
        (project / name).write_text(name)
    with Program(tmp_path) as user:
        words = *inventories, "run", "-w", "node1", "--data", "data", "--delete", "--"
        done = user.start(*words, "cp -a data/. copy; rm gone", cwd=project).wait(120)
        assert not (project / "gone").exists() and (project / "copy/inner/c").exists(), done
        assert user.start(*words, "cat copy/a", cwd=project).wait(120).stdout == "data/a"


def test_ids_replaces_its_published_file(lab, tmp_path):
    """The Rust `install /dev/stdin FILE` fails if the file exists."""
    path = "/usr/local/etc/aide.conf"
    variables = {"ids_paths": ["/etc/ssh"], "ids_baseline_folder": str(tmp_path)}
    play(lab, "ids", hosts="node3", **variables)
    published = lab.run("node3", ["cat", path]).stdout
    lab.run("node3", ["sh", "-c", f"echo outdated >{path}"])
    play(lab, "ids", hosts="node3", **variables)
    assert lab.run("node3", ["cat", path]).stdout == published
    assert lab.run("node3", ["stat", "-c", "%a", path]).stdout == "644\n"
