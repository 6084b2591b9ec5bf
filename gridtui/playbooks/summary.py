"""Explains each node's outcome in one line and groups identical task results.

Ansible and ssh always write English. For a node's own messages, see `remote.diagnose`.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace

from .._base.causes import parse_cause
from .._base.fanout import Fold, format_dry_run_headline, format_failures, format_headline
from ..errors import Cause
from ..model import Node, clean
from ..ssh.system_errors import translate_ssh_error
from .events import TaskCounts
from .model import PlaybookOutcome, PlaybookStatus, TaskResult

SUCCESS_STATUSES = (PlaybookStatus.OK, PlaybookStatus.CHANGED, PlaybookStatus.MATCHING)


@dataclass(frozen=True, slots=True)
class TaskGroup:
    """The nodes on which one task gave the same text."""

    number: int
    task: str
    role: str
    nodes: tuple[str, ...]
    text: str

    @property
    def title(self) -> str:
        return f"{self.role}: {self.task}" if self.role else self.task


def headline(outcomes: Sequence[PlaybookOutcome], seconds: float, *, dry_run: bool = False) -> str:
    """Return a run's summary in one line: `50 nodes in 12.3 s: 30 ok, 17 changed, 2 failed, 1 unreachable`."""
    if dry_run:
        changing = {outcome.node for outcome in outcomes if outcome.status is PlaybookStatus.CHANGED}
        return format_dry_run_headline(outcomes, seconds, changing)
    return format_headline(outcomes, seconds)


def describe_failures(outcomes: Iterable[PlaybookOutcome], fold: Fold) -> list[tuple[PlaybookStatus, str]]:
    """Return one line per status and error, except for `ok` and `changed`."""
    return format_failures(outcomes, fold, (PlaybookStatus.OK, PlaybookStatus.CHANGED))


def group_identical(results: Iterable[TaskResult], part: Callable[[TaskResult], str]) -> list[TaskGroup]:
    """Group the results of each task by their text, in task order and with the largest group first.

    `part` selects the text of a result, such as its diff or its message. Results with an empty text are left out.
    """
    by_text: dict[tuple[int, str, str, str], list[str]] = {}
    for result in results:
        text = part(result)
        if text:
            by_text.setdefault((result.number, result.task, result.role, text), []).append(result.node)
    groups = [
        TaskGroup(number, task, role, tuple(sorted(nodes)), text)
        for (number, task, role, text), nodes in by_text.items()
    ]
    return sorted(groups, key=lambda group: (group.number, -len(group.nodes), group.nodes))


_SSH_OUTPUT = "via ssh: "
"""Ansible's words before the messages of ssh."""
_PREFIXES = ("Task failed: ", "Module failed: ", "Action failed: ", "Finalization of task args for ")
"""Words that Ansible puts before the reason of a failure."""
_FILTER_PREFIX = re.compile(r"^.*The filter plugin 'gridtui_\w+' failed: ")
"""Ansible's words before an error of one of gridtui's own filters."""
_MAX_EVIDENCE_LINES = 20
"""How many of the last lines are searched for the reason why a node is unreachable."""
_GENERIC_ERRORS = (
    "The command exited with a non-zero return code",
    "non-zero return code",
    "MODULE FAILURE",
    "Module result deserialization failed",
)
"""First lines of a failure that give no reason."""
_ERROR = re.compile(r"(?:E:|(?:\S+: )?(?:error|fatal)\b)", re.I)
"""A program's own error line: `E: ...` of apt, `error: ...`, or `git: fatal ...`."""
# Each entry is a pattern for an error, and its fix. The first match wins.
_HINTS = (
    (
        r"python\S*['\"]? was not found|python\S*: (?:not found|No such file)|interpreter.*(?:not found|No such file)"
        r"|Failed to discover.*interpreter|No python interpreters found",
        "Python is missing on the node: install it with `gridtui provision`",
    ),
    (
        r"Missing sudo password|a password is required|interactive authentication is required",
        "pass the sudo password with --ask-become-pass or --become-password-fd",
    ),
    (r"not in the sudoers|afraid I can't do that", "add the login to sudoers, or to the group sudo"),
    (r"Incorrect sudo password", "sudo rejected the password"),
    (
        r"waiting for privilege escalation prompt",
        "with sudo-rs, upgrade ansible-core to 2.21, or set ansible_become_exe to the classic sudo (Ubuntu: sudo.ws)",
    ),
    (r"sudo: (?:command )?not found", "install sudo, or set ansible_become_method"),
    (r"requiretty|must have a tty", "sudoers has requiretty: set ANSIBLE_PIPELINING=0"),
    (r"Read-only file system|\[Errno 30\]", "the file system is read-only"),
    (r"No space left on device|\[Errno 28\]", "the disk is full"),
    (r"Disk quota exceeded|\[Errno 122\]", "the login's quota is used up"),
    (r"is undefined|has no attribute", "set the variable in the inventory, or with -e"),
    (r"dpkg was interrupted", "complete it with `gridtui playbook run base`"),
    (
        r"Could not get lock /var/lib|dpkg frontend lock|Waiting for cache lock",
        "another program is installing packages",
    ),
)


def explain_outcome(
    node: Node, count: TaskCounts, status: PlaybookStatus, *, error: str = "", cause: Cause | None = None
) -> PlaybookOutcome:
    """Build a node's outcome from its task counts.

    If the node is unreachable or has failed, its first failed task gives the cause, the reason and a fix. For a failed
    node, a given `error` takes precedence.
    """
    outcome = add_counts(PlaybookOutcome(node.name, status, error=error, cause=cause), count)
    failure = count.first_failure
    if failure and status is PlaybookStatus.UNREACHABLE:
        return _explain_unreachable(outcome, node, failure.text)
    if failure and status is PlaybookStatus.FAILED and not error:
        return _explain_failed_task(outcome, failure, count.origin)
    return outcome


def _explain_unreachable(outcome: PlaybookOutcome, node: Node, message: str) -> PlaybookOutcome:
    """Add to an outcome why the node is unreachable, given Ansible's message."""
    lines = [line for line in message.splitlines() if line]
    lines = lines[-_MAX_EVIDENCE_LINES:]
    if _SSH_OUTPUT in message:
        ssh_log = deque(_extract_ssh_message(line) for line in lines)
        ssh_error = translate_ssh_error(node, ssh_log)  # its `layer` is the step of the connection that has failed
        error = str(ssh_error).removeprefix(f"{node.name}: ")
        return replace(outcome, error=error, evidence=message, layer=ssh_error.layer, cause=ssh_error.cause)

    # The message is not from ssh, so its last line has to do as the reason.
    last_line = lines[-1] if lines else "no response"
    outcome = replace(outcome, error=_strip_prefixes(last_line), evidence=message, cause=parse_cause(message))
    return add_hint(outcome, find_hint(message))


def _extract_ssh_message(line: str) -> str:
    """Return `TEXT` for Ansible's line `Failed to connect to the host via ssh: TEXT`, and any other line unchanged."""
    _, _, ssh_message = line.partition(_SSH_OUTPUT)
    return ssh_message or line


def _explain_failed_task(outcome: PlaybookOutcome, failure: TaskResult, origin: str) -> PlaybookOutcome:
    """Add to an outcome which task has failed, why, and the fix. `origin` is the task's file and line, or ""."""
    task = f"{failure.role}: {failure.task}" if failure.role else failure.task
    lines = [line for line in failure.text.splitlines() if line]
    reason = _strip_prefixes(_pick_reason(lines))
    error = f"{task}: {reason}"
    hint = find_hint(failure.text)
    if hint:
        error += f"; {hint}"

    evidence = f"{origin}\n{failure.text}" if origin else failure.text
    return replace(outcome, error=error, evidence=evidence, cause=parse_cause(failure.text))


def add_hint(outcome: PlaybookOutcome, hint: str) -> PlaybookOutcome:
    """Append a hint to the error, unless that would repeat it."""
    return outcome if hint in outcome.error else replace(outcome, error=f"{outcome.error}; {hint}")


def add_counts(outcome: PlaybookOutcome, count: TaskCounts) -> PlaybookOutcome:
    """Return the outcome with the node's numbers of tasks, and with their duration."""
    return replace(
        outcome, ok=count.ok, changed=count.changed, failed=count.failed, skipped=count.skipped, seconds=count.seconds
    )


def _pick_reason(lines: list[str]) -> str:
    """Return the line that explains a failure: the first one, or the command's own error if the first is generic."""
    if not lines:  # Ansible withholds the message of a task with `no_log`
        return "failed; details hidden by no_log"
    first_line = lines[0]
    if not _strip_prefixes(first_line).startswith(_GENERIC_ERRORS):
        return first_line

    # Among the later lines, prefer one that calls itself an error. Warnings and Ansible's pointer to the output say
    # nothing.
    details = [line for line in lines[1:] if not line.lower().startswith(("warning", "see stdout/stderr"))]
    for line in details:
        if _ERROR.match(line):
            return line
    return details[0] if details else first_line


def find_hint(text: str) -> str:
    """Return the fix for an error of Ansible or sudo, or ""."""
    for pattern, hint in _HINTS:
        if re.search(pattern, text):
            return hint
    return ""


def _strip_prefixes(line: str) -> str:
    """Remove the words that Ansible puts before the reason of a failure, and sanitise the rest."""
    for _ in range(2):  # the prefixes can be nested, and in another order
        for prefix in _PREFIXES:
            line = line.removeprefix(prefix)
    return clean(_FILTER_PREFIX.sub("", line), 300)
