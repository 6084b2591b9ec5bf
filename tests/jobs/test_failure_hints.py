"""Hints for jobs of `gridtui run` that fail where a local command would work. The messages are those of real shells."""

import pytest

from gridtui.jobs.model import AttemptKey, AttemptReport, JobId, Phase, SandboxLevel, Spec, with_checkout
from gridtui.jobs.model import with_streamed_stdin as with_stdin
from gridtui.jobs.workspaces.hints import explain_missing_environment, suggest_terminal

RUN = with_checkout(Spec("true", project="/p"), root="/p")


@pytest.mark.parametrize(
    ("log", "name"),
    [
        ("bash: .venv/bin/python: No such file or directory", ".venv"),
        ("bash: line 1: ./env/bin/activate: No such file or directory", "./env"),
        ("train.sh: 3: ../venv/bin/python3.12: not found", "../venv"),
        ("sh: 1: .: cannot open .venv/bin/activate: No such file", ".venv"),
        ("zsh:1: no such file or directory: .venv/bin/pip", ".venv"),
        ("bash: /opt/venv/bin/python: No such file or directory", ""),
        ("bash: build/bin/tool: No such file or directory", ""),
    ],
)
def test_a_missing_environment_is_named(log, name):
    report = AttemptReport(AttemptKey("0123abcd", JobId(1, 2), 1), Phase.ENDED, "gpu2", level=SandboxLevel.PLAIN)
    hint = explain_missing_environment(RUN, report, log.encode())
    assert hint.partition("; ")[0] == (f"the project has no {name} on gpu2" if name else "")


@pytest.mark.parametrize(
    ("spec", "log", "suggests"),
    [
        (RUN, "EOFError: EOF when reading a line", True),
        (RUN, "(Pdb) \nbdb.BdbQuit", True),
        (RUN, "EOFError: Ran out of input", False),  # pickle
        (with_stdin(RUN, "/in"), "EOFError: EOF when reading a line", False),
        (Spec("true"), "EOFError: EOF when reading a line", False),  # `job submit` has no --tty
    ],
)
def test_only_a_program_that_wants_a_person_gets_the_hint(spec, log, suggests):
    assert ("--tty" in suggest_terminal(spec, log.encode())) == suggests
