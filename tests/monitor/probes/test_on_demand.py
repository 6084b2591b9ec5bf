"""Journal and container queries: real shells with fake tools, and truncated or hostile output."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridtui.errors import ProbeError
from gridtui.monitor.probes import Container, containers_command, journal_command, parse_containers, parse_journal
from gridtui.monitor.probes.containers import MAX_CONTAINERS
from tests.programs import need

NONCE = "0123456789abcdef"
SHELLS = [["sh"], ["bash"], ["busybox", "sh"]]


def tool(folder: Path, name: str, text: str) -> None:
    """Install a fake program."""
    path = folder / name
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


@pytest.fixture
def tools(tmp_path: Path) -> Path:
    """The only directory in PATH: basic tools, without docker, podman and systemd."""
    for name in ("id", "head", "cut", "timeout", "sh", "cat", "grep"):
        found = shutil.which(name)
        assert found
        (tmp_path / name).symlink_to(found)
    return tmp_path


def run(shell: list[str], command: str, tools: Path) -> subprocess.CompletedProcess[bytes]:
    program = need(shell[0])
    environment = {"PATH": str(tools), "HOME": str(tools)}
    (tools / ".config/containers").mkdir(parents=True, exist_ok=True)
    return subprocess.run([program, *shell[1:], "-c", command], capture_output=True, env=environment, timeout=30)


# ---- containers ----


@pytest.mark.parametrize("shell", SHELLS, ids=lambda words: words[0])
def test_neither_engine_is_there(shell: list[str], tools: Path) -> None:
    found = parse_containers(NONCE, run(shell, containers_command(NONCE), tools).stdout)
    assert (found.found, found.engines, found.errors) == ((), (), ())


@pytest.mark.parametrize("shell", SHELLS, ids=lambda words: words[0])
def test_one_engine_responds_and_one_denies_access(shell: list[str], tools: Path) -> None:
    tool(tools, "docker", 'echo "permission denied while trying to connect to the Docker daemon socket" >&2; exit 1')
    rows = r"0f3a0f3a0f3a0000\tweb\tnginx:1\tUp 3 hours\t80/tcp\naaaaaaaaaaaa\told\tbox\tExited (1) 2 days ago\t\n"
    tool(tools, "podman", f"[ \"$1\" = ps ] && printf '{rows}'")
    found = parse_containers(NONCE, run(shell, containers_command(NONCE), tools).stdout)
    assert found.found == (
        Container("podman", "0f3a0f3a0f3a", "web", "nginx:1", "Up 3 hours", "80/tcp"),
        Container("podman", "aaaaaaaaaaaa", "old", "box", "Exited (1) 2 days ago", ""),
    )
    assert found.found[0].running
    assert not found.found[1].running
    assert found.engines == ("podman",)
    assert found.errors == ("docker: permission denied",)


def test_sudo_is_tried_where_it_may_be_and_helps(tools: Path) -> None:
    (tools / "id").unlink()
    tool(tools, "id", "echo 1000")
    tool(
        tools,
        "docker",
        '[ "$AS_ROOT" ] || { echo "permission denied"; exit 1; }; printf "0f3a0f3a0f3a\\tweb\\tn\\tUp 1 s\\t\\n"',
    )
    tool(tools, "sudo", '[ "$1" = -n ] || exit 9; shift; AS_ROOT=1; export AS_ROOT; exec "$@"')
    refused = parse_containers(NONCE, run(["sh"], containers_command(NONCE), tools).stdout)
    assert refused.errors == ("docker: permission denied",)
    found = parse_containers(NONCE, run(["sh"], containers_command(NONCE, sudo=True), tools).stdout)
    assert [one.name for one in found.found] == ["web"]
    assert found.errors == ()


def test_the_engines_error_is_preferred_to_sudos(tools: Path) -> None:
    (tools / "id").unlink()
    tool(tools, "id", "echo 1000")
    tool(
        tools,
        "docker",
        'echo "Cannot connect to the Docker daemon at unix:///var/run/docker.sock. '
        'Is the docker daemon running?"; exit 1',
    )
    tool(tools, "sudo", 'echo "sudo: a password is required" >&2; exit 1')
    for sudo in (False, True):
        found = parse_containers(NONCE, run(["sh"], containers_command(NONCE, sudo=sudo), tools).stdout)
        assert found.errors == ("docker: the daemon is not running",)


def test_docker_29_words_a_stopped_daemon_differently() -> None:
    error = (
        "failed to connect to the docker API at unix:///var/run/docker.sock; check if the path is correct and if the "
        "daemon is running: dial unix /var/run/docker.sock: connect: no such file or directory"
    )
    found = parse_containers(NONCE, f"@{NONCE} docker own 1\n{error}\n@{NONCE} end\n".encode())
    assert found.errors == ("docker: the daemon is not running",)


def test_sudo_is_not_tried_for_a_daemon_that_is_down(tools: Path) -> None:
    (tools / "id").unlink()
    tool(tools, "id", "echo 1000")
    tool(tools, "docker", 'echo "Cannot connect to the Docker daemon at unix:///var/run/docker.sock."; exit 1')
    assert b" root " not in run(["sh"], containers_command(NONCE, sudo=True), tools).stdout


def test_an_engine_with_very_many_is_bounded(tools: Path) -> None:
    tool(
        tools,
        "docker",
        'i=0; while [ $i -lt 3000 ]; do echo "aaaaaaaaaaaa	n$i	'
        + "x" * 800
        + '	Up 1 s	"; i=$((i+1)); done',
    )
    done = run(["sh"], containers_command(NONCE), tools)
    assert len(done.stdout) < MAX_CONTAINERS * 620
    assert parse_containers(NONCE, done.stdout).engines == ("docker",)


def test_a_container_cannot_forge_a_marker() -> None:
    text = (
        f"@{NONCE} docker own 0\n0f3a0f3a0f3a\t@{'f' * 16} podman own 0\timage\tUp 1 s\t\n"
        f"@{'f' * 16} podman own 1\nfalse\n@{NONCE} end\n"
    ).encode()
    found = parse_containers(NONCE, text)
    assert found.engines == ("docker",)
    assert len(found.found) == 1
    assert found.errors == ()


@pytest.mark.slow
@given(
    st.lists(
        st.one_of(
            st.binary(max_size=60), st.sampled_from([f"@{NONCE} docker own 0\n".encode(), f"@{NONCE} end\n".encode()])
        )
    )
)
def test_any_bytes_give_containers(chunks: list[bytes]) -> None:
    found = parse_containers(NONCE, b"".join(chunks))
    assert all("\x1b" not in one.name for one in found.found)


def test_truncated_output_is_reported() -> None:
    assert parse_containers(NONCE, b"").errors == ("incomplete reply from the node",)


# ---- journals ----


@pytest.mark.parametrize(
    "unit", ["", "a", "-u.service", "a b.service", "a'b.service", "a*.service", "$(x).service", "x" * 300 + ".service"]
)
def test_invalid_unit_names_are_rejected(unit: str) -> None:
    with pytest.raises(ProbeError):
        journal_command(unit)


@pytest.mark.parametrize("shell", SHELLS, ids=lambda words: words[0])
def test_a_node_without_systemd_says_so(shell: list[str], tools: Path) -> None:
    if Path("/run/systemd/system").exists():
        pytest.skip("systemd runs here")
    done = run(shell, journal_command(r"a\x2db@1.service"), tools)
    assert parse_journal("a", done.returncode, done.stdout, done.stderr).error == "systemd is not running"


SHOWN = b"ActiveState=failed\nResult=exit-code\nExecMainStatus=3\nbad\n\n"


@pytest.mark.parametrize(
    ("status", "stdout", "stderr", "lines", "error", "barred"),
    [
        (
            0,
            SHOWN + b"2026 a[1]: one\n2026 a[1]: \x1b[2Jtwo\n",
            b"",
            ("2026 a[1]: one", "2026 a[1]: ·[2Jtwo"),
            "",
            False,
        ),
        (0, SHOWN + b"-- No entries --\n", b"", (), "no journal entries", False),
        (
            0,
            SHOWN + b"-- No entries --\n",
            b"Hint: You are currently not seeing messages from other users and the system.\n",
            (),
            "permission denied (needs group adm or systemd-journal)",
            True,
        ),
        (
            1,
            SHOWN,
            b"No journal files were opened due to insufficient permissions.\n",
            (),
            "permission denied (needs group adm or systemd-journal)",
            True,
        ),
        (1, b"\n", b"sudo: a password is required\n", (), "sudo: a password is required", False),
        (124, SHOWN, b"", (), "journalctl timed out after 10 s", False),
        (78, b"", b"", (), "journalctl is not installed", False),
    ],
)
def test_journalctl_results(
    status: int, stdout: bytes, stderr: bytes, lines: tuple[str, ...], error: str, barred: bool
) -> None:
    found = parse_journal("a.service", status, stdout, stderr)
    assert (found.lines, found.error, found.barred) == (lines, error, barred)
    if stdout.startswith(SHOWN):
        assert found.state == {"ActiveState": "failed", "Result": "exit-code", "ExecMainStatus": "3"}


@given(st.binary(max_size=300), st.binary(max_size=80), st.integers(0, 255))
def test_any_bytes_give_a_journal(stdout: bytes, stderr: bytes, status: int) -> None:
    found = parse_journal("a.service", status, stdout, stderr)
    assert bool(found.lines) != bool(found.error)
