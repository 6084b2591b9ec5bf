"""Run Ansible's commands; `ansible-inventory --list` reads inventory scripts and plugin files.

Ansible is never imported: ansible-core is GPLv3+ and takes a second to load.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from .._base.library_warnings import python_options
from ..errors import Evidence, InventoryError, UsageError
from ..model import clean
from . import ansible_cfg, documents

TIMEOUT = 120.0
"""Seconds. Cloud plugins can take tens of seconds."""

_WARNING = "[WARNING]: "
_FAILED = re.compile(
    r"\[WARNING\]: (?:\* )?Failed to parse (?:\S+ with \S+ plugin|inventory with \S+ plugin)[.:]? *(?:Failed to parse inventory: )?"
)
_UNREAD = re.compile(r"\[WARNING\]: Unable to parse (.+) as an inventory source")


def find(name: str = "ansible-inventory") -> str | None:
    """Find an Ansible command next to the running Python, or else in PATH."""
    beside = Path(sys.executable).parent / name
    return str(beside) if os.access(beside, os.X_OK) else shutil.which(name)


def command(path: str) -> list[str]:
    """Return the argv for an Ansible command. It names the interpreter, so that library warnings can be suppressed."""
    try:
        with open(path, encoding="utf-8") as file:
            python, second = shlex.split(file.readline()[2:]), file.readline()
        if second.startswith("'''exec'"):  # the shell wrapper that installers write for long interpreter paths
            python = shlex.split(second)[1:-2]
    except (OSError, ValueError):  # not a script
        return [path]
    return [*python, *python_options(), path] if "python" in "".join(python) else [path]


def list_inventory(sources: Sequence[Path]) -> tuple[dict[str, Any], dict[str, str], list[str]]:
    """Return the result of `ansible-inventory --list`, the skipped files with reasons, and other warnings. Raises InventoryError."""
    named = ", ".join(str(source) for source in sources)
    ansible = find()
    if ansible is None:
        raise InventoryError(
            "only Ansible can read this inventory, and ansible-inventory is not installed",
            file=named,
            hint="install ansible-core, or write a plain YAML or INI inventory",
        )
    argv = [*command(ansible), "--list"]
    if not ansible_cfg.trusted_cwd():
        argv += ["--playbook-dir", os.devnull]  # ignore other users' group_vars
    for source in sources:
        argv += ["-i", os.path.abspath(source)]
    environment = {
        **os.environ,
        # Skip unreadable files in directories. Explicit sources are checked below.
        "ANSIBLE_INVENTORY_ANY_UNPARSED_IS_FAILED": "false",
        "ANSIBLE_INVENTORY_UNPARSED_FAILED": "true",
        "ANSIBLE_NOCOLOR": "true",
        "ANSIBLE_DEPRECATION_WARNINGS": "false",
    }
    try:
        done = subprocess.run(
            argv, stdin=subprocess.DEVNULL, capture_output=True, timeout=TIMEOUT, check=False, env=environment
        )
    except subprocess.TimeoutExpired:
        raise InventoryError(f"ansible-inventory timed out after {TIMEOUT:.0f} s", file=named) from None
    except OSError as error:
        raise InventoryError(f"cannot run {ansible}: {error.strerror}", file=named) from None
    stderr = done.stderr.decode("utf-8", "replace")
    lines = [clean(line, 500) for line in stderr.splitlines() if line.strip()]
    evidence = Evidence(command=" ".join(argv), exit_status=done.returncode, stderr="\n".join(lines[-20:]))
    left_out = _parse_skipped(stderr)
    for source in sources:
        reason = left_out.pop(os.path.abspath(source), None)
        if reason is not None:
            inside = next((f"{file}: {cause}" for file, cause in left_out.items()), "no inventory found")
            raise InventoryError(
                f"ansible-inventory failed: {reason or inside}", file=str(source), hint="see -v", evidence=evidence
            )
    if done.returncode:
        errors = [line for line in lines if line.startswith(("[ERROR]", "ERROR!"))] or lines[-1:] or ["no message"]
        message = f"ansible-inventory failed: {clean(errors[0], 300)}"
        raise InventoryError(message, file=named, hint="see -v", evidence=evidence)
    try:
        data = documents.parse_ansible_json(done.stdout.decode("utf-8"))
    except (ValueError, RecursionError):
        raise InventoryError("ansible-inventory did not return JSON", file=named, evidence=evidence) from None
    if not isinstance(data, dict):
        raise InventoryError("ansible-inventory did not return an inventory", file=named, evidence=evidence)
    warnings = [
        f"Ansible: {line.removeprefix(_WARNING)}"
        for line in lines
        if line.startswith(_WARNING) and not (_FAILED.match(line) or line.startswith(f"{_WARNING}Unable to parse "))
    ]
    return data, left_out, warnings


def list_hosts(sources: Sequence[Path], pattern: str) -> list[str]:
    """Return the hosts that ansible-playbook's `--limit` selects. Raises UsageError."""
    ansible = find("ansible")
    if ansible is None:
        raise UsageError("ansible is not installed", hint="install ansible-core: `pip install ansible-core`")
    argv = [*command(ansible), "all,localhost", "--list-hosts", f"--limit={pattern}"]
    argv += [part for source in sources for part in ("-i", os.path.abspath(source))]
    environment = {
        **os.environ,
        "ANSIBLE_NOCOLOR": "true",
        "ANSIBLE_HOST_PATTERN_MISMATCH": "error",
        "LC_ALL": "C.UTF-8",
    }
    done = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, check=False, env=environment)
    if done.returncode:
        reason = re.search(rb"(?:\[ERROR\]:|ERROR!) (.*)", done.stderr)
        raise UsageError(
            f"invalid --limit: {clean(reason[1].replace(b', ignoring', b'') if reason else done.stderr[-300:], 300)}"
        )
    return re.findall(r"^    (\S.*)", os.fsdecode(done.stdout), re.M)


def _parse_skipped(stderr: str) -> dict[str, str]:
    """Map each unreadable source to the error of the first plugin that tried it; later plugins only guess."""
    reasons: dict[str, str] = {}
    reason = ""
    for message in re.split(r"^(?=\[\w+\]: )", stderr, flags=re.MULTILINE):
        text = " ".join(message.split("\n\n")[0].split())  # older versions of Ansible break lines
        if match := _UNREAD.fullmatch(text):
            reasons[match[1]] = clean(reason, 300).rstrip(".")
            reason = ""
        elif (match := _FAILED.match(text)) and "no root 'plugin' key" not in text:
            reason = reason or text[match.end() :]
    return reasons
