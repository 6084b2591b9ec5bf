"""Options of `playbook run` that have ansible-playbook's names and meanings."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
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
    """Return the arguments for `PlaybookPlan`."""

    def split(name: str) -> tuple[str, ...]:
        return tuple(tag.strip() for text in values[name] for tag in text.split(",") if tag.strip())

    return {
        "tags": split("tags"),
        "skip_tags": split("skip_tags"),
        "start_at_task": values["start_at_task"] or "",
        "become": values["become"],
        "user": values["user"] or "",
    }


def _check_password_size(path: Path) -> None:
    """Ansible reads without a limit. Pipes and terminals are left to it, because they can be read only once."""
    try:
        inputs.check_size(path.stat().st_size)
        if path.is_char_device():
            with path.open("rb") as device:
                if not device.isatty():
                    inputs.read_limited(device)
    except OSError as error:
        raise UsageError(f"cannot read the vault password file {path}: {error.strerror}") from None


def apply_vault_options(values: Mapping[str, Any]) -> None:
    """Put the passwords' places into the environment, where both the inventory's loader and Ansible find them. Raises UsageError."""
    from ..inventory import ansible_cfg

    given = [text.partition("@")[::2] if "@" in text else ("default", text) for text in values["vault_id"]]
    given += [("default", path) for path in values["vault_password_file"]]
    given += [("default", "prompt")] * values["ask_vault_pass"]
    identities = []
    for label, path in given:
        if path == "prompt":
            name = f"vault password{f' ({label})' * (label != 'default')}"
            if sys.platform != "linux":
                raise UsageError(
                    "asking for a vault password needs Linux, because it would have to be written to a disk",
                    hint="use --vault-password-file with a script that prints it, for example from the keychain",
                )
            file = click.get_current_context().with_resource(platform.open_unnamed_file())
            os.fchmod(file.fileno(), 0o600)  # Ansible would run an executable file
            os.write(file.fileno(), passwords.ask_password(name, name, "use --vault-password-file FILE").encode())
            place = f"/proc/{os.getpid()}/fd/{file.fileno()}"
        elif not os.path.exists(place := os.path.abspath(os.path.expanduser(path))):
            raise UsageError(f"cannot read the vault password file {path}: no such file")
        else:
            _check_password_size(Path(place))
        identities.append(f"{label}@{place}")
    if identities:
        known = ansible_cfg.read_setting("defaults", "vault_identity_list", "ANSIBLE_VAULT_IDENTITY_LIST")[0]
        os.environ["ANSIBLE_VAULT_IDENTITY_LIST"] = ",".join(filter(None, [known, *identities]))
