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
    """`50 nodes in 12.3 s: 30 ok, 17 changed, 2 failed, 1 unreachable`."""
    if dry_run:
        changing = {outcome.node for outcome in outcomes if outcome.status is PlaybookStatus.CHANGED}
        return format_dry_run_headline(outcomes, seconds, changing)
    return format_headline(outcomes, seconds)


def describe_failures(outcomes: Iterable[PlaybookOutcome], fold: Fold) -> list[tuple[PlaybookStatus, str]]:
    """Return one line per status and error, except for `ok` and `changed`."""
    return format_failures(outcomes, fold, (PlaybookStatus.OK, PlaybookStatus.CHANGED))


def group_identical(results: Iterable[TaskResult], part: Callable[[TaskResult], str]) -> list[TaskGroup]:
    """Group results by task and non-empty `part` (diff or text), in task order with the largest group first."""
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
_GENERIC_ERRORS = ("non-zero return code", "MODULE FAILURE", "Module result deserialization failed")
"""First lines of a failure that give no reason."""
_ERROR = re.compile(r"(?:E:|(?:\S+: )?(?:error|fatal)\b)", re.I)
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
    """Build a node's outcome, with a cause, and a one-line reason and fix, taken from its first failure."""
    base = PlaybookOutcome(
        node.name, status, count.ok, count.changed, count.failed, count.skipped, count.seconds, error, cause=cause
    )
    failure = count.first_failure
    if status is PlaybookStatus.UNREACHABLE and failure:
        lines = deque((line for line in failure.text.splitlines() if line), maxlen=20)
        if _SSH_OUTPUT in failure.text:
            details = deque((line.partition(_SSH_OUTPUT)[2] or line for line in lines), maxlen=20)
            ssh_error = translate_ssh_error(node, details)
            text = str(ssh_error).removeprefix(f"{node.name}: ")
            return replace(base, error=text, evidence=failure.text, layer=ssh_error.layer, cause=ssh_error.cause)
        last = _strip_prefixes(lines[-1] if lines else "no response")
        outcome = replace(base, error=last, evidence=failure.text, cause=parse_cause(failure.text))
        return add_hint(outcome, find_hint(failure.text))
    if status is PlaybookStatus.FAILED and failure and not error:
        first = _pick_reason([line for line in failure.text.splitlines() if line])
        task = f"{failure.role}: {failure.task}" if failure.role else failure.task
        text = f"{task}: {_strip_prefixes(first)}"
        hint = find_hint(failure.text)
        if hint:
            text = f"{text}; {hint}"
        evidence = f"{count.origin}\n{failure.text}" if count.origin else failure.text
        return replace(base, error=text, evidence=evidence, cause=parse_cause(failure.text))
    return base


def add_hint(outcome: PlaybookOutcome, hint: str) -> PlaybookOutcome:
    """Append a hint to the error, unless that would repeat it."""
    return outcome if hint in outcome.error else replace(outcome, error=f"{outcome.error}; {hint}")


def add_counts(outcome: PlaybookOutcome, count: TaskCounts) -> PlaybookOutcome:
    return replace(
        outcome, ok=count.ok, changed=count.changed, failed=count.failed, skipped=count.skipped, seconds=count.seconds
    )


def _pick_reason(lines: list[str]) -> str:
    """Return the first line, or the command's own error if the first line is generic."""
    if not lines:
        return "failed; details hidden by no_log"
    if not _strip_prefixes(lines[0]).startswith(_GENERIC_ERRORS):
        return lines[0]
    details = [line for line in lines[1:] if not line.lower().startswith(("warning", "see stdout/stderr"))]
    return next(filter(_ERROR.match, details), details[0] if details else lines[0])


def find_hint(text: str) -> str:
    """Return the fix for an error of Ansible or sudo, or ""."""
    return next((hint for pattern, hint in _HINTS if re.search(pattern, text)), "")


def _strip_prefixes(line: str) -> str:
    for prefix in _PREFIXES * 2:
        line = line.removeprefix(prefix)
    return clean(re.sub(r"^.*The filter plugin 'gridtui_\w+' failed: ", "", line), 300)
