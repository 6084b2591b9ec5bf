"""Commands and file transfers work with non-POSIX login shells, and with shells that print text at startup."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from gridtui.errors import StagingError
from gridtui.jobs.model import Input
from gridtui.jobs.staging import Stage
from gridtui.push import Direction, SftpMode, TransferOptions, TransferPlan, TransferRun
from gridtui.ssh import Pool, portable, preamble

from .fixtures import MakeSshd

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ssh_user"), pytest.mark.needs("sshd", "rsync")]

SHELLS = ["sh", "bash", "zsh", "fish", "tcsh", "busybox sh"]
NOISE = "echo Welcome; printf 'load: '; echo careful >&2; "
ODD = ["a b", "c'd", 'e"f', "new\nline", "!x !! !", "\\ \\\\ \\n", "é\udcff", "$HOME `id` %s", "*", "{a,b}", "~", ""]
PLAIN = "echo 'a b'; ls /none; exit 3"


@pytest.mark.parametrize("shell", SHELLS)
def test_every_login_shell_reads_the_same(shell: str) -> None:
    text = "# it's\nif ! false; then\nprintf '%s\\0' \"$@\"\nfi\n"
    command = f"exec {portable(text, *ODD)} behind"
    done = subprocess.run([*shell.split(), "-c", command], capture_output=True)
    words = [word.encode("utf-8", "surrogateescape") for word in (*ODD, "behind")]
    assert (done.stdout.split(b"\0")[:-1], done.stderr) == (words, b"")


@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize("command", [PLAIN, f"exec {portable(PLAIN)}"])
def test_the_mark_is_printed_before_the_command(shell: str, command: str) -> None:
    done = subprocess.run([*shell.split(), "-c", preamble.add_marker(command)], capture_output=True, text=True)
    assert done.stdout == f"{preamble.MARK}\na b\n"
    assert done.stderr.startswith(f"{preamble.MARK}\n") and "/none" in done.stderr and done.returncode == 3
    assert preamble.remove_marker(preamble.add_marker(command)) == command


@pytest.mark.parametrize("before", ["", "exec "])
@pytest.mark.parametrize("behind", [" | grep out", " >&2", "; echo out"])
def test_marker_is_not_piped_or_redirected(before: str, behind: str) -> None:
    command = preamble.add_marker(f"{before}/bin/sh -c 'echo out'{behind}")
    done = subprocess.run(["sh", "-c", command], capture_output=True, text=True)
    assert done.stdout.startswith(f"{preamble.MARK}\n")
    assert done.stderr.startswith(f"{preamble.MARK}\n")


@pytest.mark.parametrize("size", [1, 5, 1000])
def test_text_before_the_marker_is_dropped(size: int) -> None:
    said = b"load: gridtui-" + preamble.MARK.encode() + b"\n\0out\n" + preamble.MARK.encode() + b"\n"
    cut = preamble.PreambleFilter()
    out = b"".join(cut.feed(said[at : at + size]) for at in range(0, len(said), size)) + cut.end()
    assert (out, cut.before, cut.has_marker) == (b"\0out\n" + preamble.MARK.encode() + b"\n", b"load: gridtui-", True)


def test_output_without_a_mark_is_passed_on() -> None:
    cut = preamble.PreambleFilter()
    assert (cut.feed(b"who are you?"), cut.end(), cut.has_marker) == (b"", b"who are you?", False)
    endless = preamble.PreambleFilter()
    assert sum(len(endless.feed(b"x" * 1000)) for _ in range(100)) == 100_000


async def test_shell_greeting_is_removed(make_sshd: MakeSshd) -> None:
    sshd = make_sshd(options=[f'ForceCommand {NOISE}exec bash -c "$SSH_ORIGINAL_COMMAND"'])
    async with Pool(sshd.settings()) as pool:
        done = await (await pool.connect(sshd.node("n"))).run("printf out; printf err >&2; exit 3")
    assert (done.stdout, done.stderr, done.exit_status) == (b"out", b"err", 3)


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish", "tcsh"])
async def test_a_master_passes_on_the_status(make_sshd: MakeSshd, shell: str) -> None:
    sshd = make_sshd(options=[f'ForceCommand SHELL={shell} exec {shell} -c "$SSH_ORIGINAL_COMMAND"'])
    with sshd.share_master():
        async with Pool(sshd.settings()) as pool:
            connection = await pool.connect(sshd.node())
            for command in ("exit 130", "exec /bin/sh -c 'kill -INT $$'"):
                done = await connection.run(command)
                assert (done.exit_status, done.signal, done.stderr) == (130, "", b"")


async def test_outputs_that_the_login_shell_joins_have_one_mark(make_sshd: MakeSshd) -> None:
    sshd = make_sshd(options=['ForceCommand exec 2>&1; exec bash -c "$SSH_ORIGINAL_COMMAND"'])
    async with Pool(sshd.settings()) as pool:
        done = await (await pool.connect(sshd.node("n"))).run("printf out; printf err >&2")
    assert (done.stdout, done.stderr) == (b"outerr", b"")


@pytest.mark.parametrize(
    ("shell", "noise"), [("bash", NOISE), ("bash", "echo; "), ("tcsh", ""), ("fish", "echo hello; ")]
)
async def test_inputs_outputs_and_files(make_sshd: MakeSshd, tmp_path: Path, shell: str, noise: str) -> None:
    sshd = make_sshd(options=[f'ForceCommand {noise}exec {shell} -c "$SSH_ORIGINAL_COMMAND"'])
    node = sshd.node("n")
    settings = sshd.settings()
    source = tmp_path / "it's !a"
    source.write_bytes(bytes(range(256)) * 20_000)
    work = tmp_path / "home !work's" / "work"
    work.mkdir(parents=True)
    (work / "Welcome").write_text("first")
    async with Stage(settings, state=tmp_path) as stage:
        sent = await stage.send_inputs(node, [Input(str(source), "data")])
        assert sent.digests.keys() <= stage.get_cached_digests("n")
        came = await stage.fetch(node, str(work), ["*"], tmp_path / "into")
        assert (came.names, came.troubles) == (("Welcome",), ())
    pushed = TransferPlan((str(source),), f"{tmp_path}/there !/", options=TransferOptions(delete=True, careful=True))
    pulled = TransferPlan((f"{tmp_path}/there !/*",), str(tmp_path / "back"), Direction.PULL)
    for plan in (pushed, pulled):
        (done,) = (await TransferRun(plan, [node], settings, sftp=SftpMode.NEVER).finish()).values()
        assert done.ok, done
    assert (tmp_path / "back" / "n" / source.name).read_bytes() == source.read_bytes()


async def test_a_login_that_runs_no_commands_is_named(make_sshd: MakeSshd, tmp_path: Path) -> None:
    sshd = make_sshd(options=["ForceCommand echo This account is not available.; exit 1"])
    async with Stage(sshd.settings(), state=tmp_path) as stage:
        with pytest.raises(StagingError, match=r"^n: This account is not available; give the account a login shell"):
            await stage.fetch(sshd.node("n"), "/", ["*"], tmp_path / "into")
