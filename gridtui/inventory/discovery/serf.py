"""The inventory source `serf:NODE[,NODE]`: ask a member for the others, and write them to the source's file.

Serf is a gossip service whose *members* know each other. Each member can publish *tags*, which are untrusted. The
members that a source names are its *seeds*. The inventory's other sources are *static*, and their nodes are *declared*.

A source is passed around as the path of its file. `serf_seeds(path)` returns the text after `serf:`, or '' for a static
source.

The file is an ordinary inventory in the state directory, so Ansible reads it too. If no member answers, it still has
the last known members.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from typing import Any

from ... import inventory as inventories
from ..._base.store import files
from ...errors import GridtuiError, InventoryError
from ...model import Node, clean
from ...settings import SshSettings
from ...ssh import system
from .. import Inventory
from ..gridtui_vars import ATTESTED, LABEL, is_reserved
from ..sources import serf_seeds
from .names import is_valid_address, is_valid_name

INTERVAL = 15.0
"""Seconds between refreshes while the fleet is monitored."""
TIMEOUT = 15.0
MAX_BYTES = 8 << 20
"""About 15,000 members."""
MAX_FALLBACKS = 5
"""Known members that are asked if no named one answers."""

_SEED = re.compile(
    r"(?:(?P<user>\w[\w.-]*)@)?(?P<host>\w[\w.-]*|\[[0-9A-Fa-f:]+\])(?::(?P<port>[1-9][0-9]{0,4}))?", re.ASCII
)
"""`[USER@]HOST[:PORT]`, with an IPv6 address in brackets."""
_TAG = re.compile(r"[A-Za-z][A-Za-z0-9_.-]{0,62}", re.ASCII)
"""A name that is valid for a label or a group."""
_LABEL_VALUE = re.compile(r"[ -z|~]{1,200}")
"""Printable ASCII without braces, so that it cannot be a template."""
_RESERVED_GROUP = re.compile(r"(all|ungrouped|plugin|serf|serf_.*)$")
_OWN_TAGS = ("ssh_host", "ssh_port", "groups")
"""Tags that have a meaning for gridtui, and do not become labels."""


def refresh_sources(paths: Sequence[Path], settings: SshSettings) -> list[str]:
    """Update the file of each Serf source among `paths`, and return warnings.

    Raises InventoryError if no member of a source answers, and it has no file from an earlier time.
    """
    static = [path for path in paths if not serf_seeds(path)]
    declared = inventories.load(static) if static else inventories.from_nodes(())

    warnings = []
    for path in paths:
        if serf_seeds(path):
            warning = _refresh(path, static, declared, settings)
            if warning:
                warnings.append(warning)
    return warnings


def _refresh(path: Path, static: Sequence[Path], declared: Inventory, settings: SshSettings) -> str:
    """Update the file at `path` of one Serf source. Return a warning, or ''.

    `declared` is the inventory of the `static` sources. The seeds are asked first, and then a few of the members that
    were alive last time. If none answers, the old file stays; without one, InventoryError is raised.
    """
    source = f"serf:{serf_seeds(path)}"
    seeds = _parse_seeds(path)
    old_text = _read_file(path)
    # The nodes as of the last refresh: the members in the old file, together with the declared nodes.
    known = inventories.load([*static, path]).nodes if old_text else {}

    # To log in to a seed, we need its `Node`. A seed that no file lists yet gets a new one.
    new_seeds = {name: seeds[name] for name in seeds if name not in known and name not in declared.nodes}
    new_nodes = _load_seeds(new_seeds, static, path) if new_seeds else {}
    all_nodes = {**new_nodes, **known, **declared.nodes}  # for the same name, a declared node wins
    seed_nodes = [all_nodes[name] for name in seeds]

    errors: list[str] = []
    answer = _ask_members(seed_nodes, settings, errors)
    if answer is None:
        others = [node for name, node in known.items() if name not in seeds and "serf_alive" in node.groups]
        answer = _ask_members(others[:MAX_FALLBACKS], settings, errors)
    if answer is None:
        if old_text:
            return f"{source}: no member answers, using the last known members: {errors[0]}"
        hint = "`gridtui playbook run gossip` installs Serf"
        raise InventoryError(f"no member answers: {errors[0]}", file=source, hint=hint)

    asked_node, members = answer
    # Members may have addresses such as 127.0.0.1 only if the member that lists them runs on this machine.
    is_on_this_machine = asked_node.local or asked_node.address.startswith("127.")
    document, skipped = build_document(members, declared, _find_user(seeds), loopback=is_on_this_machine)
    text = json.dumps(document, indent=1) + "\n"
    if text != old_text:
        files.write(path, text)

    skipped_names = clean(", ".join(skipped), 200)
    if skipped_names:
        return f"{source}: skipped members with an invalid name or address: {skipped_names}"
    return ""


def _read_file(path: Path) -> str:
    """Return the text of a source's file, or '' if there is none yet. Creates its directory."""
    files.ensure_state_dir()
    with files.translate_errors(path, "be read"):
        path.parent.mkdir(mode=0o700, exist_ok=True)
        return path.read_text("utf-8", "replace") if path.exists() else ""


def _find_user(seeds: Mapping[str, Mapping[str, Any]]) -> str:
    """Return the first user that a seed names, or ''. It is the login for all members."""
    for variables in seeds.values():
        if "ansible_user" in variables:
            return str(variables["ansible_user"])
    return ""


def _load_seeds(seeds: Mapping[str, object], static: Sequence[Path], path: Path) -> Mapping[str, Node]:
    """Load seeds that no source lists yet from a temporary file, so that they get the variables of `all` and `serf`."""
    with (
        files.translate_errors(path, "be written"),
        tempfile.NamedTemporaryFile(suffix=".json", dir=path.parent) as file,
    ):
        file.write(json.dumps({"serf": {"hosts": seeds}}).encode())
        file.flush()
        return inventories.load([*static, Path(file.name)]).nodes


def _parse_seeds(path: Path) -> dict[str, dict[str, Any]]:
    """Return the connection variables of a source's seeds, by node name. Raises InventoryError."""
    seeds = {}
    for word in serf_seeds(path).split(","):
        match = _SEED.fullmatch(word.strip())
        if not match or int(match["port"] or 0) > 65535:
            raise InventoryError(
                f"invalid member `{clean(word, 60)}`",
                file=f"serf:{serf_seeds(path)}",
                hint="write serf:[USER@]HOST[:PORT],...",
            )

        host = match["host"].strip("[]")
        variables: dict[str, Any] = {"ansible_host": host}
        if match["user"]:
            variables["ansible_user"] = match["user"]
        if match["port"]:
            variables["ansible_port"] = int(match["port"])
        name = host.replace(":", "-")  # for an IPv6 address
        seeds[name] = variables
    return seeds


def _ask_members(nodes: Sequence[Node], settings: SshSettings, errors: list[str]) -> tuple[Node, list[Any]] | None:
    """Ask all `nodes` at once for the members. Return the first node that gives a valid answer, and its members.

    Returns None if none does. The reason for each failure is appended to `errors`.
    """
    processes: dict[subprocess.Popen[bytes], Node] = {}
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(max(1, len(nodes))) as threads:
        try:
            for node in nodes:
                try:
                    process = stack.enter_context(_start_query(node, settings))
                    processes[process] = node
                except (GridtuiError, OSError) as error:
                    errors.append(f"{node.name}: {error}")
            return _wait_for_answer(processes, threads, errors)
        finally:
            # The threads cannot end while the processes that they read from are running.
            for process in processes:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)


def _wait_for_answer(
    processes: Mapping[subprocess.Popen[bytes], Node], threads: ThreadPoolExecutor, errors: list[str]
) -> tuple[Node, list[Any]] | None:
    """Read the output of all queries, each in a thread, until one is valid. Returns the same as `_ask_members`."""
    reads = {}
    for process, node in processes.items():
        if process.stdout:
            read = threads.submit(process.stdout.read, MAX_BYTES)
            reads[read] = node

    try:
        for read in as_completed(reads, TIMEOUT):
            node = reads[read]
            output = read.result()
            members = _parse_members(output)
            if members:
                return node, members
            last_line = output.strip().rpartition(b"\n")[2].strip()
            reason = clean(last_line, 200) or "unexpected reply"
            errors.append(f"{node.name}: {reason}")
    except TimeoutError:
        errors.append(f"timed out after {TIMEOUT:g} s")
    return None


def _parse_members(output: bytes) -> list[Any]:
    """Return the members in the output of `serf members -format=json`, or an empty list if it is invalid."""
    try:
        # ssh and the login shell may print text around the JSON.
        start = output.index(b'{\n  "members"')
        document, _ = json.JSONDecoder().raw_decode(output[start:].decode())
        members = document["members"]
    except ValueError, KeyError, TypeError, RecursionError:
        return []
    return members if isinstance(members, list) else []


def _start_query(node: Node, settings: SshSettings) -> subprocess.Popen[bytes]:
    """Start the process that asks a node for the members. Raises InventoryError if the node cannot be used."""
    if node.problem or node.is_login_encrypted:  # `problem` says why a node's variables are unusable
        raise InventoryError(node.problem or "its address or user is encrypted, and the arguments of ssh would show it")
    argv = system.command_argv(node, settings, "serf members -format=json")
    return subprocess.Popen(
        argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True
    )


def build_document(
    members: Iterable[Any], declared: Inventory, user: str = "", loopback: bool = False
) -> tuple[dict[str, Any], list[str]]:
    """Return an inventory of the members, and the names of those that were skipped as invalid.

    Members are untrusted, so they can add to `declared` but not change it. `user` is the login for new nodes.
    With `loopback`, addresses of this machine are valid.
    """
    hosts: dict[str, dict[str, Any]] = {}
    groups: dict[str, dict[str, None]] = {"serf_alive": {}, "serf_failed": {}}
    skipped = []
    for member in _list_current(members):
        name = member.get("name")
        tags = _read_tags(member)
        address = _find_address(member, tags, loopback)
        if not isinstance(name, str) or not is_valid_name(name) or not address:
            skipped.append(str(name))
            continue

        status = member["status"]
        declared_node = declared.nodes.get(name)
        labels = _read_labels(tags, declared_node)
        # The variable `gridtui_label_KEY` sets one label. The label `serf` is `alive` or `failed`.
        variables: dict[str, Any] = {LABEL + key: value for key, value in labels.items()}
        variables[LABEL + "serf"] = status
        if not declared_node:
            variables |= _build_login(address, tags, user)
        hosts[name] = variables

        for group in (f"serf_{status}", *_list_groups(tags, labels, declared)):
            groups.setdefault(group, {})[name] = None

    document: dict[str, Any] = {"serf": {"hosts": hosts}}
    for group, names in groups.items():
        document[group] = {"hosts": names}
    return document, skipped


def _list_current(members: Iterable[Any]) -> list[dict[str, Any]]:
    """Return the members that are alive or have failed, sorted by name. The others have left."""
    entries = [member for member in members if isinstance(member, dict)]
    current = [member for member in entries if member.get("status") in ("alive", "failed")]
    return sorted(current, key=lambda member: str(member.get("name")))


def _read_tags(member: Mapping[str, Any]) -> dict[str, str]:
    """Return those of a member's tags whose values are text."""
    tags = member.get("tags")
    if not isinstance(tags, dict):
        return {}
    return {key: value for key, value in tags.items() if isinstance(value, str)}


def _find_address(member: Mapping[str, Any], tags: Mapping[str, str], loopback: bool) -> str:
    """Return a member's address for SSH: its tag `ssh_host`, or else the one that Serf uses. '' if neither is valid."""
    serf_host, _, _serf_port = str(member.get("addr")).rpartition(":")
    for address in (tags.get("ssh_host", ""), serf_host.strip("[]")):
        if is_valid_address(address, loopback):
            return address
    return ""


def _build_login(address: str, tags: Mapping[str, str], user: str) -> dict[str, Any]:
    """Return the connection variables of a member that is not declared."""
    variables: dict[str, Any] = {"ansible_host": address}
    port = tags.get("ssh_port", "")
    if re.fullmatch("[0-9]{1,5}", port) and 0 < int(port) < 65536:
        variables["ansible_port"] = int(port)
    if user:
        variables["ansible_user"] = user
    return variables


def _list_groups(tags: Mapping[str, str], labels: Mapping[str, str], declared: Inventory) -> list[str]:
    """Return the groups that a member joins: those in its tag `groups`, and `KEY_VALUE` for each label.

    It cannot join a reserved group, or one that has declared nodes.
    """
    words = tags.get("groups", "").split(",")
    words += [f"{key}_{value}" for key, value in labels.items()]

    groups = []
    for word in words:
        group = re.sub(r"\W", "_", word.strip(), flags=re.ASCII)
        is_reserved_or_declared = _RESERVED_GROUP.match(group) or declared.groups.get(group)
        if _TAG.fullmatch(group) and not is_reserved_or_declared:
            groups.append(group)
    return groups


def _read_labels(tags: Mapping[str, str], declared_node: Node | None) -> dict[str, str]:
    """Return the tags that may become labels. They never replace a label that the node was declared with."""
    labels = {}
    for key, value in tags.items():
        # gridtui sets the label `serf` itself. `attested` and the reserved names have a meaning in selections.
        if key in (*_OWN_TAGS, ATTESTED, "serf") or is_reserved(key):
            continue
        if declared_node and key in declared_node.labels:
            continue
        if _TAG.fullmatch(key) and _LABEL_VALUE.fullmatch(value):
            labels[key] = value
    return labels
