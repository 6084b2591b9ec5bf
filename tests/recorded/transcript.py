"""Replay a transcript of commands, and fail if they print something else today.

    # A comment.
    $ gridtui users web01      gridtui; `< FILE` at the end is its standard input
    $ echo hello >note         any other command runs in a shell
    >>> fleet.updates()        a call of the Python API, printed by api.py
    | a line of standard output
    ! a line of standard error
    [exit 1]                   left out if the status is 0

If a command ends in `# any order`, its nodes answer concurrently, so neighbouring lines that begin with `NODE:` are
sorted by node. If it ends in `# either node`, chance decides which node gets a wrong password first, so the nodes lose
their numbers and the lines are sorted. `MASKS` replaces what differs from run to run.

With RECORD_TRANSCRIPTS=1, the tests rewrite the transcripts instead. Read `git diff` before you commit them.
"""

import contextlib
import difflib
import itertools
import os
import re
import shlex
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.program import Program

FOLDER = Path(__file__).parent
ANY_ORDER = "# any order"
EITHER_NODE = "# either node"
TIMEOUT = 240
"""Seconds for one command."""

MASKS = {
    r'("(?:time|seconds|lists_age|last_login)": )[\d.e-]+': r"\1<number>",
    r'("(?:user|log)": )"[^"]+@[^"]+"': r'\1"<user>"',
    # The width of the audit log's table depends on the name of this machine.
    r"^TIME +USER +": "TIME    USER    ",
    r"^[\d-]{10} [\d:]{8}  \S+@\S+  ": "<time>  <user>  ",
    # In a table, the padding before a duration depends on its length.
    r"( {1,2}) *\d+(\.\d+)? (ms|s|min|h|d)( \d+ (s|min|h))?\b": r"\1<duration>",
    r"\b127\.0\.0\.1:\d+": "127.0.0.1:<port>",
    r"\bport \d+": "port <port>",
    r"\b\d{8}T\d{6}-[0-9a-f]{4}\b": "<run>",
    r"\brunner-[0-9a-f]{16}\b": "runner-<hash>",
    # Each lab has a new key.
    r'SHA256:\S{43}(?=  gridtui-lab|",\n +"comment": "gridtui-lab)': "<fingerprint>",
    # What rsync sends besides the data depends on its version.
    r"\d+ B over the wire": "<size> over the wire",
    r'("bytes": )\d+(?=,\n +"size")': r"\1<number>",
    # A node samples the step of an upgrade once a second, so it may miss these.
    r"^node\d: (installing|reading the versions back)\n": "",
    # Only a job on a busy node leaves this directory.
    r"(would remove|removed) \S+/jobs/yielding(\n|\\n)": "",
}
"""Regular expressions and their replacements."""


def list_transcripts(folder: str) -> list:
    """Return the transcripts of a folder as parameters of a test."""
    return [pytest.param(path, id=path.stem) for path in sorted((FOLDER / folder).glob("*.txt"))]


@contextlib.contextmanager
def unreachable_node() -> Iterator[dict]:
    """Yield the inventory variables of a node that refuses connections: its port is ours, and does not listen."""
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        address, port = holder.getsockname()
        yield {"ansible_host": address, "ansible_port": port, "ansible_user": "ann"}


def replay(transcript: Path, program: Program) -> None:
    recorded = transcript.read_text().splitlines()
    replayed = []
    for line in recorded:
        if line.startswith(("$ ", ">>> ")):
            replayed.append(line)
            replayed += _describe_run(line, program)
        elif not line.startswith(("|", "!", "[exit ")):
            replayed.append(line)

    if os.environ.get("RECORD_TRANSCRIPTS") == "1":
        transcript.write_text("\n".join(replayed) + "\n")
    elif replayed != recorded:
        differences = difflib.unified_diff(recorded, replayed, str(transcript), "today", n=8, lineterm="")
        pytest.fail("\n".join(differences), pytrace=False)


def _describe_run(line: str, program: Program) -> list[str]:
    """Run one line of a transcript, and return the lines that follow it."""
    stdout, stderr, status = _run(line, program)
    description = []
    for mark, output in (("|", stdout), ("!", stderr)):
        lines = _mask(output, program).splitlines()
        if line.endswith(ANY_ORDER):
            lines = _sort_by_node(lines)
        elif line.endswith(EITHER_NODE):
            lines = sorted(re.sub(r"node\d", "node?", text) for text in lines)
        description += [f"{mark} {text}" if text else mark for text in lines]
    if status:
        description.append(f"[exit {status}]")
    return description


def _run(line: str, program: Program) -> tuple[str, str, int]:
    prompt, _, command = line.removesuffix(ANY_ORDER).removesuffix(EITHER_NODE).partition(" ")
    if prompt == ">>>":
        return _run_process([sys.executable, str(FOLDER / "api.py"), command], program)
    if not command.startswith("gridtui "):
        return _run_process(["sh", "-ec", command], program)

    # Without a shell, `Program` can fork, which is many times faster.
    command, _, source = command.partition(" < ")
    with open(program.folder / (source.strip() or os.devnull), "rb") as stdin:
        done = program.run(*shlex.split(command)[1:], stdin=stdin, timeout=TIMEOUT)
    return done.stdout, done.stderr, done.status


def _run_process(words: list[str], program: Program) -> tuple[str, str, int]:
    done = subprocess.run(
        words,
        cwd=program.folder,
        env=program.env,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    return done.stdout, done.stderr, done.returncode


def _mask(output: str, program: Program) -> str:
    output = output.replace(str(program.folder), "<folder>")
    for pattern, replacement in MASKS.items():
        output = re.sub(pattern, replacement, output, flags=re.MULTILINE)
    return output


def _sort_by_node(lines: list[str]) -> list[str]:
    """Each node's lines keep their order, and lines that name no node keep their place."""
    ordered = []
    for _, neighbours in itertools.groupby(lines, key=lambda line: bool(_find_node(line))):
        ordered += sorted(neighbours, key=_find_node)
    return ordered


def _find_node(line: str) -> str:
    match = re.match(r"([a-z]+\d+):", line)
    return match[1] if match else ""
