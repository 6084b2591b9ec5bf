"""Recognise failures that a sandbox has caused, by the last lines of the log."""

from __future__ import annotations

import re

from ..model import SandboxLevel, Spec

_OWN_FILE = re.compile(rb"/[^\s\"']{1,300}/(?:cmd|script)\b")
_NETWORK = re.compile(
    rb"(?i)network is unreachable|failure in name resolution|could not resolve|name or service not known"
    rb"|temporary failure resolving|unable to resolve host|bad address '|ENETUNREACH|EAI_AGAIN"
)
_MISSING = re.compile(rb"(?i)no such file|not found|can(?:no|')t (?:open|cd)")
_HOME = re.compile(rb"/home/|/root/|/work/|~/")


def explain_failure(spec: Spec, level: SandboxLevel | None, tail: bytes) -> str:
    """Return the restriction and the option that lifts it, or ""."""
    if not level:
        return ""
    sandbox = f"the sandbox {level.word}"
    for line in reversed(_OWN_FILE.sub(b"", tail).splitlines()[-20:]):
        if not spec.sandbox.network and _NETWORK.search(line):
            return f"{sandbox} has no network; fix: --network"
        if b"read-only file system" in line.lower():
            return f"{sandbox} can write only to the job's directory and /tmp; fix: --mount DIR:rw"
        if _MISSING.search(line) and _HOME.search(line):
            fix = "--mount DIR" if spec.project else "--input PATH, --mount DIR, or gridtui run"
            return f"{sandbox} hides the node's home directory, and has only the job's inputs; fix: {fix}"
    return ""
