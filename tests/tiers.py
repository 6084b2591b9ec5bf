"""A pytest plugin that divides the tests into tiers (docs/DEVELOPMENT.md).

Without a path or `-m`, pytest runs the quick ones.
"""

import inspect
import json
import re
import signal
import subprocess
import traceback
from pathlib import Path

import pytest

from gridtui._base.platform import count_cores

from .programs import MISSING, need

TESTS = Path(__file__).parent
QUICK = "not slow"
SLOTS = min(count_cores() + 1, 8)
"""Test processes at a time. Tests wait now and then, so one more than there are processors keeps these busy."""
LAB = TESTS / "lab"
_SLOW_MODULE = re.compile(r"^pytestmark = (\[[^\]]*|)pytest\.mark\.slow\b", re.MULTILINE)
USUAL_SHELLS = {"sh", "dash", "mawk"}
OTHER_SHELLS = {"bash", "busybox", "csh", "fish", "gawk", "ksh", "mksh", "tcsh", "yash", "zsh"}


def pytest_addoption(parser):
    parser.addoption("--report", metavar="FILE", help="append each result to FILE as a line of JSON, for tests/run.py")


def _names_tests(config):
    """Whether the user asks for certain files or for the last failures, which then run whatever their tier."""
    failures = config.rootpath / ".pytest_cache/v/cache/lastfailed"  # `config.cache` does not exist yet
    if config.getoption("lf", False) and failures.exists() and json.loads(failures.read_text()):
        return True
    paths = {Path(config.invocation_params.dir, word).resolve() for word in config.option.file_or_dir}
    return bool(paths - {TESTS, TESTS.parent})


def pytest_xdist_auto_num_workers(config):
    return 0 if _names_tests(config) else SLOTS


def pytest_configure(config):
    # Tests send signals that `&` and nohup make all processes ignore. A handler, even an empty one, is not inherited.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)
    if not config.option.markexpr and not _names_tests(config):
        config.option.markexpr = QUICK
    if config.option.report and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Report(Path(config.option.report)))


def pytest_ignore_collect(collection_path, config):
    """Importing the slow modules would take a tenth of the quick tier's time."""
    if config.option.markexpr != QUICK:
        return None
    is_slow_module = collection_path.match("test_*.py") and _SLOW_MODULE.search(collection_path.read_text("utf-8"))
    return True if is_slow_module or collection_path == LAB else None


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(items):
    for item in items:
        parameters = item.callspec.params if hasattr(item, "callspec") else {}
        for value in filter(None, map(parameters.get, ("shell", "awk"))):
            program = value.split()[0] if isinstance(value, str) else value[0]
            if program in USUAL_SHELLS | OTHER_SHELLS:
                item.add_marker(pytest.mark.needs(program))
            if program in OTHER_SHELLS:
                item.add_marker("other_shell")
        if _is_slow(item):
            item.add_marker("slow")


def _is_slow(item):
    if LAB in item.path.parents or any(map(item.get_closest_marker, ("repeat", "other_shell"))):
        return True
    starts_dashboard = TESTS / "tui" in item.path.parents and inspect.iscoroutinefunction(item.function)
    return (starts_dashboard or "program" in item.fixturenames) and not item.get_closest_marker("quick")


@pytest.hookimpl(tryfirst=True)  # before the fixtures
def pytest_runtest_setup(item):
    for marker in item.iter_markers("needs"):
        for program in marker.args:
            need(program)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call():
    """A program that the test itself fails to start counts as needed, also without a marker."""
    try:
        return (yield)
    except FileNotFoundError as error:
        if traceback.extract_tb(error.__traceback__)[-1].filename == subprocess.__file__ and "/" not in str(
            error.filename
        ):
            need(error.filename)
        raise


def pytest_terminal_summary(terminalreporter, config):
    reasons = [str(report.longrepr[2]) for report in terminalreporter.stats.get("skipped", ())]
    if missing := [reason.partition(MISSING)[2] for reason in reasons if MISSING in reason]:
        names = " ".join(sorted(set(missing)))
        terminalreporter.write_line(f"skipped {len(missing)} tests for missing programs; fix: tests/needs.sh {names}")
    if config.option.markexpr == QUICK:
        terminalreporter.write_line(
            "these were the quick tests; `make test-changed` also runs the slow ones for your change"
        )


class Report:
    """Writes results as they come, so that an interrupted run leaves its results, too."""

    def __init__(self, path):
        self._path = path

    def pytest_collectreport(self, report):
        if report.failed:
            self.pytest_runtest_logreport(report)

    def pytest_runtest_logreport(self, report):
        result = {
            "test": report.nodeid,
            "phase": report.when,
            "outcome": report.outcome,
            "seconds": getattr(report, "duration", 0),
            "marks": [mark for mark in ("slow", "repeat", "invariant") if mark in getattr(report, "keywords", ())],
            "traceback": report.longreprtext if report.failed else "",
        }
        with self._path.open("a") as file:
            file.write(json.dumps(result) + "\n")
