"""Which tests run when: the quick tier, the modules for a change, CI's time limit and its retries."""

import json
import os
import subprocess
import sys
import time
from datetime import date, timedelta

import pytest

from tests import run, selector
from tests.programs import STRICT

SUNDAY = date(2026, 12, 27)


@pytest.mark.parametrize(
    ("path", "modules"),
    [
        ("playbooks/roles/firewall/tasks/main.yml", "lab/test_firewall lab/test_network_access lab/test_roles"),
        ("playbooks/roles/ssh/files/daemon.sh", "lab/test_sshd lab/test_sshd_socket lab/test_logins"),
        ("playbooks/roles/sandbox/defaults/main.yml", "lab/test_sandboxes lab/test_node_setup"),
        ("playbooks/reboot.yml", "lab/test_updates"),
        ("gridtui/jobs/runner/serve.sh", "jobs/runner/test_once lab/test_runner lab/test_jobs jobs/engines/test_ssh"),
        ("gridtui/tui/alerts/screen.py", "tui/alerts/test_screen tui/test_every_screen lab/test_dashboard"),
        ("gridtui/_base/fanout.py", "_base/test_fanout"),
        ("tests/lab/plays.py", "lab/test_guard"),
        ("tests/ssh/conftest.py", "ssh/test_pool"),
        ("tests/monitor/probes/facts/new/answer", "monitor/probes/test_facts"),
        ("docs/reference/jobs.md", "test_manual"),
    ],
)
def test_a_change_selects_its_modules(path, modules):
    found = selector.find_modules(path)
    assert {f"tests/{module}.py" for module in modules.split()} <= found.keys()
    assert "tests/model/test_amounts.py" not in found


@pytest.mark.slow
def test_every_source_file_and_every_topic_has_modules():
    files = [*selector.ROOT.glob("gridtui/**/*"), *selector.ROOT.glob("playbooks/**/*")]
    paths = [str(file.relative_to(selector.ROOT)) for file in files if file.is_file() and file.suffix != ".pyc"]
    assert [path for path in paths if not selector.find_modules(path)] == []
    parts = " ".join([*selector.TOPICS.values(), *selector.SMOKE]).split()
    assert [part for part in parts if not any(part in module for module in selector.list_modules())] == []


def test_ci_runs_the_smoke_set_then_the_newest_changes_then_the_rest():
    commits = [["tests/ssh/test_pool.py"], ["playbooks/roles/mesh/tasks/main.yml"]]
    order = selector.order_modules(commits, {}, SUNDAY)
    assert order[: len(selector.SMOKE) + 1] == [*selector.SMOKE, "tests/ssh/test_pool.py"]
    assert set(order[len(selector.SMOKE) + 1 :][:2]) == {"tests/lab/test_mesh.py", "tests/playbooks/test_mesh_plan.py"}
    assert sorted(order) == list(selector.list_modules())


def test_distant_modules_of_a_new_change_do_not_displace_the_closest_of_an_older_one():
    order = selector.order_modules([["gridtui/jobs/runner/keeper.sh"], ["gridtui/tui/alerts/screen.py"]], {}, SUNDAY)
    modules = "tests/jobs/runner/test_once.py", "tests/tui/alerts/test_screen.py", "tests/lab/test_jobs.py"
    assert sorted(modules, key=order.index) == list(modules)


def test_recent_changes_come_from_git(tmp_path, monkeypatch):
    monkeypatch.setattr(selector, "ROOT", tmp_path)
    git = ["git", "-C", tmp_path, "-c", "user.name=t", "-c", "user.email=t@example.org", "-c", "commit.gpgsign=false"]
    subprocess.run([*git, "init", "-q"], check=True)
    for name, day in ("old", "01T12"), ("grün", "05T01"), ("new est", "05T12"):
        (tmp_path / name).touch()
        monkeypatch.setenv("GIT_COMMITTER_DATE", f"2026-01-{day}:00:00Z")
        subprocess.run([*git, "add", "."], check=True)
        subprocess.run([*git, "commit", "-qm", name], check=True)
    (tmp_path / "untracked").touch()
    assert selector.list_recent_commits() == [["untracked"], ["new est"], ["grün"]]
    assert selector.list_changes("HEAD~1") == ["new est", "untracked"]
    with pytest.raises(SystemExit, match=r"cannot list the changed files: .*nowhere"):
        selector.list_changes("nowhere")


def test_within_a_week_every_module_is_near_the_front():
    front = len(selector.SMOKE) + len(selector.list_modules()) // 7 + 1
    orders = [selector.order_modules([], {}, SUNDAY + timedelta(days)) for days in range(7)]
    assert {module for order in orders for module in order[:front]} == set(selector.list_modules())


@pytest.mark.parametrize(
    ("path", "is_script"),
    [
        ("gridtui/jobs/runner/serve.sh", True),
        ("playbooks/roles/guard/files/guard", True),
        ("gridtui/ssh/quote.py", True),
        ("gridtui/tui/app.py", False),
        ("gridtui/removed.sh", False),
        ("tests/needs.sh", False),
    ],
)
def test_node_scripts_are_recognised(path, is_script):
    assert selector.is_node_script(path) == is_script


# ---- with real pytest processes, in a project of a few tests ----

HEADER = """
import pathlib, time, pytest
def count(name):
    with open(name, "a") as file:
        file.write("x")
    return len(pathlib.Path(name).read_text())
"""


@pytest.fixture
def write(tmp_path, monkeypatch):
    """Write a test module and return its name."""
    markers = "\n  ".join(("slow", "repeat", "other_shell", "invariant", "needs"))
    (tmp_path / "pytest.ini").write_text(
        f"[pytest]\naddopts = -p xdist -p tests.tiers --basetemp=temp\nmarkers = {markers}\n"
    )
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(selector.ROOT))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")

    def write(name, text):
        (tmp_path / f"test_{name}.py").write_text(HEADER + text)
        return f"test_{name}.py"

    return write


def run_pytest(*words, strict=""):
    command = [sys.executable, "-m", "pytest", "-q", *words]
    return subprocess.run(command, env=os.environ | {STRICT: strict}, capture_output=True, text=True).stdout


@pytest.mark.slow
def test_slow_tests_run_only_when_named_or_failed(write):
    module = write(
        "mixed",
        "@pytest.mark.parametrize('shell', ['sh', 'bash --posix'])\ndef test_script(shell): pass\n"
        "@pytest.mark.slow\ndef test_slow(): assert False\n",
    )
    write("slow", "pytestmark = [pytest.mark.slow]\nraise ImportError")
    assert "1 passed, 2 deselected" in run_pytest()
    assert "\n1 passed in" in run_pytest("--numprocesses=1")
    assert "1 passed, 2 deselected" in run_pytest("--lf")
    assert "1 failed, 2 passed" in run_pytest(module)
    assert "FAILED test_mixed.py::test_slow" in run_pytest("--lf")


@pytest.mark.slow
def test_a_missing_program_is_one_line_or_an_error(write):
    write("needs", "@pytest.mark.needs('sh', 'no-such')\n@pytest.mark.parametrize('n', range(3))\ndef test_it(n): pass")
    write("unmarked", "import subprocess\ndef test_it(): subprocess.run(['no-other'])\ndef test_file(): open('none')")
    output = run_pytest()
    assert [line for line in output.splitlines() if "no-such" in line or "fix:" in line] == [
        "skipped 4 tests for missing programs; fix: tests/needs.sh no-other no-such"
    ]
    assert "1 failed, 4 skipped" in output
    assert "2 failed, 3 errors" in run_pytest(strict="1")


FAILS_ONCE = "@pytest.mark.parametrize('n', range({}))\ndef test_it(n): assert count(f'runs{{n}}') > 1, 'first time'"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "in_ci", "runs", "last_line"),
    [
        (FAILS_ONCE.format(5), True, 3, "5 passed, 0 failed"),
        (FAILS_ONCE.format(6), True, 1, "0 passed, 6 failed"),
        (FAILS_ONCE.format(1), False, 1, "0 passed, 1 failed"),
        ("@pytest.mark.invariant\n" + FAILS_ONCE.format(1), True, 1, "0 passed, 1 failed"),
        ("def test_it(): assert count('runs0') == 2", True, 3, "0 passed, 1 failed"),
        ("def test_it(): assert count('runs0') > 1; pytest.skip()", True, 2, "0 passed, 1 failed"),
        ("def test_it(): count('runs0'); __import__('os')._exit(1)", True, 1, "0 passed, 1 failed"),
        ("count('runs0'); import no_such", True, 2, "0 passed, 1 failed"),
    ],
    ids=["five", "six", "test-all", "invariant", "passes once", "skips", "crash", "import"],
)
def test_retries(write, tmp_path, capsys, text, in_ci, runs, last_line):
    tests = run.Run({}, time.monotonic() if in_ci else None)
    tests.run_modules([write("it", text)])
    status = tests.summarise()
    output = capsys.readouterr().out
    assert output.splitlines()[-1] == f"{last_line}, 0 skipped"
    assert len((tmp_path / "runs0").read_text()) == runs
    assert status == ("0 failed" not in last_line)
    assert ("first time" in output.partition("FLAKY")[2]) == (status == 0)


@pytest.mark.slow
def test_a_module_that_does_not_fit_is_named_and_not_started(write, tmp_path, capsys):
    long = write("long", "count('long')")
    short = write("short", "def test_it(): pass")
    tests = run.Run({long: 200, short: 20}, time.monotonic() - run.MODULES_END + 100)
    tests.run_modules([long, short])
    assert tests.summarise() == 0
    assert f"left out for lack of time, 1 modules: {long}\n" in capsys.readouterr().out
    assert list(tests.results) == [f"{short}::test_it"] and not (tmp_path / "long").exists()


@pytest.mark.slow
@pytest.mark.parametrize("is_smoke", [False, True])
def test_the_time_limit_stops_a_module_and_fails_the_smoke_set(write, is_smoke):
    module = write("endless", "def test_it(): time.sleep(600)")
    tests = run.Run({module: 1}, time.monotonic() - run.MODULES_END + 3)
    tests.run_modules([module])
    assert tests.left_out == [module]
    assert tests.summarise(required=[module] * is_smoke) == is_smoke


def test_durations_count_what_ci_runs_after_the_quick_tier():
    reports = [
        ("quick", "call", []),
        ("a", "setup", ["slow"]),
        ("a", "call", ["slow"]),
        ("b", "call", ["slow", "repeat"]),
    ]
    lines = [
        json.dumps(
            {"test": f"m::{name}", "phase": phase, "outcome": "passed", "seconds": 1.2, "marks": marks, "traceback": ""}
        )
        + "\n"
        for name, phase, marks in reports
    ]
    assert run.measure_modules(["m", "empty"], run.read_report(lines)) == {"m": 3, "empty": 0}
