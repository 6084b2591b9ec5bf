"""One-line explanations of failures, and the summary of a run."""

from __future__ import annotations

import pytest

from gridtui.errors import Cause
from gridtui.inventory import fold
from gridtui.model import Node
from gridtui.playbooks import summary
from gridtui.playbooks.events import TaskCounts
from gridtui.playbooks.model import PlaybookOutcome, PlaybookStatus, TaskResult, TaskState

NODE = Node("n1", "192.0.2.1")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Task failed: Module failed: non-zero return code", "web: Do it: non-zero return code"),
        ("The command exited with a non-zero return code.\nno such user", "web: Do it: no such user"),
        ("non-zero return code\ncannot write to /x\nmore", "web: Do it: cannot write to /x"),
        (
            "non-zero return code\nWARNING: apt does not have a stable CLI interface.\nReading lists...\n"
            "E: dpkg was interrupted, you must manually run 'dpkg --configure -a'",
            "web: Do it: E: dpkg was interrupted, you must manually run 'dpkg --configure -a'; "
            "complete it with `gridtui playbook run base`",
        ),
        ("'x' is undefined", "web: Do it: 'x' is undefined; set the variable in the inventory, or with -e"),
        (
            "Missing sudo password",
            "web: Do it: Missing sudo password; pass the sudo password with --ask-become-pass or --become-password-fd",
        ),
        (
            "The module interpreter '/usr/bin/python3' was not found.",
            "web: Do it: The module interpreter '/usr/bin/python3' was not found.; "
            "Python is missing on the node: install it with `gridtui provision`",
        ),
        ("", "web: Do it: failed; details hidden by no_log"),
    ],
)
def test_failed(text: str, expected: str) -> None:
    bad = TaskResult("n1", 1, "Do it", TaskState.FAILED, "web", text=text)
    found = summary.explain_outcome(
        NODE, TaskCounts(failed=1, ok=3, first_failure=bad, origin="/x.yml:1:2"), PlaybookStatus.FAILED
    )
    assert found.error == expected
    assert found.ok == 3 and found.evidence.startswith("/x.yml:1:2")


@pytest.mark.parametrize(
    ("text", "layer", "error"),
    [
        (
            "Task failed: Failed to connect to the host via ssh: ssh: connect to host 192.0.2.1 port 22: "
            "Connection refused",
            "tcp",
            "connection refused",
        ),
        (
            "Failed to connect to the host via ssh: No ED25519 host key is known for 192.0.2.1\n"
            "Host key verification failed.",
            "login",
            "host key",
        ),
        (
            "Failed to connect to the host via ssh: grid@192.0.2.1: Permission denied (publickey).",
            "login",
            "permission denied (publickey)",
        ),
        (
            "Failed to connect to the host via ssh: ssh: Could not resolve hostname nix: Name or service not known",
            "icmp",
            "(Name or service not known)",
        ),
        ("Timeout (12s) waiting for privilege escalation prompt", None, "Timeout (12s)"),
    ],
)
def test_unreachable(text: str, layer: str | None, error: str) -> None:
    bad = TaskResult("n1", 1, "Do it", TaskState.UNREACHABLE, text=text)
    found = summary.explain_outcome(NODE, TaskCounts(unreachable=True, first_failure=bad), PlaybookStatus.UNREACHABLE)
    assert found.layer == layer
    assert error in found.error and not found.error.startswith("n1")


@pytest.mark.parametrize(
    ("status", "text", "cause"),
    [
        (PlaybookStatus.FAILED, "non-zero return code", Cause.FAILED),
        (PlaybookStatus.FAILED, "Missing sudo password", Cause.NO_SUDO_PASSWORD),
        (PlaybookStatus.UNREACHABLE, "mkdir: No space left on device", Cause.DISK_FULL),
        (PlaybookStatus.UNREACHABLE, "via ssh: ssh: connect to host a port 22: Connection refused", Cause.UNREACHABLE),
        (PlaybookStatus.UNREACHABLE, "via ssh: grid@a: Permission denied (publickey).", Cause.LOGIN_REJECTED),
        (PlaybookStatus.UNREACHABLE, "via ssh: Host key verification failed.", Cause.HOST_KEY),
    ],
)
def test_the_cause(status: PlaybookStatus, text: str, cause: Cause) -> None:
    failure = TaskResult("n1", 1, "Do it", TaskState.FAILED, text=text)
    assert summary.explain_outcome(NODE, TaskCounts(first_failure=failure), status).cause is cause


def test_summary() -> None:
    outcomes = [
        PlaybookOutcome("n1", PlaybookStatus.OK),
        PlaybookOutcome("n2", PlaybookStatus.FAILED, error="x"),
        PlaybookOutcome("n3", PlaybookStatus.FAILED, error="x"),
        PlaybookOutcome("n4", PlaybookStatus.LOCKED_OUT),
        PlaybookOutcome("n5", PlaybookStatus.SKIPPED, error="later"),
    ]
    assert summary.headline(outcomes, 1.25) == "5 nodes in 1.2 s: 1 ok, 2 failed, 1 locked-out, 1 skipped"
    texts = [text for _, text in summary.describe_failures(outcomes, fold)]
    assert texts == ["skipped: n5: later", "failed: n[2-3]: x", "locked-out: n4"]


def test_identical_results_are_grouped() -> None:
    def made(node: str, number: int, diff: str) -> TaskResult:
        return TaskResult(node, number, f"t{number}", TaskState.CHANGED, "r", diff=diff)

    results = [made("n2", 2, "a"), made("n1", 1, "a"), made("n2", 1, "a"), made("n3", 1, "b"), made("n4", 1, "")]
    found = summary.group_identical(results, lambda one: one.diff)
    assert [(one.title, one.nodes, one.text) for one in found] == [
        ("r: t1", ("n1", "n2"), "a"),
        ("r: t1", ("n3",), "b"),
        ("r: t2", ("n2",), "a"),
    ]
