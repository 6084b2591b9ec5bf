"""Finds what playbooks and reboots would take away from a node, and what would stop them, before anything changes.

A "loss" is something that works now and would not work afterwards, such as an open port or a login. Only "shipped"
playbooks are examined: those that come with gridtui. Each of them runs one role of the same name.

`select_roles` says what to examine. `build_scripts` builds scripts for root from losses.sh and the roles' own scripts.
`find_losses` reads their output, the "facts": the text of each section by the section's name. Each check gets the
facts and the role's variables, and yields pairs: what is lost, and how to keep it (or "").

This needs a root shell but neither Ansible nor Python on the node, so that it also works before provisioning. A
variable that only Ansible can evaluate counts as unset, which can make the report too long but not too short.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

from .._base.fanout import Fold
from .._base.scripts import read_stripped_script
from ..errors import UsageError
from ..model import Node, clean
from ..monitor.probes.shell import read_compact
from ..ssh import quote
from . import undo_preview, uses
from .account_script import list_people, read_account_functions
from .catalogue import shipped
from .losses_firewall import check_firewall, tolerates_other_firewall
from .losses_ssh import check_ssh
from .losses_users import check_users_undo
from .model import Playbook, PlaybookLoss

_INSPECTED = ("ssh", "firewall", "updates")
"""The roles that can take away more than edits. Each has a function `inspect_ROLE` in losses.sh."""
_UNDO = "undo "
"""In front of a role's name, it stands for the undo of that role."""
_UNDO_USERS = _UNDO + "users"
"""The role `users` undoes itself, from a file of its own. All others are undone by the role `record`."""
_NEEDS_ANSIBLE = re.compile(r"\{[{%]|<vault>")
"""A value that only Ansible can evaluate: a template, or an encrypted value."""


def select_roles(playbooks: Sequence[Playbook], variables: Mapping[str, Any]) -> list[str]:
    """Return what to examine: `NAME` or `undo NAME` for each shipped playbook, and `reboot` if any playbook reboots."""
    # `gridtui_undo` undoes all playbooks of the run. A variable such as `ssh_state: absent` undoes a single one.
    is_undo = bool(variables.get("gridtui_undo"))
    roles = []
    for playbook in playbooks:
        path = playbook.path.resolve()
        if path.parent != shipped().resolve():
            continue  # the user's own playbook
        name = path.stem
        if is_undo or variables.get(f"{name}_state") == "absent":
            roles.append(_UNDO + name)
        elif name != "reboot":  # that one is added below, once for all playbooks that reboot
            roles.append(name)

    if not is_undo and any(playbook.reboots for playbook in playbooks):
        roles.append("reboot")
    return roles


def _list_applied(roles: Sequence[str]) -> list[str]:
    """Return those of the selected roles that are to be applied, and so may overwrite edited files."""
    return [role for role in roles if role != "reboot" and not role.startswith(_UNDO)]


def _list_undone(roles: Sequence[str]) -> list[str]:
    """Return the names of those selected roles that the role `record` is to undo."""
    return [role.removeprefix(_UNDO) for role in roles if role.startswith(_UNDO) and role != _UNDO_USERS]


def build_scripts(roles: Sequence[str], variables: Mapping[str, Any]) -> list[str]:
    """Return the scripts for root whose joined output `find_losses` reads. `roles` come from `select_roles`.

    The searches for uses and for accounts are scripts of their own, because together they are too long for a command.
    """
    scripts = [build_script(roles, variables)]
    if "reboot" in roles:
        scripts.append(f"PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin\necho '== uses'\n{uses.build_script()}")
    if "ssh" in roles:
        functions = read_account_functions(list_people(variables.get("gridtui_users")))
        scripts.append(functions + read_stripped_script(Path(__file__).with_name("losses_ssh.sh")))
    return scripts


def build_script(roles: Sequence[str], variables: Mapping[str, Any]) -> str:
    """Return the script that collects all facts but the uses and the accounts.

    The script begins with losses.sh, which defines `begin_section NAME` and the functions `inspect_...`. It then calls
    the functions that the roles need. The roles `firewall` and `reboot` also have scripts of their own. With the
    argument `look`, these only print the node's state.
    """
    losses_sh = read_stripped_script(Path(__file__).with_suffix(".sh"))
    lines = [losses_sh, "exec 2>/dev/null </dev/null"]

    if "firewall" in roles:
        table = str(_read_settings("firewall", variables)["table"])  # the name of gridtui's nftables table
        lines.append(_embed_role_script("firewall", "look", table))  # it prints its own sections
    if "reboot" in roles:
        # next_boot.sh has functions for the role's script. Joined lines need fewer escapes on their way to the node.
        lines += ["begin_section reboot", read_compact("next_boot.sh"), _embed_role_script("reboot", "look")]

    undone = _list_undone(roles)
    if undone:
        preview = undo_preview.build_script(undone, variables)
        # If the preview fails, the whole script exits. The section `end` is then missing, which shows the failure.
        lines += ["begin_section undo", f"(\n{preview}\n) || exit"]
    if _UNDO_USERS in roles:
        lines.append("inspect_users")

    applied = _list_applied(roles)
    if applied:
        lines.append(undo_preview.read_shared_functions())  # they find the files that people have edited
        lines.append("inspect_edits " + quote(*applied))
    lines += [f"inspect_{role}" for role in roles if role in _INSPECTED]

    lines.append("begin_section end")  # shows that the answer is complete
    return "\n".join(lines)


def _embed_role_script(role: str, *arguments: str) -> str:
    """Return shell code that runs a role's own script with these arguments, in a subshell."""
    script = read_stripped_script(shipped() / f"roles/{role}/files/{role}.sh")
    return "\n".join(["(", "set -- " + quote(*arguments), script, ")"])


def find_losses(
    node: Node, roles: Sequence[str], variables: Mapping[str, Any], output: bytes, logins: Sequence[str]
) -> list[PlaybookLoss]:
    """Return a node's losses, given the output of the scripts. Raises UsageError if a playbook would refuse.

    `logins` are the accounts with the controller's key. The first is the one that runs the playbooks.
    """
    facts = _parse_sections(output)
    lacks_accounts = "ssh" in roles and "accounts_end" not in facts
    if "end" not in facts or lacks_accounts:
        return [describe_failure(node, roles, "the node's answer is incomplete")]

    losses = _find_undo_losses(node, _list_undone(roles), facts["undo"])
    for role in roles:
        name = role.removeprefix(_UNDO)
        try:
            findings = [*_check_edits(role, facts), *_check_role(role, variables, facts, logins)]
        except UsageError as error:
            raise UsageError(clean(f"{name}: {error}; nothing was changed")) from None
        except ValueError, TypeError, KeyError, AttributeError:
            losses.append(describe_failure(node, [name], "a variable or the node's answer is invalid"))
        else:
            losses += [PlaybookLoss(node.name, name, clean(what), clean(keep)) for what, keep in findings]
    return losses


def _check_edits(role: str, facts: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield one loss if the role would overwrite files that people have edited. The node has listed their paths."""
    paths = facts[f"edits_{role}"].splitlines()
    if paths:
        what = undo_preview.LOST_EDITS.format(", ".join(paths))
        yield f"overwrites {what}", "move them to the playbook's variables, or to a file of your own"


def _check_role(
    role: str, variables: Mapping[str, Any], facts: Mapping[str, str], logins: Sequence[str]
) -> Iterable[tuple[str, str]]:
    """Run the check that is specific to a role. Most roles have none."""
    if role == _UNDO_USERS:
        return check_users_undo(facts, login=logins[0])
    if role == "ssh":
        return check_ssh(_read_settings(role, variables), facts, logins)
    if role == "firewall":
        return check_firewall(_read_settings(role, variables), facts)
    if role == "updates":
        return _check_updates(_read_settings(role, variables), facts)
    if role == "reboot":
        return _check_reboot(_read_settings(role, variables), facts)
    return ()


def find_other_firewall(variables: Mapping[str, Any], output: bytes) -> str:
    """Return the name of a firewall because of which the role `firewall` would refuse the node, or ""."""
    if tolerates_other_firewall(_read_settings("firewall", variables)):
        return ""
    # The section `others` has a line for each other firewall that is active on the node.
    facts = _parse_sections(output)
    first_firewall = facts["others"].partition("\n")[0]
    return clean(first_firewall, 100)


def _parse_sections(output: bytes) -> Mapping[str, str]:
    """Split the script's output at its `== NAME` lines. A section that is missing reads as ""."""
    # This gives the text before the first section, and then names and texts in turn.
    parts = re.split(r"^== (\w+)$", output.decode("utf-8", "replace"), flags=re.M)
    names = parts[1::2]
    texts = [text.strip() for text in parts[2::2]]
    return defaultdict(str, zip(names, texts, strict=True))


def describe_failure(node: Node, roles: Sequence[str], reason: str) -> PlaybookLoss:
    """Return the loss that stands for a node which could not be examined."""
    return PlaybookLoss(node.name, ", ".join(roles), clean(f"cannot tell what is lost: {reason.strip()}"))


def format_losses(losses: Iterable[PlaybookLoss], fold: Fold) -> list[str]:
    """Return one line for each distinct loss, with its nodes. `fold` shortens a list of names, as to `web[1-3]`."""
    nodes_by_loss: dict[tuple[str, str, str], list[str]] = {}
    for loss in losses:
        nodes_by_loss.setdefault((loss.playbook, loss.what, loss.keep), []).append(loss.node)

    lines = []
    for (playbook, what, keep), nodes in nodes_by_loss.items():
        line = f"{fold(nodes)}: {playbook}: {what}"
        if keep:
            line += f"; keep: {keep}"
        lines.append(line)
    return lines


# ---- a role's variables


@cache
def _load_defaults(role: str) -> dict[str, Any]:
    """Return the default values of a shipped role's variables."""
    import yaml

    path = shipped() / f"roles/{role}/defaults/main.yml"
    return dict(yaml.safe_load(path.read_text("utf-8")))


def _read_settings(role: str, variables: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of a role's variables, by their names without the role's prefix: `group` for `ssh_group`.

    A variable that only Ansible can evaluate gets its default, and its name is listed under the extra key `unknown`.
    The extra key `people` has the names in `gridtui_users`.
    """
    settings: dict[str, Any] = {"unknown": set(), "people": list_people(variables.get("gridtui_users"))}
    for name, default in _load_defaults(role).items():
        short_name = name.removeprefix(f"{role}_")
        if name in variables and _NEEDS_ANSIBLE.search(str(variables[name])):
            settings["unknown"].add(short_name)
            value = default
        else:
            value = _convert_like(default, variables.get(name, default))

        uses_default = value is default  # the variable is not set, or only Ansible can evaluate it
        if name == "ssh_users" and uses_default:
            # The default is `["{{ gridtui_grid_user | default('grid') }}"]`. Evaluate that template here.
            value = [str(variables.get("gridtui_grid_user", "grid"))]
        settings[short_name] = value
    return settings


def _convert_like(default: object, value: Any) -> Any:
    """Convert text such as `yes` or `a, b` to a boolean or a list, if the variable's default has that type."""
    if isinstance(default, bool):
        return str(value).lower() in ("true", "yes", "on", "1")
    if isinstance(default, list) and isinstance(value, str):
        return value.replace(",", " ").split()
    return value


# ---- undo


def _find_undo_losses(node: Node, roles: Sequence[str], output: str) -> list[PlaybookLoss]:
    """Return what the undo of these roles takes away, given the output of undo_preview.sh.

    Raises UsageError if the undo would refuse to start.
    """
    preview = undo_preview.parse_preview(output)
    if preview.refusal:
        raise UsageError(f"cannot undo: {preview.refusal}; nothing was changed")

    playbooks = ", ".join(roles)
    # Each protection is a phrase such as "the stricter kernel settings". Only a role that was applied has given one.
    protections = undo_preview.list_protections(preview.applied)
    losses = [PlaybookLoss(node.name, playbooks, f"loses {protection}") for protection in protections]

    packages = ", ".join(preview.removed_packages)
    if packages:
        what = f"removes the packages {packages}, with their data and logs"
        losses.append(PlaybookLoss(node.name, playbooks, what, keep="gridtui_remove_packages: false"))

    for account, home in preview.removed_accounts.items():
        what = (
            f"removes the account {account}; its logins, cron jobs and services stop; "
            f"anyone's files in {home} move to /var/backups/gridtui, or to gridtui-backups beside that home; "
            "those that cannot move, and all outside the home, pass to whoever gets the same uid"
        )
        losses.append(PlaybookLoss(node.name, playbooks, what))

    for what, keep in preview.list_losses():
        losses.append(PlaybookLoss(node.name, playbooks, f"removes {what}", keep))
    return losses


# ---- updates


def _check_updates(settings: Mapping[str, Any], facts: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield what the role `updates` changes about the node's own updates. Raises UsageError if it would refuse.

    Three sections of the facts count. `systemd` is not empty if the node runs systemd, and `reboots` if apt or dnf
    reboots it after updates. `masked` lists those of their timers that someone has masked.
    """
    if not facts["systemd"]:
        raise UsageError("the node has no systemd for the timers")
    if facts["reboots"] and not settings["reboot_at"]:
        yield "turns off automatic reboots after updates", 'updates_reboot_at: "*-*-* 04:00:00"'
    if facts["masked"]:
        timers = ", ".join(facts["masked"].split())
        yield f"starts {timers}, which somebody had masked", "leave the node out with -x"


# ---- reboot


def _check_reboot(settings: Mapping[str, Any], facts: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield who uses the node, and why it might not come back as it was. Yield nothing if it will not reboot.

    The section `reboot` has the line `why=REASON` if the node needs a reboot, and otherwise just `why=`. It has the
    line `no_gpu=KERNEL` if the next kernel lacks the GPU's module.
    """
    report = facts["reboot"]
    needs_reboot = "why=" not in report.splitlines()  # no line is exactly `why=`
    # `reboot_force` reboots every node. If only Ansible can evaluate that variable, assume that it is true.
    may_be_forced = settings["force"] or "force" in settings["unknown"]
    if not needs_reboot and not may_be_forced:
        return

    for use in uses.parse_uses(facts["uses"]):
        yield str(use), ""
    for warning in (find_passphrase_warning(report), find_broken_packages(report)):
        if warning:
            yield warning, ""
    if match := re.search(r"^no_gpu=(\S+)", report, re.M):
        kernel = clean(match[1], 100)
        # `gridtui reboot` uses the same words, and recognises by them what its plan has already shown.
        yield f"would boot without its GPU: the kernel {kernel} lacks the module", ""


def find_broken_packages(output: str) -> str:
    """Return a warning about half-installed packages, given the output of `reboot.sh look`; "" if there are none."""
    # The line is `broken=PACKAGE...`, with nothing after the `=` if all is well.
    match = re.search(r"^broken=(.*\S)", output, re.M)
    if not match:
        return ""
    packages = clean(match[1], 200)
    return f"may not boot, because dpkg has not configured {packages}"


def find_passphrase_warning(output: str) -> str:
    """Return a warning about disks that ask for a passphrase at boot, given the output of `reboot.sh look`; or ""."""
    # The line is `passphrase=DEVICE...`, with nothing after the `=` if there is no such disk.
    match = re.search(r"^passphrase=(.*\S)", output, re.M)
    if not match:
        return ""
    devices = clean(match[1])
    return f"will wait for the disk passphrase of {devices}, and stay down until someone types it"
