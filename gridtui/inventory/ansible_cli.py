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
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from .._base.library_warnings import python_options
from ..errors import Evidence, InventoryError, UsageError
from ..model import clean
from . import ansible_cfg, documents

TIMEOUT = 120.0
"""Seconds. Cloud plugins can take tens of seconds."""

_WARNING = "[WARNING]: "
_PLUGIN_FAILED = re.compile(
    r"\[WARNING\]: (?:\* )?Failed to parse (?:\S+ with \S+ plugin|inventory with \S+ plugin)[.:]? *"
    r"(?:Failed to parse inventory: )?"
)
"""The start of the warning that one plugin cannot read a source. The reason follows it."""
_SOURCE_SKIPPED = re.compile(r"\[WARNING\]: Unable to parse (?P<source>.+) as an inventory source")
"""The warning that comes after all plugins have failed."""
REDACTED = "$REDACTED$"
"""What Ansible prints in place of each secret, even within a host's name. All values of an encrypted file count."""
_MESSAGE_START = re.compile(r"^(?=\[\w+\]: )", re.MULTILINE)
"""The position before `[WARNING]: ` or `[ERROR]: ` at the start of a line."""


def find(name: str = "ansible-inventory") -> str | None:
    """Find an Ansible command next to the running Python, or else in PATH."""
    beside = Path(sys.executable).parent / name
    return str(beside) if os.access(beside, os.X_OK) else shutil.which(name)


def command(path: str) -> list[str]:
    """Return the argv that runs the Ansible command at `path`.

    It names the script's Python interpreter, so that options can suppress the warnings of libraries.
    """
    try:
        with open(path, encoding="utf-8") as file:
            shebang = file.readline()
            second_line = file.readline()
        interpreter = shlex.split(shebang[2:])  # without `#!`
        # If the interpreter's path is long, installers write a shell wrapper: '''exec' INTERPRETER "$0" "$@"
        if second_line.startswith("'''exec'"):
            interpreter = shlex.split(second_line)[1:-2]  # the words between `exec` and `"$0" "$@"`
    except OSError, ValueError:  # not a script
        return [path]

    if "python" not in "".join(interpreter):
        return [path]
    return [*interpreter, *python_options(), path]


def list_inventory(sources: Sequence[Path], *options: str) -> tuple[dict[str, Any], dict[str, str], list[str]]:
    """Let `ansible-inventory --list` read the sources. Raises InventoryError.

    Returns its JSON document, the reason for each file in a directory that it has skipped, and its other warnings.
    """
    shown_sources = ", ".join(str(source) for source in sources)
    done = _run_ansible_inventory(sources, shown_sources, options)
    stderr = done.stderr.decode("utf-8", "replace")
    lines = [clean(line, 500) for line in stderr.splitlines() if line.strip()]
    evidence = Evidence(command=" ".join(done.args), exit_status=done.returncode, stderr="\n".join(lines[-20:]))

    skipped = _parse_skipped(stderr)
    _reject_skipped_sources(sources, skipped, evidence)
    if done.returncode:
        message = f"ansible-inventory failed: {_find_error(lines)}"
        raise InventoryError(message, file=shown_sources, hint="see -v", evidence=evidence)

    try:
        data = documents.parse_ansible_json(done.stdout.decode("utf-8"))
    except ValueError, RecursionError:
        raise InventoryError("ansible-inventory did not return JSON", file=shown_sources, evidence=evidence) from None
    if not isinstance(data, dict):
        raise InventoryError("ansible-inventory did not return an inventory", file=shown_sources, evidence=evidence)
    return data, skipped, _list_other_warnings(lines)


def _run_ansible_inventory(
    sources: Sequence[Path], shown_sources: str, options: Sequence[str]
) -> subprocess.CompletedProcess[bytes]:
    """Run `ansible-inventory --list`. Raises InventoryError, about `shown_sources`, if it does not run to its end."""
    ansible = find()
    if ansible is None:
        raise InventoryError(
            "only Ansible can read this inventory, and ansible-inventory is not installed",
            file=shown_sources,
            hint="install ansible-core, or write a plain YAML or INI inventory",
        )

    argv = [*command(ansible), "--list", "--output=/dev/stdout", *options]  # without --output, it is redacted
    if not ansible_cfg.trusted_cwd():
        # Everyone may write to the working directory, or it is gone. Ansible must not read group_vars from there.
        argv += ["--playbook-dir", os.devnull]
    for source in sources:
        argv += ["-i", os.path.abspath(source)]
    environment = {
        **os.environ,
        # Skip unreadable files in directories. `_reject_skipped_sources` checks the sources themselves.
        "ANSIBLE_INVENTORY_ANY_UNPARSED_IS_FAILED": "false",
        # But fail if Ansible can read nothing at all.
        "ANSIBLE_INVENTORY_UNPARSED_FAILED": "true",
        "ANSIBLE_NOCOLOR": "true",
        "ANSIBLE_DEPRECATION_WARNINGS": "false",
    }

    try:
        return subprocess.run(
            argv, stdin=subprocess.DEVNULL, capture_output=True, timeout=TIMEOUT, check=False, env=environment
        )
    except subprocess.TimeoutExpired:
        raise InventoryError(f"ansible-inventory timed out after {TIMEOUT:.0f} s", file=shown_sources) from None
    except OSError as error:
        raise InventoryError(f"cannot run {ansible}: {error.strerror}", file=shown_sources) from None


def _reject_skipped_sources(sources: Sequence[Path], skipped: Mapping[str, str], evidence: Evidence) -> None:
    """Raise InventoryError if Ansible has skipped a whole source, and not only a file in a directory.

    `skipped` has the reason for each skipped path. `evidence` describes Ansible's run, and is attached to the error.
    """
    for source in sources:
        path = os.path.abspath(source)
        if path not in skipped:
            continue
        reason = skipped[path]
        if not reason:  # a directory has no reason of its own, but its files do
            file_reasons = [f"{file}: {cause}" for file, cause in skipped.items() if file != path]
            reason = file_reasons[0] if file_reasons else "no inventory found"
        raise InventoryError(f"ansible-inventory failed: {reason}", file=str(source), hint="see -v", evidence=evidence)


def _find_error(lines: Sequence[str]) -> str:
    """Return the first error in Ansible's error output, or else its last line."""
    for line in lines:
        if line.startswith(("[ERROR]", "ERROR!")):
            return clean(line, 300)
    return clean(lines[-1], 300) if lines else "no message"


def _list_other_warnings(lines: Sequence[str]) -> list[str]:
    """Return the warnings in Ansible's error output that are not about skipped files."""
    warnings = []
    for line in lines:
        is_about_skipped_file = _PLUGIN_FAILED.match(line) or line.startswith(f"{_WARNING}Unable to parse ")
        if line.startswith(_WARNING) and not is_about_skipped_file:
            warnings.append("Ansible: " + line.removeprefix(_WARNING))
    return warnings


def list_hosts(sources: Sequence[Path], pattern: str) -> list[str]:
    """Return the hosts that ansible-playbook's `--limit` selects. Raises UsageError."""
    ansible = find("ansible")
    if ansible is None:
        raise UsageError("ansible is not installed", hint="install ansible-core: `pip install ansible-core`")

    # `all` does not include the implicit host `localhost`, so that is named too.
    argv = [*command(ansible), "all,localhost", "--list-hosts", f"--limit={pattern}"]
    for source in sources:
        argv += ["-i", os.path.abspath(source)]
    environment = {
        **os.environ,
        "ANSIBLE_NOCOLOR": "true",
        "ANSIBLE_HOST_PATTERN_MISMATCH": "error",
        "LC_ALL": "C.UTF-8",
    }
    done = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, check=False, env=environment)

    if done.returncode:
        reason = done.stderr[-300:]
        if match := re.search(rb"(?:\[ERROR\]:|ERROR!) (.*)", done.stderr):
            # Ansible may say that it is "ignoring" a pattern without a match, although it has stopped.
            reason = match[1].replace(b", ignoring", b"")
        raise UsageError(f"invalid --limit: {clean(reason, 300)}")
    # Ansible prints a heading, and then each host indented by four spaces.
    hosts = re.findall(r"^    (\S.*)", os.fsdecode(done.stdout), re.M)
    if not any(REDACTED in host for host in hosts):
        return hosts

    document, _, _ = list_inventory(sources, f"--limit={pattern}")
    names = {name for group in document.values() for name in group.get("hosts", ())}
    if len(names) < len(hosts):  # ansible-inventory leaves out the implicit host
        names.add("localhost")
    return sorted(names)


def _parse_skipped(stderr: str) -> dict[str, str]:
    """Return the reason for each source or file that Ansible could not read, by its path.

    Ansible prints a warning for each plugin that has failed, and then one that names the path. The reason is that of
    the first plugin that really tried; later plugins only guess.
    """
    reasons: dict[str, str] = {}
    first_reason = ""
    for message in _MESSAGE_START.split(stderr):
        first_paragraph = message.split("\n\n")[0]
        text = " ".join(first_paragraph.split())  # older versions of Ansible break lines
        if match := _SOURCE_SKIPPED.fullmatch(text):
            reasons[match["source"]] = clean(first_reason, 300).rstrip(".")
            first_reason = ""
        elif match := _PLUGIN_FAILED.match(text):
            has_tried = "no root 'plugin' key" not in text  # the plugin `auto` says that about any plain inventory
            if has_tried and not first_reason:
                first_reason = text[match.end() :]
    return reasons
