"""Recognise failures and delays that a sandbox or a limit has caused.

A sandbox level above PLAIN isolates a job from its node. `spec.project` is set for a job like those of `gridtui run`,
which gets a copy of the user's folder.
"""

from __future__ import annotations

import re

from ..model import AttemptReport, SandboxLevel, Spec

_OWN_FILE = re.compile(rb"/[^\s\"']{1,300}/(?:cmd|script)\b")
"""The path of the job's command or script. It is in the node's home, but says nothing about the failure."""
_NETWORK = re.compile(
    rb"(?i)network is unreachable|failure in name resolution|could not resolve|name or service not known"
    rb"|temporary failure resolving|unable to resolve host|bad address '|ENETUNREACH|EAI_AGAIN"
)
_MISSING = re.compile(rb"(?i)no such file|not found|can(?:no|')t (?:open|cd)")
_HOME = re.compile(rb"/home/|/root/|/work/|~/")
_NO_COMMAND = re.compile(rb": ([^\s:/]+): (?:command )?not found$")
"""Matches `sh: 1: nvcc: not found`, and captures the program."""
_MAX_LINES = 20


def explain_throttling(spec: Spec, report: AttemptReport) -> str:
    """Return a hint if the default limit of one CPU has made a job wait for a quarter of its time, or else "".

    A single busy thread touches the limit too, but hardly waits. A job for idle nodes is throttled on purpose.
    `report.throttled` has the seconds for which the limit has held the job back.
    """
    if spec.needs.cpus != 1 or spec.idle:
        return ""
    noticeable_seconds = max(1.0, (report.elapsed or 0.0) / 4)
    if report.throttled >= noticeable_seconds:
        return "slowed down by the default limit of one CPU; fix: --cpus N"
    return ""


def explain_failure(spec: Spec, level: SandboxLevel | None, tail: bytes) -> str:
    """Return the restriction that has made a job fail and the option that lifts it, or "".

    `level` is the sandbox in which the job has run, if known. `tail` is the end of its log.
    """
    lines = _OWN_FILE.sub(b"", tail).splitlines()[-_MAX_LINES:]
    matches = [_NO_COMMAND.search(line) for line in lines]
    missing_programs = [match[1] for match in matches if match]

    if b"source" in missing_programs:
        return "/bin/sh has no `source`; fix: write `. ./FILE`, or begin a script with #!/bin/bash"
    if level is not None and level > SandboxLevel.PLAIN:
        return _explain_isolation(spec, f"the sandbox {level.word}", lines, misses_program=bool(missing_programs))
    has_login_profile = bool(spec.project)  # only a project's job gets the profile of the login shell
    if level is SandboxLevel.PLAIN and missing_programs and not has_login_profile:
        return "the job lacks the PATH of your profile; if the program is there, fix: its full path, or gridtui run"
    return ""


def _explain_isolation(spec: Spec, sandbox: str, lines: list[bytes], misses_program: bool) -> str:
    """Find the last of the log's `lines` that a sandbox may have caused, and explain it. Return "" if there is none.

    `sandbox` is the subject of the message, such as "the sandbox bwrap". `misses_program` means that the log has an
    error `command not found`.
    """
    for line in reversed(lines):
        if not spec.sandbox.network and _NETWORK.search(line):
            return f"{sandbox} has no network; fix: --network"
        if b"read-only file system" in line.lower():
            return f"{sandbox} can write only to the job's directory and /tmp; fix: --mount DIR:rw"
        if _MISSING.search(line) and _HOME.search(line):
            fix = "--mount DIR" if spec.project else "--input PATH, --mount DIR, or gridtui run"
            return f"{sandbox} hides the node's home directory, and has only the job's inputs; fix: {fix}"

    # A job in a container image takes its programs from that image, so the node's home is not the cause there.
    if misses_program and not spec.sandbox.image:
        fix = "--mount DIR and its full path"
        if not spec.project:
            fix += ", or gridtui run"
        return f"{sandbox} hides the node's home directory; if the program is there, fix: {fix}"
    return ""
