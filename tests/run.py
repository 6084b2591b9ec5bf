"""Run test modules side by side, for `.ci/run`, `make test-changed` and `make test-all`.

See `python -m tests.run --help`.
"""

import argparse
import contextlib
import json
import math
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from dataclasses import dataclass, field
from datetime import date
from pathlib import Path

from . import selector
from .lab.lab import NUMBER, Lab
from .programs import STRICT
from .tiers import SLOTS

DURATIONS = Path(__file__).with_name("durations.json")
UNRECORDED = 60
"""Seconds that a new module is expected to take."""
BATCH = 30
"""Short modules share a pytest process up to this many seconds, because starting one takes some."""
MODULES_END, RETRIES_END = 24 * 60, 28 * 60
"""Seconds after the start of CI. The rest of its 30 minutes is for cleaning up."""
MOST_RETRIED = 5
GRACE = 40
"""Seconds that an interrupted pytest gets to clean up."""


@dataclass
class Result:
    outcome: str = "unfinished"
    seconds: float = 0.0
    marks: list[str] = field(default_factory=list)
    traceback: str = ""


class Process:
    """One pytest in the background. `command` gets the option that makes pytest report its results."""

    def __init__(self, command, names, slot=0):
        self.names = names
        self.slot = slot
        self.began = time.monotonic()
        self.interrupted = False
        self._folder = tempfile.TemporaryDirectory(prefix="gridtui-tests-")
        self._report, self._log = Path(self._folder.name, "report"), Path(self._folder.name, "log")
        self._report.touch()
        env = os.environ | {STRICT: "1", "GRIDTUI_LAB_NUMBER": str(NUMBER + slot)}
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                command(f"--report={self._report}"),
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                process_group=0,
            )

    def has_ended(self):
        return self._process.poll() is not None

    def interrupt(self):
        """End it as Ctrl-C would. What fails from now on says nothing about the code."""
        if not self.has_ended():
            self.interrupted, self._lines = True, self._report.read_text().splitlines(True)
            os.killpg(self._process.pid, signal.SIGINT)

    def finish(self, deadline):
        """Wait until `deadline` at most, and return the results by test.

        A crash is a failure that gets no second try.
        """
        while not self.has_ended() and time.monotonic() < deadline:
            time.sleep(0.1)
        if not self.has_ended():
            os.killpg(self._process.pid, signal.SIGKILL)
        status = self._process.wait()
        with self._folder:
            results = read_report(self._lines if self.interrupted else self._report.read_text().splitlines(True))
            has_failures = any(result.outcome == "failed" for result in results.values())
            is_explained = status in (0, 5) or (has_failures and status in (1, 2))  # 5: no test selected; 2: make
            if not self.interrupted and not is_explained:
                traceback = f"exit status {status}\n{self._log.read_text(errors='replace')[-5000:]}"
                results[" ".join(self.names)] = Result("failed", marks=["invariant"], traceback=traceback)
        return results


def read_report(lines):
    """Combine the setup, call and teardown of each test. The first failure counts."""
    results = {}
    for report in (json.loads(line) for line in lines if line.endswith("\n")):
        result = results.setdefault(report["test"], Result(marks=report["marks"]))
        result.seconds += report["seconds"]
        if result.outcome != "failed" and (report["outcome"] != "passed" or report["phase"] == "call"):
            result.outcome, result.traceback = report["outcome"], report["traceback"]
    return {test: result for test, result in results.items() if result.outcome != "unfinished"}


def build_pytest_command(*words):
    pytest = sys.executable, "-m", "pytest", "--numprocesses=0", "--continue-on-collection-errors"
    return lambda report: [*pytest, report, *words]


class Run:
    """The results of one run. With `began`, the `time.monotonic()` of CI's start, it keeps CI's limits and retries."""

    def __init__(self, durations, began=None):
        self.durations = durations
        self.results = {}
        self.left_out = []
        self.flaky = []
        self._may_retry = began is not None
        self._began = time.monotonic() if began is None else began
        self._modules_end = self._began + (math.inf if began is None else MODULES_END)
        self._retries_end = self._began + RETRIES_END
        # Their ratio says how much slower this machine is than the recorded one. The first modules count little.
        self._expected = self._taken = 120.0

    @property
    def failed(self):
        return [test for test, result in self.results.items() if result.outcome == "failed"]

    def run_quick_tier(self):
        process = Process(lambda report: ["make", "test", f"ARGS={report}"], ["make test"])
        self._record(process, self._wait(process, self._modules_end))
        self._retry_failures()

    def run_modules(self, modules, marks=""):
        """Start each module in turn, unless it no longer fits. Before a retry, the running modules end."""
        waiting = list(modules)
        running = []
        try:
            while waiting or running:
                while len(running) < SLOTS and not self._is_retry_due() and (batch := self._take_batch(waiting)):
                    slot = min(set(range(SLOTS)) - {process.slot for process in running})
                    running.append(Process(build_pytest_command("-m", marks, *batch), batch, slot))
                time.sleep(0.1)
                if time.monotonic() > self._modules_end:
                    break
                for process in [process for process in running if process.has_ended()]:
                    running.remove(process)
                    self._record(process, process.finish(0))
                    self._expected += sum(map(self._get_duration, process.names))
                    self._taken += time.monotonic() - process.began
                if not running:
                    self._retry_failures()
        finally:
            self.left_out += waiting
            for process in running:
                process.interrupt()
            deadline = time.monotonic() + GRACE
            for process in running:
                self._record(process, process.finish(deadline))
        self._retry_failures()

    def summarise(self, required=()):
        """Print what happened, and return the exit status. The `required` modules must have run to their end."""
        if left_out := sorted(module for module in self.left_out if self.durations.get(module, UNRECORDED)):
            say(f"left out for lack of time, {len(left_out)} modules: {' '.join(left_out)}")
        for name in set(required) & set(self.left_out):
            self.results[name] = Result("failed", traceback="it did not finish in time")
            say(f"FAILED {name}: it did not finish in time")
        for word, tests in ("FLAKY", self.flaky), ("FAILED", self.failed):
            for test in tests:
                say(f"{word} {test}")
        counts = Counter(result.outcome for result in self.results.values())
        say(f"took {time.monotonic() - self._began:.0f} s")
        say(", ".join(f"{counts[outcome]} {outcome}" for outcome in ("passed", "failed", "skipped")))
        return int(bool(self.failed))

    def _get_duration(self, module):
        return max(self.durations.get(module, UNRECORDED), 1)

    def _take_batch(self, waiting):
        """Remove the next modules from `waiting` and return those that fit. A lab module has a process of its own."""
        batch = []
        seconds = 0
        remaining = (self._modules_end - time.monotonic()) / max(1, self._taken / self._expected)
        while waiting:
            duration = self._get_duration(waiting[0])
            if batch and (seconds + duration > BATCH or "/lab/" in batch[0] + waiting[0]):
                break
            if seconds + duration > remaining and waiting[0] not in selector.SMOKE:
                self.left_out.append(waiting.pop(0))
            else:
                batch.append(waiting.pop(0))
                seconds += duration
        return batch

    def _wait(self, process, deadline):
        try:
            while not process.has_ended() and time.monotonic() < deadline:
                time.sleep(0.1)
        finally:
            process.interrupt()
        return process.finish(time.monotonic() + GRACE)

    def _record(self, process, results):
        self.results |= results
        failed = {test: result for test, result in results.items() if result.outcome == "failed"}
        if process.interrupted:
            self.left_out += process.names
        word = "FAILED" if failed else "stopped" if process.interrupted else "ok"
        now = time.monotonic()
        names = " ".join(process.names)
        say(f"[{now - self._began:4.0f} s] {word}, {len(results)} tests in {now - process.began:.0f} s: {names}")
        for test, result in failed.items():
            say(f"---- {test}\n{result.traceback}\n")

    def _is_retry_due(self):
        """A failure that stands ends all retries: the run has failed anyway."""
        failed = self.failed
        if len(failed) + len(self.flaky) > MOST_RETRIED or any(
            "invariant" in self.results[test].marks for test in failed
        ):
            self._may_retry = False
        return self._may_retry and bool(failed)

    def _retry_failures(self):
        while self._is_retry_due():
            test = self.failed[0]
            if self._passes_alone(test) and self._passes_alone(test):
                self.results[test].outcome = "passed"
                self.flaky.append(test)
                say(f"FLAKY {test} passed twice alone. Its first traceback:\n{self.results[test].traceback}\n")
            else:
                self._may_retry = False
                say(f"FAILED {test} did not pass twice alone")

    def _passes_alone(self, test):
        if time.monotonic() > self._retries_end:
            return False
        results = self._wait(Process(build_pytest_command(test), [test]), self._retries_end)
        return {name: result.outcome for name, result in results.items()} == {test: "passed"}


def say(text):
    print(text, flush=True)


def measure_modules(modules, results):
    """Return the seconds that CI would spend on each module after the quick tier."""
    seconds = dict.fromkeys(modules, 0.0)
    for test, result in results.items():
        if "slow" in result.marks and "repeat" not in result.marks:
            seconds[test.partition("::")[0]] += result.seconds
    return {module: math.ceil(total) for module, total in seconds.items()}


@contextlib.contextmanager
def keep_docker():
    """Keep the labs from stopping the Docker daemon between two modules, and stop it at the end if they started it."""
    daemon = Lab().daemon
    try:
        with daemon.keep():
            yield
    finally:
        daemon.end_if_unused()


def exclude_other_shells(paths):
    """Return the marks that leave out the other shells, unless a node script is among the changed `paths`."""
    return [] if any(map(selector.is_node_script, paths)) else ["not other_shell"]


def run_ci(options, durations):
    run = Run(durations, time.monotonic() - options.spent)
    commits = selector.list_recent_commits()
    marks = ["slow", "not repeat", *exclude_other_shells(path for paths in commits for path in paths)]
    run.run_quick_tier()
    run.run_modules(selector.order_modules(commits, durations, date.today()), " and ".join(marks))
    return run.summarise(required=["make test", *selector.SMOKE])


def run_changed(options, durations):
    paths = selector.list_changes(options.commit)
    modules = {module for path in paths for module in selector.find_modules(path)}
    say(f"{len(paths)} files changed since {options.commit}; {len(modules)} test modules belong to them")
    run = Run(durations)
    is_testing_shells = any(path in modules for path in paths)  # a changed test runs in all its variants
    marks = [] if is_testing_shells else exclude_other_shells(paths)
    run.run_modules(sort_longest_first(modules, durations), "".join(marks))
    return run.summarise()


def run_all(options, durations):
    modules = [module for module in selector.list_modules() if module.startswith(tuple(options.paths) or "tests")]
    if not modules:
        sys.exit(f"no test module in {' '.join(options.paths)}; fix: name a folder such as tests/lab")
    run = Run(durations)
    run.run_modules(sort_longest_first(modules, durations))
    if options.record:
        durations |= measure_modules(modules, run.results)
        known = {module: durations[module] for module in selector.list_modules() if module in durations}
        DURATIONS.write_text(json.dumps(known, indent=0) + "\n")
    return run.summarise()


def sort_longest_first(modules, durations):
    """Then all slots end at about the same time."""
    return sorted(modules, key=lambda module: (-durations.get(module, UNRECORDED), module))


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.run")
    commands = parser.add_subparsers(required=True)
    ci = commands.add_parser("ci", help="run the quick tier, then as many modules as fit into CI's time")
    ci.add_argument("--spent", type=float, default=0, metavar="SECONDS", help="the time that CI has already taken")
    ci.set_defaults(function=run_ci)
    changed = commands.add_parser("changed", help="run the modules for the files that changed since COMMIT")
    changed.add_argument("commit")
    changed.set_defaults(function=run_changed)
    everything = commands.add_parser("all", help="run all modules, or those in PATHS")
    everything.add_argument("paths", nargs="*")
    everything.add_argument("--record", action="store_true", help=f"store their durations in {DURATIONS.name}")
    everything.set_defaults(function=run_all)
    options = parser.parse_args()
    os.chdir(selector.ROOT)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # A shell ignores it in the background.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with keep_docker():
            return options.function(options, json.loads(DURATIONS.read_text()))
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
