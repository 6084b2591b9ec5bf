"""What is delivered, and what the next attempt gets, for every way in which a job can end."""

import asyncio
import os
import random
import signal

import pytest

from gridtui.jobs.model import Needs

from .builders import build_request, plain_launcher
from .conftest import ended

pytestmark = pytest.mark.invariant
MARK = ".gridtui-incomplete"
RESTORE = "mkdir work/out; printf old >work/out/last; printf 0 >work/out/0"
WRITE = "exec 5>out/log 6>out/last; printf row >&5; printf half >&6; printf 1 >out/1; "
WAIT = ": >ready; until [ -e go ]; do sleep 0.05; done; "


class Attempt:
    def __init__(self, runner, home):
        self.runner = runner
        self.home = home

    async def start(self, command, overrides="", **values):
        request = build_request(command, checkpoints=("out",), **values)
        self.key, self.folder = request.key, self.home / "spool" / str(request.key)
        launcher = f"{plain_launcher(request)}checkpoints=out\n{overrides}\n"
        await self.runner.start(request, launcher, RESTORE)

    async def until(self, condition):
        async with asyncio.timeout(30):
            while not condition():  # noqa: ASYNC110
                await asyncio.sleep(0.02)

    async def await_file(self, name):
        await self.until((self.folder / name).exists)

    def read(self, folder):
        return {path.name: path.read_text() for path in (self.folder / folder).glob("out/*")}

    async def finish(self):
        """Return the report, the delivered files and the saved ones."""
        report = await ended(self.runner, self.key)
        return report, self.read("work"), self.read(f"checkpoint.{await self.runner.find_checkpoint(self.key)}")


@pytest.fixture
def attempt(runner, home):
    return Attempt(runner, home)


@pytest.mark.parametrize("status", [0, 1, 128, 193, 255])
async def test_all_files_count_after_an_exit(attempt, status):
    await attempt.start(f"{WRITE}exit {status}")
    report, delivered, saved = await attempt.finish()
    assert report.exit == status and delivered == {"0": "0", "1": "1", "log": "row", "last": "half"}
    assert saved == delivered or not status


@pytest.mark.parametrize(
    ("output", "overrides"),
    [
        ("OSError: [Errno 28] No space left on device", ""),
        ("tee: out/last: Disk quota exceeded", ""),
        ("", "explain_write_error() { echo full; }"),
    ],
)
async def test_a_file_that_a_full_disk_has_cut_off_replaces_no_good_one(attempt, output, overrides):
    await attempt.start(f"printf half >out/last; echo '{output}' >&2; exit 1", overrides)
    _, delivered, saved = await attempt.finish()
    assert delivered == {"0": "0", "last": "old", f"last{MARK}": "half"} and saved == {"0": "0", "last": "old"}


@pytest.mark.parametrize("how", ["cancel", "kill", "deaf", "hold", "wall", "owner", "shutdown"])
async def test_a_stop_makes_only_the_open_files_doubtful(attempt, runner, tmp_path, how):
    needs = Needs(cpus=0, wall=4 if how == "wall" else None)
    await attempt.start("trap '' TERM; " * (how == "deaf") + WRITE + WAIT, needs=needs)
    await attempt.await_file("work/ready")
    if how == "owner":
        (tmp_path / ".config/gridtui").mkdir(parents=True)
        (tmp_path / ".config/gridtui/no-jobs").touch()
    elif how == "shutdown":
        os.kill(int((attempt.folder / "keeper").read_text().split()[0]), signal.SIGTERM)
    elif how != "wall":
        await runner.freeze([attempt.key], how == "hold")
        await runner.terminate([attempt.key], {"kill": 0, "deaf": 1}.get(how, 20))
    report, delivered, saved = await attempt.finish()
    assert report.cause == {"wall": "wall", "owner": "evicted", "shutdown": "evicted"}.get(how, "cancelled")
    assert saved == {"0": "0", "1": "1", "last": "old"}
    assert delivered == saved | {f"log{MARK}": "row", f"last{MARK}": "half"}


@pytest.mark.parametrize(
    ("end", "overrides", "cause"),
    [
        ("kill -s SEGV $$", "", "exit"),
        ("exit 1", "oom() { :; }", "memory"),
        ("exit 0", "was_ended_by_shutdown() { :; }", "evicted"),
        ("kill -s KILL $PPID", "", "broken"),
        ("echo x; exit 1", "ln -s /dev/full out", "disk"),
    ],
)
async def test_after_a_crash_only_files_that_were_seen_closed_count(attempt, end, overrides, cause):
    await attempt.start(f"{WRITE}{WAIT}exec 7>out/2; printf cut >&7; {end}", overrides)
    await attempt.await_file("checkpoint.1")
    (attempt.folder / "work/go").touch()
    report, delivered, saved = await attempt.finish()
    assert report.cause == cause and saved == {"0": "0", "1": "1", "last": "old"}
    assert delivered == saved | {f"log{MARK}": "row", f"last{MARK}": "half", f"2{MARK}": "cut"}


async def test_a_name_that_is_not_utf8_hides_no_open_file(attempt, runner):
    await attempt.start(f"{WRITE}printf x >out/$(printf 'l\\351'); {WAIT}")
    await attempt.await_file("work/ready")
    await runner.terminate([attempt.key], 0)
    _, _, saved = await attempt.finish()
    assert saved == {"0": "0", "1": "1", "last": "old", os.fsdecode(b"l\351"): "x"}


async def test_a_crash_during_an_inspection_closes_no_file(attempt):
    crash_before_search_for_open_files = """find() {
        if [ -e checkpoint.1 ] && [ "${1##*/}" = fd ]; then
            : >work/go
            while read_process "$pid"; do sleep 0.05; done
        fi
        command find "$@"
    }"""
    await attempt.start(f"{WRITE}{WAIT}kill -s SEGV $$", crash_before_search_for_open_files)
    _, delivered, saved = await attempt.finish()
    assert saved == {"0": "0", "1": "1", "last": "old"}
    assert delivered == saved | {f"log{MARK}": "row", f"last{MARK}": "half"}


async def test_a_file_that_is_saved_on_the_signal_counts_beside_an_open_log(attempt, runner):
    await attempt.start(f"exec 5>out/log; trap 'printf late >out/last; exit 143' TERM; {WAIT}")
    await attempt.await_file("work/ready")
    await runner.terminate([attempt.key], 20)
    assert (await attempt.finish())[2] == {"0": "0", "last": "late"}


@pytest.mark.parametrize(("new", "expected"), [("0", {"0": "x", "last": "old"}), ("1", {"0": "0", "1": "x"})])
async def test_a_deleted_file_is_kept_until_a_successor_is_complete(attempt, runner, new, expected):
    await attempt.start(f"exec 5>out/next; rm out/last; printf x >out/{new}; {WAIT}")
    await attempt.await_file("work/ready")
    await runner.terminate([attempt.key], 0)
    assert (await attempt.finish())[2] == expected


@pytest.mark.parametrize(
    ("command", "overrides", "warning"),
    [
        ("exec 5>out/log; ", "", "the checkpoint file out/log is not saved while it is being written"),
        (
            "",
            "mkdir() { echo 'mkdir: Disk quota exceeded'; false; }",
            "cannot save the checkpoint: Disk quota exceeded",
        ),
    ],
)
async def test_a_blocked_save_is_reported_while_the_job_runs(attempt, runner, command, overrides, warning):
    await attempt.start(f"{command}printf 1 >out/1; {WAIT}", overrides)
    await attempt.await_file("out")
    await attempt.until(lambda: (attempt.folder / "out").read_text() == f"gridtui: {warning}\n")
    await runner.terminate([attempt.key], 0)
    assert (await attempt.finish())[1]["1"] == "1"


@pytest.mark.parametrize("seed", range(4))
async def test_no_content_is_lost_and_no_half_file_is_saved(attempt, runner, seed):
    pick = random.Random(seed)
    files = {"last": "old", "0": "0"}
    steps = []
    names = pick.sample(["last", "0", "a b", "-n", "x .", "*", "ä\\"], 6)
    for number, name in enumerate(names, 3):
        files[name] = text = pick.choice(["whole", "half", ""])
        path = f"'out/{name}'"
        steps.append(f"exec {number}>{path}; printf {text} >&{number}" if text else f"rm -f {path}")
        steps += [f"exec {number}>&-"] * (text == "whole")
    await attempt.start("; ".join([*steps, WAIT]))
    await attempt.await_file("work/ready")
    await runner.terminate([attempt.key], pick.choice([0, 20]))
    _, delivered, saved = await attempt.finish()
    assert {name + MARK * (text == "half"): text for name, text in files.items() if text}.items() <= delivered.items()
    assert all(saved[name] == text for name, text in files.items() if text == "whole") and "half" not in saved.values()


async def test_each_blocked_file_is_named(attempt):
    await attempt.start(WRITE + WAIT)
    await attempt.await_file("out")
    await attempt.until(lambda: {"out/log", "out/last"} <= set((attempt.folder / "out").read_text().split()))
