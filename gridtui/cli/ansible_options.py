"""Options of `playbook run` that have ansible-playbook's names and meanings."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from .._base import inputs, platform
from ..errors import UsageError
from . import passwords
from .base import combine_options

add_options = combine_options(
    click.option("-l", "--limit", metavar="PATTERN", help="Select nodes with an Ansible pattern, e.g. `web:!web3`."),
    click.option("-t", "--tags", multiple=True, metavar="TAGS", help="Run only tasks with one of these tags."),
    click.option("--skip-tags", multiple=True, metavar="TAGS", help="Skip tasks with one of these tags."),
    click.option("--start-at-task", metavar="NAME", help="Skip the tasks before this one."),
    click.option("-b", "--become", is_flag=True, help="Run tasks as root."),
    click.option("-u", "--user", metavar="NAME", help="Log in as NAME where the inventory names no user."),
    click.option("--vault-id", multiple=True, metavar="[LABEL@]FILE", help="Use this vault password file or program."),
    click.option(
        "--vault-password-file",
        "--vault-pass-file",
        multiple=True,
        metavar="FILE",
        help="The same, without a label.",
    ),
    click.option("-J", "--ask-vault-pass", "--ask-vault-password", is_flag=True, help="Ask for the vault password."),
)


def build_plan_fields(values: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the values of these options to arguments for `PlaybookPlan`."""
    return {
        "tags": _split_tags(values["tags"]),
        "skip_tags": _split_tags(values["skip_tags"]),
        "start_at_task": values["start_at_task"] or "",
        "become": values["become"],
        "user": values["user"] or "",
    }


def _split_tags(texts: Sequence[str]) -> tuple[str, ...]:
    """Return the tags of a repeated option: `-t a,b -t c` gives a, b and c."""
    tags = [tag.strip() for tag in ",".join(texts).split(",")]
    return tuple(tag for tag in tags if tag)


def _check_password_size(path: Path) -> None:
    """Raise UsageError if a password file is too large, as /dev/zero is. Ansible would read it without a limit.

    Pipes and terminals are not checked, because they can be read only once.
    """
    try:
        inputs.check_size(path.stat().st_size)
        # A device reports no size, so it must be read to find out.
        if path.is_char_device():
            with path.open("rb") as device:
                if not device.isatty():
                    inputs.read_limited(device)
    except OSError as error:
        raise UsageError(f"cannot read the vault password file {path}: {error.strerror}") from None


def apply_vault_options(values: Mapping[str, Any]) -> None:
    """Add the files with vault passwords to ANSIBLE_VAULT_IDENTITY_LIST. Raises UsageError.

    `values` are the command's options by name. If they request a prompt, it is shown now. Both the
    inventory's loader and Ansible read that variable, which looks like `default@/home/ann/pass,prod@/etc/pass`.
    """
    from ..inventory import ansible_cfg

    identities = []
    for label, source in _list_vault_sources(values):
        path = _ask_vault_password(label) if source == "prompt" else _find_password_file(source)
        identities.append(f"{label}@{path}")
    if not identities:
        return

    # Keep the user's own list. The variable that we set would hide the one in ansible.cfg.
    configured, _origin, _directory = ansible_cfg.read_setting(
        section="defaults", key="vault_identity_list", variable="ANSIBLE_VAULT_IDENTITY_LIST"
    )
    if configured:
        identities.insert(0, configured)
    os.environ["ANSIBLE_VAULT_IDENTITY_LIST"] = ",".join(identities)


def _list_vault_sources(values: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return the label and the source of each vault password in the options. A source is a file, or `prompt`."""
    sources = []
    for vault_id in values["vault_id"]:
        if "@" in vault_id:
            label, source = vault_id.split("@", 1)
            sources.append((label, source))
        else:
            sources.append(("default", vault_id))
    sources += [("default", path) for path in values["vault_password_file"]]
    if values["ask_vault_pass"]:
        sources.append(("default", "prompt"))
    return sources


def _ask_vault_password(label: str) -> str:
    """Ask for a vault password, and return a path from which it can be read until the command ends.

    The password stays in memory, in a file that has no name.
    """
    if sys.platform != "linux":
        raise UsageError(
            "asking for a vault password needs Linux, because it would have to be written to a disk",
            hint="use --vault-password-file with a script that prints it, for example from the keychain",
        )
    file = click.get_current_context().with_resource(platform.open_unnamed_file())
    os.fchmod(file.fileno(), 0o600)  # Ansible would run an executable file

    name = "vault password" if label == "default" else f"vault password ({label})"
    password = passwords.ask_password(name, question=name, hint="use --vault-password-file FILE")
    os.write(file.fileno(), password.encode())
    return f"/proc/{os.getpid()}/fd/{file.fileno()}"


def _find_password_file(path: str) -> str:
    """Return the absolute path of a password file. Raises UsageError if it is missing or too large."""
    absolute_path = os.path.abspath(os.path.expanduser(path))
    if not os.path.exists(absolute_path):
        raise UsageError(f"cannot read the vault password file {path}: no such file")
    _check_password_size(Path(absolute_path))
    return absolute_path
