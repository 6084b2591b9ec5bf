"""A form gives the same submissions as a job file, and names the field of an error."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from gridtui.errors import GridtuiError
from gridtui.jobs.spec import parse_yaml
from gridtui.jobs.spec.form import parse_form


def test_a_form_equals_a_job_file(tmp_path: Path) -> None:
    (tmp_path / "a b").touch()
    (tmp_path / "go").touch()
    texts = {"command": "./go 'x y'", "memory": "1G", "array": "1-4%2", "inputs": "'a b'", "outputs": "*.png o/"}
    options = "--priority -5 --env=A=1 --env 'B=2 3' --hold --after 7:any -w @gpu"
    warnings: list[str] = []
    assert parse_form({**texts, "options": options, "file": " "}, tmp_path, warnings.append) == parse_yaml(
        "{run: ./go 'x y', name: go, memory: 1G, array: 1-4%2, inputs: [a b], outputs: ['*.png', o/],"
        " priority: -5, env: {A: '1', B: 2 3}, hold: true, after: ['7:any'], where: '@gpu'}",
        "job.yaml",
        tmp_path,
    )
    assert warnings == ["./go is not sent to the node; add --input go"]


@pytest.mark.parametrize(
    ("texts", "message"),
    [
        ({"command": ""}, "needs a command or a job file"),
        ({"memory": "lots"}, "memory: invalid"),
        ({"inputs": "'open"}, "inputs: no closing quotation"),
        ({"inputs": "missing"}, "missing does not exist"),
        ({"options": "--retries"}, "--retries needs a value"),
        ({"options": "--network=no"}, "--network takes no value"),
        ({"options": "--colour"}, "unknown option `--colour`"),
        ({"options": "--idle"}, "set it in a job file"),
        ({"where": "a", "options": "-w b"}, "`where` is given twice"),
        ({"file": "job.yaml"}, "cannot combine `command` with a job file"),
        ({"command": "", "file": "."}, "cannot find job file"),
    ],
)
def test_invalid_forms(texts: dict[str, str], message: str, tmp_path: Path) -> None:
    with pytest.raises(GridtuiError, match=re.escape(message)):
        parse_form({"command": "true", **texts}, tmp_path, pytest.fail)


def test_where_restricts_every_job_of_a_file(tmp_path: Path) -> None:
    (tmp_path / "jobs.yaml").write_text("jobs: {a: {run: ls}, b: {run: ls, where: '@x,@y'}}")
    found = parse_form({"file": "jobs.yaml", "where": "n1,n2"}, tmp_path, pytest.fail)
    assert [one.spec.where for one in found] == ["n1,n2", "(@x,@y) & (n1,n2)"]
