"""Garbage collection must not crash pytest while it reports a failure."""

import subprocess
import sys
from pathlib import Path

import pytest

CONFTEST = Path(__file__).with_name("conftest.py")
# Each object's end parses, as formatting a traceback does, and leaves the next object to collect.
FAILING = """
import ast, gc

class Parsing:
    def __init__(self):
        self.itself = self

    def __del__(self):
        Parsing()
        (lambda: ast.parse("0"))()

def test_failing():
    gc.set_threshold(10)
    Parsing()
    assert "expected" == "found"

def teardown_function():  # the report of the failure is made
    gc.set_threshold(100_000)
"""


@pytest.mark.slow
def test_garbage_collection_does_not_break_a_failure_report(tmp_path):
    (tmp_path / "conftest.py").write_text(CONFTEST.read_text())
    (tmp_path / "test_it.py").write_text(FAILING + "x = [0, 1, 2]\n" * 200)
    # Without --basetemp, pytest deletes the files of earlier test runs, which can take minutes.
    options = ("-p", "no:cacheprovider", "-o", f"pythonpath={CONFTEST.parents[1]}", f"--basetemp={tmp_path}/temp")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, tmp_path],
        capture_output=True,
        text=True,
        cwd=tmp_path,
    )
    assert "assert 'expected' == 'found'" in done.stdout, done.stdout
    assert "1 failed" in done.stdout
