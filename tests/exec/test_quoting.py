"""The warning about a script that the node's shell would split."""

import shlex
import subprocess

import pytest

from gridtui.exec.quoting import explain_split_script


@pytest.mark.parametrize(
    ("typed", "correction"),
    [
        ("sh -c 'make all'", """ "sh -c 'make all'" """),
        ("sudo /bin/bash -lc 'a b' name", """ "sudo /bin/bash -lc 'a b' name" """),
        ("python3.12 -u -c 'import os'", """ "python3.12 -u -c 'import os'" """),
        ("perl -le 'print 1'", """ "perl -le 'print 1'" """),
        ("psql -c 'select 1'", """ "psql -c 'select 1'" """),
        ("sh -c 'a\nb'", """ "PROGRAM -c '...'" """),
        (""" "sh -c 'a b'" """, ""),
        (""" sh -c "'a b'" """, ""),
        (""" sh -c '"a b" | wc' """, ""),
        (r"sh -c 'a\ b'", ""),
        ("sh -c true 'a b'", ""),
        ("find . -exec 'ls -l' {} +", ""),
        ("echo -e 'a b'", ""),
        ("sh -c", ""),
    ],
)
def test_only_a_split_script_is_corrected(typed: str, correction: str) -> None:
    warning = explain_split_script(shlex.split(typed))
    assert warning.partition("write -- ")[2] == correction.strip()
    assert bool(warning) == bool(correction)


@pytest.mark.parametrize("script", ['echo "$HOME" `id` \\n', "echo it's", "test ! -e 'a b'"])
def test_the_correction_passes_both_shells(script: str) -> None:
    correction = explain_split_script(["printf", "%s", "-c", script]).partition("write -- ")[2]
    assert subprocess.check_output(["sh", "-c", f"sh -c {correction}"], text=True) == f"-c{script}"
