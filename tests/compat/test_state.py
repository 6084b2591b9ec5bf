"""A state folder that each release wrote: each command that reads it answers with all that the release answered.

In the folder named after the release's commit, `state.zip` holds the state and its inventory, `answers.json` the
release's answers. Fields and entries may be added; `*` stands for words that people read, FOLDER for where the state
lies, SINCE and UNTIL for a silence that holds today.
"""

import hashlib
import json
import shutil
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from gridtui.exec import log

from ..program import Program

HERE = Path(__file__).parent
ANSWERS = {path.parent.name: json.loads(path.read_text()) for path in sorted(HERE.glob("*/answers.json"))}
NOW = int(time.time())

pytestmark = [pytest.mark.slow, pytest.mark.invariant]


def filled(text, folder):
    """The text with a value for each placeholder."""
    return text.replace('"SINCE"', f"{NOW}.0").replace('"UNTIL"', f"{NOW + 3600}.0").replace("FOLDER", str(folder))


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    with ExitStack() as stack:
        yield {
            release: unpack(release, stack.enter_context(Program(tmp_path_factory.mktemp(release))))
            for release in ANSWERS
        }


def unpack(release, program):
    folder = program.folder
    shutil.unpack_archive(HERE / release / "state.zip", folder)
    # The release named files after the inventory's path.
    inventory = str(folder.resolve() / "inventory.yaml")
    for placeholder, identity in (("INVENTORY", inventory), ("CHECK", f"{inventory}\0\0")):
        name = hashlib.sha256(identity.encode()).hexdigest()[:16]
        for path in list(folder.rglob(f"*{placeholder}*")):
            path.rename(path.with_name(path.name.replace(placeholder, name)))
    for secret in folder.glob("config/gridtui/notify.conf"):
        secret.chmod(0o600)
    for path in (program.state / "gridtui").glob("*.json"):
        path.write_text(filled(path.read_text(), folder.resolve()))
    return program


def lacking(answer, wanted, where=""):
    """What of `wanted` is not in `answer`."""
    if isinstance(wanted, dict) and isinstance(answer, dict):
        for key, value in wanted.items():
            yield from lacking(answer[key], value, f"{where}.{key}") if key in answer else [f"{where}.{key}"]
    elif isinstance(wanted, list) and isinstance(answer, list) and any(isinstance(value, dict) for value in wanted):
        for value in wanted:
            if all(any(lacking(one, value)) for one in answer):
                yield f"{where}[]: {value}"
    elif answer != wanted and not (wanted == "*" and isinstance(answer, str)):
        yield f"{where}: {answer!r}, was {wanted!r}"


@pytest.mark.parametrize(
    ("release", "command"), [(release, command) for release in ANSWERS for command in ANSWERS[release]]
)
def test_a_command_answers_as_the_release_did(programs, release, command):
    program = programs[release]
    done = program.run("-i", program.folder / "inventory.yaml", *command.split(), env={"TZ": "UTC"})
    wanted = json.loads(filled(json.dumps(ANSWERS[release][command]), program.folder.resolve()))
    answer = done.stdout if isinstance(wanted, str) else done.json
    assert not list(lacking(answer, wanted)), done.stderr


@pytest.mark.parametrize("release", ANSWERS)
def test_commands_that_were_run_on_nodes(programs, release, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(programs[release].state))
    (run,) = log.read_all()
    assert (run.command, [(one.node, one.exit) for one in run.outcomes]) == ("uname -r", [("old1", 0), ("old2", 0)])
