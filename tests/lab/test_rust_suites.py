"""Repeat the tests of scripts that run on this machine, with the Rust coreutils."""

import subprocess
import sys
from pathlib import Path

import pytest

from ..programs import need
from . import rust
from .lab import Lab, narrate

pytestmark = [pytest.mark.repeat, pytest.mark.timeout(900)]

ROOT = Path(__file__).parents[2]
SUITES = (
    "cli/test_workspace.py",
    "jobs/runner",
    "jobs/staging",
    "ops/test_log_streams.py",
    "ops/test_node_files.py",
    "playbooks/test_drift.py",
    "playbooks/test_guard_script.py",
    "playbooks/test_role_scripts.py",
    "push/test_precheck.py",
)
FAULTS_OF_UBUNTU = (
    "test_each_run_gets or test_the_next_run or test_make_sees or test_listings or hides_no_open_file"
    " or (node_files and not hung and not odd_names)"
)
"""The oldest release still has the faults that Ubuntu's has: it rounds times, and adds `(os error 2)` to messages.

Two tests are left out: its `timeout -s KILL` kills nothing, and most of its programs refuse names that are not UTF-8.
"""


@pytest.fixture(scope="module")
def run_tests(tmp_path_factory):
    need("dockerd")
    lab = Lab(say=narrate)  # only for its images
    prefixes = {}
    with lab.daemon.keep():
        for release, without in (("newest", ()), ("oldest", rust.KEPT_BY_UBUNTU)):
            prefixes[release] = rust.build_prefix(lab, release, tmp_path_factory.mktemp(release), without)
            assert b"GNU" not in subprocess.check_output([*prefixes[release], "/usr/bin/stat", "--version"])

    def run(release, *arguments):
        options = "-q", "-n0", "--tb=short", "-p", "no:cacheprovider", "-m", "not other_shell"
        argv = [*prefixes[release], sys.executable, "-m", "pytest", *options, *arguments]
        done = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, errors="replace", check=False)
        assert done.returncode == 0, done.stdout[-20_000:] + done.stderr

    return run


@pytest.mark.parametrize("suite", SUITES)
def test_the_newest_release(run_tests, suite):
    run_tests("newest", f"tests/{suite}")


def test_the_oldest_release(run_tests):
    run_tests("oldest", "-k", FAULTS_OF_UBUNTU, *(f"tests/{suite}" for suite in SUITES))
