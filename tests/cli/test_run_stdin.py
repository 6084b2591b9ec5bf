"""`gridtui run --stdin` behaves like a local pipe, and a job never takes a part of its input for the whole."""

import asyncio
import contextlib
import hashlib
import os
import random
import signal
import subprocess
import threading
import time
from functools import partial

import pytest

from gridtui.cli.jobs import stdin
from tests import leftovers
from tests.jobs.test_projects import write
from tests.ssh.openssh import Sshd
from tests.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.needs("sshd", "rsync"), pytest.mark.timeout(120)]


@pytest.fixture(scope="module")
def sshd(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node")
    with Sshd(folder / "sshd") as sshd:
        yield sshd
    leftovers.end(folder)


@pytest.fixture
def start(program, sshd, tmp_path):
    write(tmp_path, {"project/input": ""})
    line = f"{sshd.inventory_line('n1').strip()} gridtui_slots=4\n"
    program.env["GRIDTUI_INVENTORY"] = str(program.inventory(line, "hosts.ini"))
    return partial(program.start, "run", cwd=tmp_path / "project")


@pytest.fixture
def stream(start):
    """Start a job with a pipe as its input. Return the run, and the pipe's other end."""
    with contextlib.ExitStack() as stack:

        def stream(*words):
            reader, writer = os.pipe()
            with open(reader, "rb") as source:
                return start("--stdin", *words, stdin=source), stack.enter_context(open(writer, "wb", buffering=0))

        yield stream


def await_output(running, text):
    until(lambda: text in running.so_far(), running.so_far, timeout=60)


def count_saved_bytes(program):
    return sum(path.stat().st_size for path in program.state.glob("gridtui/jobs/stdin/*"))


def test_each_line_arrives_before_the_next_is_written(stream):
    running, pipe = stream("--", 'while read -r line; do echo "got $line"; done; echo end')
    for line in b"one", b"two":
        pipe.write(line + b"\n")
        await_output(running, b"got " + line)
    pipe.close()
    done = running.wait()
    assert (done.status, done.stdout, done.stderr) == (0, "got one\ngot two\nend\n", "")


@pytest.mark.parametrize("megabytes", [0, 3, 300])
def test_binary_input_arrives_unchanged(program, stream, megabytes):
    running, pipe = stream("--", "sha256sum")
    block = random.Random(1).randbytes(1 << 20)
    expected = hashlib.sha256()
    sent = 0
    with open(os.dup(pipe.fileno()), "wb") as buffered:
        for number in range(megabytes):
            sent += buffered.write(b"%d" % number + block)
            expected.update(b"%d" % number + block)
    pipe.close()
    assert running.wait().stdout == f"{expected.hexdigest()}  -\n"
    assert count_saved_bytes(program) == (sent if megabytes < 256 else 0)


def test_a_job_that_needs_no_more_ends_an_endless_producer(program, start):
    with subprocess.Popen(["yes"], stdout=subprocess.PIPE) as producer:
        done = start("--stdin", "--", "head -n 2; exit 3", stdin=producer.stdout).wait()
    assert (done.status, done.stdout, done.stderr) == (3, "y\ny\n", "")
    assert count_saved_bytes(program) == 0
    assert "standard input was not saved to the end" in program.run("job", "retry", "1").stderr


@pytest.mark.invariant
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGHUP])
def test_input_that_is_cut_off_kills_the_job_before_its_end_of_file(program, stream, number):
    running, pipe = stream("--", "cat; echo complete")
    pipe.write(b"half\n")
    await_output(running, b"half")
    running.send(number)
    running.wait()
    done = program.run("job", "wait", "1")
    assert done.status == 1 and "its standard input was cut off" in done.stderr
    assert program.run("job", "logs", "1").stdout == "half\n"


@pytest.mark.invariant
def test_a_producer_that_ends_with_ctrl_c_gives_the_job_no_end_of_file(stream):
    running, pipe = stream("--", "trap '' INT; cat; echo complete")
    pipe.write(b"half\n")
    await_output(running, b"half")
    running.send(signal.SIGINT)
    pipe.close()
    time.sleep(2)
    running.send(signal.SIGINT)
    assert running.wait().stdout == "half\n"


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGHUP])
def test_a_waiting_job_whose_input_is_cut_off_does_not_start(program, start, stream, tmp_path, number):
    blocker = start("--", f"echo ready; until [ -e {tmp_path}/go ]; do sleep 0.1; done")
    await_output(blocker, b"ready")
    running, _ = stream("--after", "1", "--", "cat")
    until(lambda: list(program.state.rglob("*.part")), timeout=60)
    running.send(number)
    running.wait()
    (tmp_path / "go").touch()
    done = program.run("job", "wait", "2")
    assert done.status == 1 and "its standard input was cut off" in done.stderr, done


async def test_an_input_that_is_closed_while_it_is_flushed_is_not_kept_as_complete(tmp_path, monkeypatch):
    chunks = [b"line\n", b""]
    is_flushing, may_finish = threading.Event(), threading.Event()

    async def read_stdin():
        return chunks.pop(0)

    def flush(descriptor):
        is_flushing.set()
        may_finish.wait(10)

    monkeypatch.setattr(stdin, "_read_stdin", read_stdin)
    monkeypatch.setattr(os, "fsync", flush)
    stream = stdin.StdinStream(str(tmp_path / "saved"))
    reading = asyncio.create_task(stream.read())
    await asyncio.to_thread(is_flushing.wait, 10)
    reading.cancel()
    await asyncio.wait({reading})
    stream.close()
    may_finish.set()
    await asyncio.sleep(0.2)
    assert not (tmp_path / "saved").exists()


def test_each_cannot_read_the_same_input(start):
    done = start("--stdin", "--each", "-", "--", "cat").wait()
    assert done.status == 2 and "cannot both read the standard input" in done.stderr, done


def test_later_attempts_get_the_input_from_its_beginning(program, stream):
    command = (
        'read -r first; echo "$GRIDTUI_ATTEMPT $first"; [ $GRIDTUI_ATTEMPT != 1 ] && cat && [ $GRIDTUI_ATTEMPT = 3 ]'
    )
    running, pipe = stream("--retries", "1", "--", command)
    pipe.write(b"a\n")
    await_output(running, b"2 a")
    pipe.write(b"b\n")
    pipe.close()
    assert running.wait().stdout == "1 a\n2 a\nb\n"
    assert program.run("job", "retry", "1").status == program.run("job", "wait", "1").status == 0
    assert program.run("job", "logs", "1").stdout == "3 a\nb\n"


@pytest.mark.parametrize(
    ("code", "hint"),
    [("input()", "it asked for input; fix: gridtui run --tty"), ("breakpoint(); x = 1", "needs a terminal; fix")],
)
def test_a_program_that_wants_a_person_gets_a_hint(start, tmp_path, code, hint):
    write(tmp_path, {"project/ask.py": code.replace("; ", "\n")})
    done = start("--", "python3", "ask.py").wait()
    assert done.status == 1 and hint in done.stderr, done
