"""Refusal messages of sshd, PAM and login shells, as recorded on Debian 12, and the resulting errors."""

from __future__ import annotations

import asyncio
from collections import deque
from pathlib import Path

import pytest

from gridtui import exec as execution
from gridtui.errors import BannerError, ConnectError, Evidence, LoginError, LoginTimeout, ShellError, SshError
from gridtui.exec import ExecStatus, Task
from gridtui.model import Layer, Node
from gridtui.monitor import examine
from gridtui.push import TransferOptions, TransferPlan, TransferRun
from gridtui.ssh import Pool, refusals
from gridtui.ssh.errors import LoginDenied
from gridtui.ssh.masters import ControlMasters, MasterConnection, translate_ssh_error

from .fixtures import MakeSshd
from .openssh import Sshd

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ssh_user")]

BANNER = "Authorised use only.\nAll activity is logged.\n"
EXPIRED = "Your account has expired; please contact your system administrator.\n"
BOOTING = (
    "System is booting up. Unprivileged users are not permitted to log in yet. Please come back later. "
    "For technical details, see pam_nologin(8).\n"
)
MAINTENANCE = "Rebooting for kernel update, back at 14:00\n"
NO_PASSWORD = "WARNING: Your password has expired.\nPassword change required but no TTY available.\n"
MOTD = (
    "Linux node1 6.1.0 #1 SMP x86_64\n\n"
    "Debian GNU/Linux comes with ABSOLUTELY NO WARRANTY, to the extent\npermitted by applicable law.\n"
)


@pytest.mark.parametrize(
    ("said", "verdict", "kind", "text"),
    [
        (EXPIRED, "", LoginError, "login refused by the server: Your account has expired; please contact"),
        (BANNER + EXPIRED, "", LoginError, "login refused by the server: Your account has expired; please contact"),
        (BANNER + BOOTING, "", LoginTimeout, "login refused by the server: System is booting up. Unprivileged"),
        (BANNER + MAINTENANCE, "", LoginTimeout, "ended the login after this message: Rebooting for kernel update"),
        (BANNER + MAINTENANCE, MAINTENANCE, LoginTimeout, "login refused by the server: Rebooting for kernel update"),
        (BANNER, "", LoginTimeout, "the connection ended during the login; sshd logs the reason"),
        ("", "", LoginTimeout, "the connection ended during the login; sshd logs the reason"),
        ("\x1b[2J[red]Go away\r\n", "", LoginTimeout, "after this message: ·[2J[red]Go away"),
        ("x" * 5000, "", LoginTimeout, "after this message: …xxx"),
    ],
)
def test_a_login_that_the_server_ends(said: str, verdict: str, kind: type[LoginError], text: str) -> None:
    error = refusals.login_error("u@h", said, Evidence("n"), verdict)
    assert type(error) is kind
    assert text in str(error)
    assert str(error).startswith("u@h: ")
    assert str(error).isprintable()
    assert len(error.message) < 300


@pytest.mark.parametrize(
    ("stdout", "stderr", "text"),
    [
        ("", NO_PASSWORD, "Your password has expired"),
        ("This account is currently not available.\n", "", "This account is currently not available"),
        ("This service allows sftp connections only.\n", "", "This service allows sftp connections only"),
        (MOTD + "There were too many logins for 'many'.\n", "", "There were too many logins for 'many'"),
        ("Hello from git\nand more\n", "", "the login runs a forced command: Hello from git"),
        ("", "Only backups here\n", "the login runs a forced command: Only backups here"),
        ("", "", "the login shell runs no commands, and prints nothing"),
        (
            "",
            "Could not chdir to home directory /home/u: No such file or directory\n",
            "the login shell runs no commands, and prints nothing",
        ),
        (
            "",
            "bash: line 1: /bin/sh: No such file or directory\n",
            "the login shell cannot run /bin/sh: bash: line 1: /bin/sh: No such file or directory",
        ),
        (
            "",
            "bash: fork: retry: Resource temporarily unavailable\n" * 2,
            "the login shell cannot run /bin/sh: bash: fork: retry: Resource temporarily unavailable",
        ),
        (
            "",
            "fish: Missing end to balance this if statement\nif true\n^^\n",
            "the login shell cannot parse the command: fish: Missing end to balance this if statement",
        ),
        (
            "",
            "channel 0: open failed: connect failed: open failed\n",
            "open failed: connect failed: open failed",
        ),
        ("\x1b]0;t\x07[red]\n", "", "the login runs a forced command: ·]0;t·[red]"),
    ],
)
def test_a_session_without_an_answer(stdout: str, stderr: str, text: str) -> None:
    error = refusals.session_error(stdout.encode(), stderr.encode(), "n")
    assert error.message == text
    assert str(error).isprintable()


CLOSED = "Connection closed by 198.18.0.11 port 22\n"


@pytest.mark.parametrize(
    ("said", "kind", "text"),
    [
        (EXPIRED + CLOSED, LoginError, "login refused by the server: Your account has expired"),
        (BANNER + EXPIRED + CLOSED, LoginError, "login refused by the server: Your account has expired"),
        (BANNER + CLOSED, LoginTimeout, "the connection ended during the login"),
        (
            BANNER + "u@198.18.0.11: Permission denied (publickey,password).\n",
            LoginDenied,
            "permission denied (publickey,password); keys with a passphrase",
        ),
        (
            "See the banner for our configuration. Permission denied to strangers.\n" + CLOSED,
            LoginTimeout,
            "after this message: See the banner for our configuration",
        ),
        (
            "To connect to printers: ask the desk\n" + CLOSED,
            LoginTimeout,
            "after this message: To connect to printers: ask the desk",
        ),
        (
            "ssh: connect to host 198.18.0.11 port 22: Connection refused\nConnection closed by UNKNOWN port 65535\n",
            ConnectError,
            "n: connection refused",
        ),
        (
            "Received disconnect from 198.18.0.11 port 22:2: Too many authentication failures\n"
            "Disconnected from 198.18.0.11 port 22\n",
            LoginError,
            "too many authentication failures",
        ),
        (
            "kex_exchange_identification: Connection closed by remote host\n" + CLOSED,
            BannerError,
            "closed the connection before the SSH banner",
        ),
    ],
)
def test_ssh_login_errors_are_translated(said: str, kind: type[SshError], text: str) -> None:
    error = translate_ssh_error(Node("n", "198.18.0.11"), deque(said.splitlines()))
    assert type(error) is kind
    assert text in str(error)


# the same with a real sshd


async def executed(sshd: Sshd, command: str = "echo hi") -> tuple[ExecStatus, int | None, str]:
    async with Pool(sshd.settings()) as pool:
        (outcome,) = (
            await execution.ExecRun(Task(command), [sshd.node("n")], pool, execution.ExecPlan()).finish()
        ).values()
    return outcome.status, outcome.exit, outcome.error


@pytest.mark.parametrize(
    ("forced", "text"),
    [
        ("echo This account is currently not available.; exit 1", "This account is currently not available"),
        ("echo Closed until Monday >&2; exit 254", "login refused by the server: Closed until Monday"),
        ("exit 1", "the login shell runs no commands, and prints nothing"),
    ],
)
async def test_an_account_that_runs_no_commands_has_one_message_everywhere(
    make_sshd: MakeSshd, forced: str, text: str
) -> None:
    sshd = make_sshd(options=[f"ForceCommand {forced}", f"Banner {__file__}"])
    status, _, error = await executed(sshd)
    assert status is ExecStatus.UNREACHABLE
    assert text in error
    async with ControlMasters(sshd.settings()) as masters:
        refusal = await (await masters.open(sshd.node("n"))).check_refusal()
        assert refusal is not None
        assert refusal.message == f"n: {text}"
    plan = TransferPlan((__file__,), f"{sshd.folder}/there", options=TransferOptions())
    (pushed,) = (await TransferRun(plan, [sshd.node("n")], sshd.settings()).finish()).values()
    assert pushed.error.startswith(text)
    assert pushed.layer == "shell"


@pytest.mark.parametrize(
    ("forced", "text"),
    [
        ("echo Hello from git", "the login runs a forced command: Hello from git; see `command=`"),
        ("yes H | head -c 100000", "the login runs a forced command: H; see `command=`"),
        ("echo Only backups here >&2; exit 3", "the login runs a forced command: Only backups here; see `command=`"),
        ("exit 0", "the login shell runs no commands, and prints nothing; see the account's shell"),
    ],
)
@pytest.mark.parametrize("facts", [False, True])
async def test_check_reports_a_forced_command(make_sshd: MakeSshd, forced: str, text: str, facts: bool) -> None:
    sshd = make_sshd(options=[f"ForceCommand {forced}"])
    async with Pool(sshd.settings()) as pool:
        look = await examine(sshd.node("n"), pool, None, sample=not facts, facts=facts)
    assert look.reach.failed is Layer.SHELL
    assert text in look.reach.error


async def test_similar_command_failure_is_not_a_refusal(make_sshd: MakeSshd) -> None:
    sshd = make_sshd()
    assert await executed(sshd, "exit 1") == (ExecStatus.FAILED, 1, "")
    assert await executed(sshd, "echo This account is currently not available.; exit 1") == (ExecStatus.FAILED, 1, "")
    async with ControlMasters(sshd.settings()) as masters:
        assert await (await masters.open(sshd.node("n"))).check_refusal() is None


@pytest.mark.parametrize(
    ("command", "status"), [("/bin/sh -c 'if'", 2), (f"echo {'x' * 200_000}", 1)], ids=["syntax", "length"]
)
async def test_syntax_error_is_not_a_refusal(make_sshd: MakeSshd, command: str, status: int) -> None:
    assert await executed(make_sshd(), command) == (ExecStatus.FAILED, status, "")


async def test_banner_is_not_reported_as_disconnect_reason(make_sshd: MakeSshd, tmp_path: Path) -> None:
    (tmp_path / "banner").write_text(BANNER)
    sshd = make_sshd(options=[f"Banner {tmp_path}/banner"])
    async with ControlMasters(sshd.settings()) as masters:
        link = await masters.open(sshd.node("n"))
        assert link.process
        link.process.kill()
        await link.process.wait()
        assert str(link.lost()) == "n: connection lost: closed by the node"


async def test_lost_node_is_not_a_refusal(make_sshd: MakeSshd, monkeypatch: pytest.MonkeyPatch) -> None:
    sshd = make_sshd(options=["ForceCommand touch $HOME/asked; sleep 20"])
    async with ControlMasters(sshd.settings()) as masters:
        link = await masters.open(sshd.node("n"))
        asking = asyncio.create_task(link.check_refusal())
        while not (sshd.home / "asked").exists():  # noqa: ASYNC110 - a file tells nobody
            await asyncio.sleep(0.01)
        # ssh reports the disconnect before its master exits
        monkeypatch.setattr(MasterConnection, "lost", lambda _: None)
        await asyncio.to_thread(sshd.stop)
        assert await asking is None


async def test_refusal_is_detected_without_a_second_command(make_sshd: MakeSshd) -> None:
    sshd = make_sshd(options=["ForceCommand echo x >> $HOME/asked; exit 1"])
    async with Pool(sshd.settings()) as pool:
        connection = await pool.connect(sshd.node("n"))
        for _ in range(3):
            with pytest.raises(ShellError, match="runs no commands"):
                await connection.run("true")
    assert (sshd.home / "asked").read_text() == "x\n" * 3


async def test_forced_command_key_is_an_error(make_sshd: MakeSshd) -> None:
    sshd = make_sshd()
    sshd.authorized_keys.write_text("")
    sshd.authorize(sshd.identity, 'command="echo Hello from git"')
    status, _, error = await executed(sshd)
    assert status is ExecStatus.UNREACHABLE
    assert "the login runs a forced command: Hello from git" in error
    sshd.authorized_keys.write_text("")
    sshd.authorize(sshd.identity, 'command="sh -c \\"$SSH_ORIGINAL_COMMAND\\""')
    assert await executed(sshd, "echo hi") == (ExecStatus.OK, 0, "")
