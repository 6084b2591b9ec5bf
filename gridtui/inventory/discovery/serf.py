"""The inventory source `serf:NODE[,NODE]`: ask a member for the others, and write them to the source's file.

The file is an ordinary inventory in the state directory, so Ansible reads it too. It also has the last known members if none answers.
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

_SEED = re.compile(r"(?:(\w[\w.-]*)@)?(\w[\w.-]*|\[[0-9A-Fa-f:]+\])(?::([1-9][0-9]{0,4}))?", re.ASCII)
_TAG = re.compile(r"[A-Za-z][A-Za-z0-9_.-]{0,62}", re.ASCII)
_OWN_TAGS = ("ssh_host", "ssh_port", "groups")


def refresh_sources(paths: Sequence[Path], settings: SshSettings) -> list[str]:
    """Implement `refresh_members`. It is an error only if a source has neither an answer nor a file."""
    static = [path for path in paths if not serf_seeds(path)]
    declared = inventories.load(static) if static else inventories.from_nodes(())
    return [text for path in filter(serf_seeds, paths) if (text := _refresh(path, static, declared, settings))]


def _refresh(path: Path, static: Sequence[Path], declared: Inventory, settings: SshSettings) -> str:
    source = f"serf:{serf_seeds(path)}"
    seeds = _parse_seeds(path)
    files.ensure_state_dir()
    with files.translate_errors(path, "be read"):
        path.parent.mkdir(mode=0o700, exist_ok=True)
        before = path.read_text("utf-8", "replace") if path.exists() else ""
    known = inventories.load([*static, path]).nodes if before else {}
    new = {name: variables for name, variables in seeds.items() if name not in known and name not in declared.nodes}
    named = {**(_load_seeds(new, static, path) if new else {}), **known, **declared.nodes}
    others = [node for name, node in known.items() if name not in seeds and "serf_alive" in node.groups]
    errors: list[str] = []
    answer = _ask_members([named[name] for name in seeds], settings, errors)
    answer = answer or _ask_members(others[:MAX_FALLBACKS], settings, errors)
    if answer is None and before:
        return f"{source}: no member answers, using the last known members: {errors[0]}"
    if answer is None:
        hint = "`gridtui playbook run gossip` installs Serf"
        raise InventoryError(f"no member answers: {errors[0]}", file=source, hint=hint)
    asked, members = answer
    user = next((seed_vars["ansible_user"] for seed_vars in seeds.values() if "ansible_user" in seed_vars), "")
    document, skipped = build_document(members, declared, user, asked.local or asked.address.startswith("127."))
    text = json.dumps(document, indent=1) + "\n"
    if text != before:
        files.write(path, text)
    names = clean(", ".join(skipped), 200)
    return names and f"{source}: skipped members with an invalid name or address: {names}"


def _load_seeds(seeds: Mapping[str, object], static: Sequence[Path], path: Path) -> Mapping[str, Node]:
    """Load named members that no source lists yet, so that they get the variables of `all` and `serf`."""
    with (
        files.translate_errors(path, "be written"),
        tempfile.NamedTemporaryFile(suffix=".json", dir=path.parent) as file,
    ):
        file.write(json.dumps({"serf": {"hosts": seeds}}).encode())
        file.flush()
        return inventories.load([*static, Path(file.name)]).nodes


def _parse_seeds(path: Path) -> dict[str, dict[str, Any]]:
    seeds = {}
    for word in serf_seeds(path).split(","):
        match = _SEED.fullmatch(word.strip())
        if not match or int(match[3] or 0) > 65535:
            raise InventoryError(
                f"invalid member `{clean(word, 60)}`",
                file=f"serf:{serf_seeds(path)}",
                hint="write serf:[USER@]HOST[:PORT],...",
            )
        host = match[2].strip("[]")
        variables = {"ansible_host": host, "ansible_user": match[1], "ansible_port": match[3] and int(match[3])}
        seeds[host.replace(":", "-")] = {name: value for name, value in variables.items() if value}
    return seeds


def _ask_members(nodes: Sequence[Node], settings: SshSettings, errors: list[str]) -> tuple[Node, list[Any]] | None:
    """Ask all nodes at once, and return the first valid answer."""
    processes: dict[subprocess.Popen[bytes], Node] = {}
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(max(1, len(nodes))) as threads:
        try:
            for node in nodes:
                try:
                    processes[stack.enter_context(_start_query(node, settings))] = node
                except (GridtuiError, OSError) as error:
                    errors.append(f"{node.name}: {error}")
            reads = {
                threads.submit(process.stdout.read, MAX_BYTES): node
                for process, node in processes.items()
                if process.stdout
            }
            for read in as_completed(reads, TIMEOUT):
                output = read.result()
                with contextlib.suppress(ValueError, KeyError, TypeError, RecursionError):
                    # ssh and the login shell may print text around it.
                    start = output.index(b'{\n  "members"')
                    members = json.JSONDecoder().raw_decode(output[start:].decode())[0]["members"]
                    if isinstance(members, list) and members:
                        return reads[read], members
                last_line = clean(output.strip().rpartition(b"\n")[2].strip(), 200)
                errors.append(f"{reads[read].name}: {last_line or 'unexpected reply'}")
        except TimeoutError:
            errors.append(f"timed out after {TIMEOUT:g} s")
        finally:
            for process in processes:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
    return None


def _start_query(node: Node, settings: SshSettings) -> subprocess.Popen[bytes]:
    if node.problem or node.is_login_encrypted:
        raise InventoryError(node.problem or "its address or user is encrypted, and the arguments of ssh would show it")
    argv = system.command_argv(node, settings, "serf members -format=json")
    return subprocess.Popen(
        argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True
    )


def build_document(
    members: Iterable[Any], declared: Inventory, user: str = "", loopback: bool = False
) -> tuple[dict[str, Any], list[str]]:
    """Return an inventory and the skipped members. Members are untrusted, so they can add to `declared` but not change it."""
    hosts: dict[str, dict[str, Any]] = {}
    groups: dict[str, dict[str, None]] = {"serf_alive": {}, "serf_failed": {}}
    skipped = []
    entries = (member for member in members if isinstance(member, dict))
    for member in sorted(entries, key=lambda entry: str(entry.get("name"))):
        name = member.get("name")
        status = member.get("status")
        tags = member.get("tags")
        if status not in ("alive", "failed"):
            continue
        tags = {key: value for key, value in tags.items() if isinstance(value, str)} if isinstance(tags, dict) else {}
        addresses = (tags.get("ssh_host", ""), str(member.get("addr")).rpartition(":")[0].strip("[]"))
        address = next((address for address in addresses if is_valid_address(address, loopback)), "")
        if not isinstance(name, str) or not is_valid_name(name) or not address:
            skipped.append(str(name))
            continue
        own = declared.nodes.get(name)
        labels = {key: value for key, value in _read_labels(tags).items() if not own or key not in own.labels}
        hosts[name] = {f"{LABEL}{key}": value for key, value in {**labels, "serf": status}.items()}
        if not own:
            port = int(tags["ssh_port"]) if re.fullmatch("[0-9]{1,5}", tags.get("ssh_port", "")) else 0
            hosts[name] |= {"ansible_host": address, **({"ansible_port": port} if 0 < port < 65536 else {})}
            hosts[name] |= {"ansible_user": user} if user else {}
        groups[f"serf_{status}"][name] = None
        for word in (*tags.get("groups", "").split(","), *(f"{key}_{value}" for key, value in labels.items())):
            group = re.sub(r"\W", "_", word.strip(), flags=re.ASCII)
            is_reserved = re.match(r"(all|ungrouped|plugin|serf|serf_.*)$", group) or declared.groups.get(group)
            if _TAG.fullmatch(group) and not is_reserved:
                groups.setdefault(group, {})[name] = None
    return {"serf": {"hosts": hosts}, **{group: {"hosts": names} for group, names in groups.items()}}, skipped


def _read_labels(tags: Mapping[str, str]) -> dict[str, str]:
    return {
        key: value
        for key, value in tags.items()
        if _TAG.fullmatch(key) and key not in (*_OWN_TAGS, ATTESTED, "serf") and not is_reserved(key)
        if re.fullmatch(r"[ -z|~]{1,200}", value)  # no braces
    }
