"""Recognise failures and delays that a sandbox or a limit has caused."""

from __future__ import annotations

import re

from ..model import AttemptReport, SandboxLevel, Spec

_OWN_FILE = re.compile(rb"/[^\s\"']{1,300}/(?:cmd|script)\b")
_NETWORK = re.compile(
    rb"(?i)network is unreachable|failure in name resolution|could not resolve|name or service not known"
    rb"|temporary failure resolving|unable to resolve host|bad address '|ENETUNREACH|EAI_AGAIN"
)
_MISSING = re.compile(rb"(?i)no such file|not found|can(?:no|')t (?:open|cd)")
_HOME = re.compile(rb"/home/|/root/|/work/|~/")
_NO_COMMAND = re.compile(rb": ([^\s:/]+): (?:command )?not found$")


def explain_throttling(spec: Spec, report: AttemptReport) -> str:
    """A single busy thread touches the limit too, but hardly waits. An idle job is throttled on purpose."""
    if spec.needs.cpus == 1 and not spec.idle and report.throttled >= max(1.0, (report.elapsed or 0.0) / 4):
        return "slowed down by the default limit of one CPU; fix: --cpus N"
    return ""


def explain_failure(spec: Spec, level: SandboxLevel | None, tail: bytes) -> str:
    """Return the restriction and the option that lifts it, or ""."""
    lines = _OWN_FILE.sub(b"", tail).splitlines()[-20:]
    unknown = [match[1] for line in lines if (match := _NO_COMMAND.search(line))]
    if b"source" in unknown:
        return "/bin/sh has no `source`; fix: write `. ./FILE`, or begin a script with #!/bin/bash"
    if not level:
        is_plain = level is SandboxLevel.PLAIN and not spec.project
        return (
            "the job lacks the PATH of your profile; if the program is there, fix: its full path, or gridtui run"
            * bool(unknown and is_plain)
        )
    sandbox = f"the sandbox {level.word}"
    for line in reversed(lines):
        if not spec.sandbox.network and _NETWORK.search(line):
            return f"{sandbox} has no network; fix: --network"
        if b"read-only file system" in line.lower():
            return f"{sandbox} can write only to the job's directory and /tmp; fix: --mount DIR:rw"
        if _MISSING.search(line) and _HOME.search(line):
            fix = "--mount DIR" if spec.project else "--input PATH, --mount DIR, or gridtui run"
            return f"{sandbox} hides the node's home directory, and has only the job's inputs; fix: {fix}"
    if unknown and not spec.sandbox.image:
        fix = "--mount DIR and its full path" + ", or gridtui run" * (not spec.project)
        return f"{sandbox} hides the node's home directory; if the program is there, fix: {fix}"
    return ""
