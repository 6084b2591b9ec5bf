"""What shipped playbooks and reboots would take away from a node, and what would stop them, found before anything changes.

It needs a root shell but neither Ansible nor Python on the node, so that it also works before provisioning. A variable that only Ansible
can evaluate counts as unset, which can make the report too long but not too short.
"""

from __future__ import annotations

import fnmatch
import ipaddress
import json
import re
import runpy
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from .._base.fanout import Fold
from ..errors import UsageError
from ..model import Node, clean
from ..ssh import quote
from . import undo_preview, uses
from .catalogue import shipped
from .model import Playbook, PlaybookLoss

_INSPECTED = ("ssh", "firewall", "updates")
"""The roles that can take away more than edits. Each has a function in losses.sh."""
_UNDO = "undo "
"""In front of a role's name, it stands for the undo of that role."""
_UNDO_USERS = _UNDO + "users"
"""It has a record of its own."""
NO_SHELLS = ("nologin", "false", "sync", "halt", "shutdown")
_ADMIN_GROUPS = ("root", "sudo", "wheel", "admin")
_SSHD_KEYS = (
    "passwordauthentication",
    "kbdinteractiveauthentication",
    "permitrootlogin",
    "x11forwarding",
    "authorizedkeysfile",
)
"""What every release of sshd prints. Lists such as AllowUsers appear only if they are set."""
_DHCP_CLIENTS = (68, 546)
_TUNNELS = ("the kernel", "tailscaled", "zerotier-one", "wireguard-go", "openvpn", "mosh-server", "nebula")
"""Programs whose UDP ports in the range for clients are servers."""
_PUBLISHERS = ("docker-proxy", "conmon")
_SERVICES = {("udp", 5353): " (NAME.local)"}


def select_roles(playbooks: Sequence[Playbook], variables: Mapping[str, Any]) -> list[str]:
    """Return what to examine: the shipped playbooks or their undo, and `reboot` for any that reboots."""
    names = [path.stem for playbook in playbooks if (path := playbook.path.resolve()).parent == shipped().resolve()]
    is_undo = bool(variables.get("gridtui_undo"))
    roles = []
    for name in names:
        if is_undo or variables.get(f"{name}_state") == "absent":
            roles.append(_UNDO + name)
        elif name != "reboot":
            roles.append(name)
    if not is_undo and any(playbook.reboots for playbook in playbooks):
        roles.append("reboot")
    return roles


def _list_applied(roles: Sequence[str]) -> list[str]:
    return [role for role in roles if role != "reboot" and not role.startswith(_UNDO)]


def _list_undone(roles: Sequence[str]) -> list[str]:
    """Return those that the role `record` undoes."""
    return [role.removeprefix(_UNDO) for role in roles if role.startswith(_UNDO) and role != _UNDO_USERS]


def build_script(roles: Sequence[str], variables: Mapping[str, Any]) -> str:
    """Return the script for root whose output `find_losses` reads."""
    lines = [Path(__file__).with_suffix(".sh").read_text("utf-8"), "exec 2>/dev/null </dev/null"]
    if "firewall" in roles:
        table = quote(str(_read_settings("firewall", variables)["table"]))
        lines += ["(", f"set -- look {table}", (shipped() / "roles/firewall/files/firewall.sh").read_text("utf-8"), ")"]
    if "reboot" in roles:
        look = (shipped() / "roles/reboot/files/reboot.sh").read_text("utf-8")
        lines += ["section reboot", "(", "set -- look", look, ")", "section uses", uses.build_script()]
    undone = _list_undone(roles)
    if undone:
        lines += ["section undo", "(", undo_preview.build_script(undone, variables), ") || exit"]
    if _UNDO_USERS in roles:
        lines.append("inspect_users")
    applied = _list_applied(roles)
    if applied:
        lines += [undo_preview.read_shared_functions(), f"inspect_edits {quote(*applied)}"]
    lines += [f"inspect_{role}" for role in roles if role in _INSPECTED]
    return "\n".join([*lines, "section end"])


def find_losses(
    node: Node, roles: Sequence[str], variables: Mapping[str, Any], output: bytes, logins: Sequence[str]
) -> list[PlaybookLoss]:
    """Read the script's output. Raises UsageError if a playbook would refuse.

    `logins` are the accounts with the controller's key. The first is the one that runs the playbooks.
    """
    facts = _parse_sections(output)
    if "end" not in facts:
        return [describe_failure(node, roles, "the node's answer is incomplete")]
    losses = _find_undo_losses(node, _list_undone(roles), facts["undo"])
    for role in roles:
        name = role.removeprefix(_UNDO)
        try:
            warnings = [*_check_edits(role, facts), *_check_role(role, variables, facts, logins)]
        except UsageError as error:
            raise UsageError(clean(f"{name}: {error}; nothing was changed")) from None
        except (ValueError, TypeError, KeyError, AttributeError):
            losses.append(describe_failure(node, [name], "a variable or the node's answer is invalid"))
        else:
            losses += [PlaybookLoss(node.name, name, clean(what), clean(keep)) for what, keep in warnings]
    return losses


def _check_edits(role: str, facts: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    paths = facts[f"edits_{role}"].splitlines()
    if paths:
        what = undo_preview.LOST_EDITS.format(", ".join(paths))
        yield f"overwrites {what}", "move them to the playbook's variables, or to a file of your own"


def _check_role(
    role: str, variables: Mapping[str, Any], facts: Mapping[str, str], logins: Sequence[str]
) -> Iterable[tuple[str, str]]:
    if role == _UNDO_USERS:
        return _check_users(facts, logins[0])
    if role == "ssh":
        return _check_ssh(_read_settings(role, variables), facts, logins)
    if role in _CHECKS:
        return _CHECKS[role](_read_settings(role, variables), facts)
    return ()


def find_other_firewall(variables: Mapping[str, Any], output: bytes) -> str:
    """Return the name of a firewall because of which the role `firewall` would refuse the node, or ""."""
    settings = _read_settings("firewall", variables)
    is_wanted = settings["beside"] or "beside" in settings["unknown"]
    return "" if is_wanted else clean(_parse_sections(output)["others"].partition("\n")[0], 100)


def _parse_sections(output: bytes) -> Mapping[str, str]:
    parts = re.split(r"^== (\w+)$", output.decode("utf-8", "replace"), flags=re.M)
    return defaultdict(str, zip(parts[1::2], map(str.strip, parts[2::2]), strict=True))


def describe_failure(node: Node, roles: Sequence[str], reason: str) -> PlaybookLoss:
    return PlaybookLoss(node.name, ", ".join(roles), clean(f"cannot tell what is lost: {reason.strip()}"))


def format_losses(losses: Iterable[PlaybookLoss], fold: Fold) -> list[str]:
    """Return one line for each distinct loss, with its nodes."""
    groups: dict[tuple[str, str, str], list[str]] = {}
    for loss in losses:
        groups.setdefault((loss.playbook, loss.what, loss.keep), []).append(loss.node)
    return [
        f"{fold(nodes)}: {playbook}: {what}" + f"; keep: {keep}" * bool(keep)
        for (playbook, what, keep), nodes in groups.items()
    ]


@cache
def _load_defaults(role: str) -> dict[str, Any]:
    import yaml

    return dict(yaml.safe_load((shipped() / f"roles/{role}/defaults/main.yml").read_text("utf-8")))


def _read_settings(role: str, variables: Mapping[str, Any]) -> dict[str, Any]:
    """Return the role's variables without its prefix. `unknown` has those that only Ansible can evaluate."""
    settings: dict[str, Any] = {"unknown": set(), "people": _list_people(variables.get("gridtui_users"))}
    for name, default in _load_defaults(role).items():
        value = variables.get(name, default)
        short = name.removeprefix(f"{role}_")
        if name in variables and re.search(r"\{[{%]|<vault>", str(value)):
            value = default
            settings["unknown"].add(short)
        elif isinstance(default, bool):
            value = str(value).lower() in ("true", "yes", "on", "1")
        elif isinstance(default, list) and isinstance(value, str):
            value = value.replace(",", " ").split()
        if value is default and name == "ssh_users":
            value = [str(variables.get("gridtui_grid_user", "grid"))]
        settings[short] = value
    return settings


# ---- undo


def _find_undo_losses(node: Node, roles: Sequence[str], output: str) -> list[PlaybookLoss]:
    preview = undo_preview.parse_preview(output)
    if preview.refusal:
        raise UsageError(f"cannot undo: {preview.refusal}; nothing was changed")
    names = ", ".join(roles)
    protections = undo_preview.list_protections(preview.applied)
    losses = [PlaybookLoss(node.name, names, f"loses {protection}") for protection in protections]
    packages = ", ".join(preview.removed_packages)
    if packages:
        what = f"removes the packages {packages}, with their data and logs"
        losses.append(PlaybookLoss(node.name, names, what, "gridtui_remove_packages: false"))
    for account, home in preview.removed_accounts.items():
        what = (
            f"removes the account {account}; its logins, cron jobs and services stop; "
            f"anyone's files in {home} move to /var/backups/gridtui, or to gridtui-backups beside that home; "
            "those that cannot move, and all outside the home, pass to whoever gets the same uid"
        )
        losses.append(PlaybookLoss(node.name, names, what))
    return losses + [PlaybookLoss(node.name, names, f"removes {what}", keep) for what, keep in preview.list_losses()]


# ---- firewall


class _Listener(NamedTuple):
    program: str
    protocol: str
    port: int


def _check_firewall(settings: Mapping[str, Any], facts: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    planner = runpy.run_path(str(shipped() / "roles/firewall/filter_plugins/gridtui_firewall.py"))
    try:
        planner["validate"]({**settings, "beside": settings["beside"] or "beside" in settings["unknown"]}, facts)
    except planner["InvalidFirewall"] as error:
        raise UsageError(str(error)) from None
    if facts["tables"] and not facts["table"]:
        yield f"adds its rules to those of {', '.join(facts['tables'].splitlines())}; a packet must pass both", ""
    if facts["table"] and not facts["intact"]:
        yield "removes any rule that someone has added to gridtui's table by hand", "firewall_rules"
    rules = "\n".join(f"{item.get('proto', 'tcp')} dport {item['port']} accept" for item in settings["services"])
    before = facts["table"].partition("chain input {")[2].partition("\n\t}")[0]
    after = "\n".join([rules, *settings["rules"]])
    trusted = [
        link.ip
        for name, link in planner["parse_links"](facts["links"])
        if any(
            fnmatch.fnmatchcase(name, pattern) for pattern in (*settings["interfaces"], *settings["guests"], "gridtui0")
        )
    ]

    def opens(text: str, listener: _Listener) -> bool:
        lists = re.findall(rf"(?:{listener.protocol}|th) dport ([-{{}}0-9, ]+).*accept", text)
        return any(planner["includes_port"](ports, [listener.port]) for ports in lists)

    closed: dict[str, list[_Listener]] = {}
    for listener in sorted(set(_list_listeners(facts, trusted))):
        is_kept = opens(after, listener) or (listener.program in _PUBLISHERS and not settings["filter_published"])
        if not is_kept and (not facts["table"] or opens(before, listener)):
            closed.setdefault(listener.program, []).append(listener)
    for program, listeners in closed.items():
        ports = ", ".join(f"{port}/{protocol}{_SERVICES.get((protocol, port), '')}" for _, protocol, port in listeners)
        entries = ", ".join(
            f"{{port: {port}{', proto: udp' * (protocol == 'udp')}}}" for _, protocol, port in listeners
        )
        yield f"closes {ports} of {program} to all but the grid", f"firewall_services: [{entries}]"


def _list_listeners(facts: Mapping[str, str], trusted: Sequence[object]) -> Iterator[_Listener]:
    """Yield the sockets that other machines can reach and the firewall does not open by itself (proc(5), /proc/net/tcp)."""
    programs: dict[str, str] = {}
    for inode, name in re.findall(r"^(\d+) (.+)", facts["programs"], re.M):
        if programs.get(inode, "systemd") == "systemd":  # it holds the sockets that it activates
            programs[inode] = name
    first, last = map(int, facts["ephemeral"].split() or (32768, 60999))
    allowed = {
        "tcp": facts["ports"].split() + facts["login"].split()[3:],
        "udp": [*map(str, _DHCP_CLIENTS), facts["mesh_port"]],
    }
    for protocol, words, number, inode in re.findall(
        r"^(tcp|udp) (\w{8}|\w{32}):(\w{4}) (\d+)$", facts["sockets"], re.M
    ):
        # Each word is in the node's byte order, which is almost always ours.
        address = ipaddress.ip_address(
            b"".join(int(word, 16).to_bytes(4, sys.byteorder) for word in re.findall(".{8}", words))
        )
        address = getattr(address, "ipv4_mapped", None) or address
        program = programs.get(inode, "the kernel")
        port = int(number, 16)
        is_client = protocol == "udp" and first <= port <= last and program not in _TUNNELS
        if not (address.is_loopback or address in trusted or is_client or str(port) in allowed[protocol]):
            yield _Listener(program, protocol, port)


# ---- ssh


def explain_denial(sshd: Mapping[str, Sequence[str]], name: str, groups: Sequence[str]) -> str:
    """Return which of sshd's Allow and Deny lists keeps an account out from everywhere, or ""."""
    for kind, names in (("users", [name]), ("groups", groups)):
        allowed, denied = sshd.get(f"allow{kind}", ()), sshd.get(f"deny{kind}", ())
        if any(fnmatch.filter(names, pattern.removesuffix("@*")) for pattern in denied):
            return f"in sshd's Deny{kind.title()}"
        if allowed and not any(fnmatch.filter(names, pattern.partition("@")[0]) for pattern in allowed):
            return f"not in sshd's Allow{kind.title()} ({' '.join(allowed)})"
    return ""


def _list_people(value: Any) -> list[str]:
    """Return the names in `gridtui_users`, which the playbook `ssh` lets in."""
    if isinstance(value, Mapping):
        return list(map(str, value))
    return [str(entry.get("name")) for entry in value if isinstance(entry, Mapping)] if isinstance(value, list) else []


def _check_ssh(
    settings: Mapping[str, Any], facts: Mapping[str, str], logins: Sequence[str]
) -> Iterator[tuple[str, str]]:
    if facts["sshd_error"]:
        raise UsageError(f"sshd's configuration is already invalid: {facts['sshd_error']}")
    sshd: dict[str, list[str]] = defaultdict(list)
    for name, value in re.findall(r"^(\w+) (.+)", facts["sshd"], re.M):
        sshd[name] += value.split()
    if not sshd:
        yield "cannot tell what is lost: `sshd -T` printed nothing", ""
        return
    missing = [name for name in _SSHD_KEYS if name not in sshd]
    if missing:
        yield f"cannot tell what is lost: `sshd -T` did not print {', '.join(missing)}", ""
        return
    takes_passwords = "yes" in (*sshd["passwordauthentication"], *sshd["kbdinteractiveauthentication"])
    loses_passwords = takes_passwords and not settings["password_authentication"]
    restricts = settings["group"] and not any(
        sshd[f"{verb}{kind}"] for verb in ("allow", "deny") for kind in ("users", "groups")
    )
    root_login = {"False": "no", "True": "yes"}.get(str(settings["permit_root_login"]), settings["permit_root_login"])

    wanted = {name.lower(): str(value).lower() for name, value in settings["settings"].items()}
    loses_pam = sshd["usepam"] == ["yes"] and wanted.get("usepam") in ("no", "false")

    outside = []
    password_only = []
    weak = []
    locked = []
    for name, uid, shell, usable, groups, keys in (line.split(":") for line in facts["accounts"].splitlines()):
        has_key = bool(keys.strip()) or name in logins
        has_password = usable == "yes" and takes_passwords and Path(shell).name not in NO_SHELLS
        if uid == "0":
            has_password &= sshd["permitrootlogin"] == ["yes"]
            has_key &= sshd["permitrootlogin"] != ["no"]
        if not (has_key or has_password) or explain_denial(sshd, name, groups.split()):
            continue
        if uid == "0" and (root_login in ("no", "forced-commands-only") or (not has_key and root_login != "yes")):
            yield f"locks out {name}", f'ssh_permit_root_login: "{"prohibit-password" if has_key else "yes"}"'
        if (
            restricts
            and name not in (*logins, *settings["users"], *settings["people"])
            and {settings["group"], *_ADMIN_GROUPS}.isdisjoint(groups.split())
        ):
            outside.append(name)
        if not has_key and loses_passwords:
            password_only.append(name)
        if usable == "locked" and loses_pam:
            locked.append(name)
        sizes = [
            int(bits) if kind == "RSA" else 0 if kind == "DSA" else 2048
            for bits, kind in re.findall(r"(\d+)\((\S+)\)", keys)
        ]
        if sizes and max(sizes) < 2048 and sshd["requiredrsasize"] != ["2048"] and name not in logins:
            weak.append(name)
    if outside:
        users = ", ".join([*settings["users"], *outside])
        yield (
            f"locks out {', '.join(outside)} (not in the group {settings['group']}, sudo or wheel)",
            f"ssh_users: [{users}]",
        )
    if password_only:
        yield f"locks out {', '.join(password_only)} (a password, but no key)", "ssh_password_authentication: true"
    if weak:
        yield (
            f"locks out {', '.join(weak)} (only DSA or short RSA keys)",
            "a new key, or ssh_settings: {RequiredRSASize: 1024}",
        )
    if locked:
        yield (
            f"locks out {', '.join(locked)} (without PAM, a locked password also stops keys)",
            "ssh_settings: {UsePAM: true}",
        )
    if facts["directory"] and (restricts or loses_passwords):
        keep = ", ".join(['ssh_group: ""'] * bool(restricts) + ["ssh_password_authentication: true"] * loses_passwords)
        yield f"may lock out accounts from {facts['directory'].split()[0]}, which cannot be listed", keep
    chosen = [name.lower() for name in (*settings["settings"], *settings["tuning"])]
    if facts["xauth"] and sshd["x11forwarding"] == ["yes"] and "x11forwarding" not in chosen:
        yield "turns off X11 forwarding", "ssh_settings: {X11Forwarding: true}"


# ---- updates


def _check_updates(settings: Mapping[str, Any], facts: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    if not facts["systemd"]:
        raise UsageError("the node has no systemd for the timers")
    if facts["reboots"] and not settings["reboot_at"]:
        yield "turns off automatic reboots after updates", 'updates_reboot_at: "*-*-* 04:00:00"'
    if facts["masked"]:
        yield f"starts {', '.join(facts['masked'].split())}, which somebody had masked", "leave the node out with -x"


# ---- users


def _check_users(facts: Mapping[str, str], login: str) -> Iterator[tuple[str, str]]:
    keep = "change gridtui_users, and run it again"
    records = json.loads(facts["people"] or "{}").get("people", {})
    records.pop(login, None)  # the undo leaves this account as it is
    for rule in facts["edited_rules"].splitlines():
        if rule.partition("gridtui-user-")[2].replace("+", ".") in records:
            raise UsageError(f"{rule} has been edited; fix: move your own rules to another file, and delete this one")
    uids = {name: int(uid) for name, uid in re.findall(r"^(.+):(\d+)$", facts["uids"], re.M)}
    records = {name: record for name, record in records.items() if name in uids}
    created = [
        name for name, record in records.items() if record.get("created") and record.get("uid") in (None, uids[name])
    ]
    if created:
        homes = "their homes stay, and pass to whoever gets the same uid"
        yield f"removes {', '.join(created)}; their cron jobs and services stop; {homes}", keep
    busy = [name for name in created if str(uids[name]) in facts["busy_uids"].split()]
    if busy:
        yield f"will fail for {', '.join(busy)}, unless their programs end first; it goes on with the others", ""
    leavers = [name for name in facts["locked"].split() if records.get(name, {}).get("expiry", 1) != 1]
    leavers = [name for name in leavers if name not in created]
    if leavers:
        yield f"unlocks {', '.join(leavers)}", keep
    revoked = facts["revoked"].split()
    if revoked:
        yield f"restores the keys of {', '.join(revoked)} in the accounts that they opened", keep
    others = {name: record for name, record in records.items() if name not in created}
    for name, record in others.items():
        if record.get("left"):
            yield f"puts {name} back into the group {', '.join(record['left'])}", keep
        if record.get("joined"):
            yield f"takes {name} out of the group {', '.join(record['joined'])}, which may end their login", keep
    with_password = [name for name, record in others.items() if "new_password" in record]
    if with_password:
        yield f"removes the first password of {', '.join(with_password)}, unless they have changed it", keep
    with_keys = [name for name, record in others.items() if record.get("keys")]
    if with_keys:
        names = ", ".join(with_keys)
        yield f"removes the keys that it has added for {names}, which locks out anyone who has no other way in", keep
    if others:
        yield f"restores the earlier rights of {', '.join(others)}, and any keys that it has revoked", keep


# ---- reboot


def _check_reboot(settings: Mapping[str, Any], facts: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    if settings["force"] or "force" in settings["unknown"] or "why=" not in facts["reboot"].splitlines():
        for use in uses.parse_uses(facts["uses"]):
            yield str(use), ""
        for warning in filter(None, (find_passphrase_warning(facts["reboot"]), find_broken_packages(facts["reboot"]))):
            yield warning, ""
        if kernel := re.search(r"^no_gpu=(\S+)", facts["reboot"], re.M):
            # The words of `gridtui reboot`, which recognises what its plan has already shown.
            yield f"would boot without its GPU: the kernel {clean(kernel[1], 100)} lacks the module", ""


def find_broken_packages(output: str) -> str:
    names = re.search(r"^broken=(.*\S)", output, re.M)
    return f"may not boot, because dpkg has not configured {clean(names[1], 200)}" if names else ""


def find_passphrase_warning(output: str) -> str:
    devices = re.search(r"^passphrase=(.*\S)", output, re.M)
    return (
        f"will wait for the disk passphrase of {clean(devices[1])}, and stay down until someone types it"
        if devices
        else ""
    )


_CHECKS = {"firewall": _check_firewall, "updates": _check_updates, "reboot": _check_reboot}
