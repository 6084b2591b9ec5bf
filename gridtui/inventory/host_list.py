"""The inventory source `HOST,[USER@]HOST[:PORT],`, as in Ansible's `-i`.

Such a *host list* is written to a file in the state directory, so that playbooks, services and the history treat it
like any inventory.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from .._base.store import files
from ..errors import InventoryError
from ..settings import state_folder
from .names import PatternError, check_name, mask_password

_HOST = re.compile(
    r"(?:(?P<user>\w[\w.@\\$-]*)@)?"
    r"(?:\[(?P<bracketed>[^\[\]]+)\]|(?P<v6>[\w.%]*:[\w.%]*:[\w.:%]*)|(?P<name>[^@:/\[\]]+))"
    r"(?::(?P<port>\d+))?"
)
"""One entry of a host list: `web1`, `ann@web1:2222`, `2001:db8::1` or `[2001:db8::1]:2222`."""


class _Login(NamedTuple):
    """One parsed entry of a host list."""

    user: str | None
    host: str
    port: int | None


def is_host_list(path: Path) -> bool:
    """Whether a source is a file that `store_host_list` has written."""
    return path.parent == state_folder() / "hosts"


def find_host_list(sources: Iterable[Path | str]) -> str:
    """Return the host list among an inventory's sources as one would type it, sorted, or ''. Raises StateError."""
    entries = []
    for source in sources:
        path = Path(source)
        if is_host_list(path):
            document = files.read_json(path) or {}  # {"all": {"hosts": {NAME: VARIABLES}}}
            hosts = document.get("all", {}).get("hosts", {})
            entries += [_format_entry(name, variables) for name, variables in hosts.items()]
    return "".join(f"{entry}," for entry in sorted(entries))


def _format_entry(name: str, variables: Mapping[str, Any]) -> str:
    """Format a stored host as `[USER@]HOST[:PORT]`."""
    entry: str = variables.get("ansible_host", name)
    if ":" in entry:  # an IPv6 address
        entry = f"[{entry}]"
    user = variables.get("ansible_user")
    if user:
        entry = f"{user}@{entry}"
    port = variables.get("ansible_port")
    if port:
        entry = f"{entry}:{port}"
    return entry


def store_host_list(source: str) -> Path:
    """Write a host list to an inventory file if it is new, and return the file. Raises InventoryError or StateError."""
    hosts = _build_hosts(_parse_logins(source))
    text = json.dumps({"all": {"hosts": hosts}}, indent=1) + "\n"

    # The label lets people recognise the file. The digest makes its name unique.
    label = re.sub(r"[^\w.@,-]", "_", source, flags=re.ASCII).strip(",.")[:40]
    digest = hashlib.sha256(text.encode()).hexdigest()[:8]
    path = files.ensure_state_dir() / "hosts" / f"{label}-{digest}.json"
    if not path.exists():
        with files.translate_errors(path, "be written"):
            path.parent.mkdir(mode=0o700, exist_ok=True)
        files.write(path, text)
    return path


def _parse_logins(source: str) -> list[_Login]:
    """Parse a host list. Raises InventoryError."""

    def build_error(message: str) -> InventoryError:
        return InventoryError(message, file=mask_password(source), hint="write HOST,[USER@]HOST[:PORT],")

    logins = []
    for part in source.split(","):
        entry = part.strip()
        if not entry:
            continue
        match = _HOST.fullmatch(entry)
        if not match or not _is_valid_port(match["port"]):
            raise build_error(f"invalid host `{mask_password(entry)}`")
        try:
            host = check_name(match["bracketed"] or match["v6"] or match["name"])
        except PatternError as error:
            raise build_error(str(error)) from None
        port = int(match["port"]) if match["port"] else None
        logins.append(_Login(match["user"], host, port))

    if not logins:
        raise build_error("the list has no hosts")
    return logins


def _is_valid_port(digits: str | None) -> bool:
    """Whether a port is absent or in range. Six digits are enough to tell, and `int` refuses very long numbers."""
    return digits is None or 0 < int(digits[:6]) < 65536


def _build_hosts(logins: list[_Login]) -> dict[str, dict[str, object]]:
    """Return the variables of each node, by its name.

    A node is named after its host. If a host is listed with different logins, the names are `USER-HOST-PORT`.
    """
    logins_per_host = Counter(login.host for login in set(logins))
    hosts = {}
    for user, host, port in logins:
        name = host
        if logins_per_host[host] > 1:
            name = "-".join(str(part) for part in (user, host, port) if part)
            name = re.sub(r"[@\\$]", "-", name)  # a user name may have these characters, but a node's name may not

        variables: dict[str, object] = {}
        if name != host:
            variables["ansible_host"] = host
        if user:
            variables["ansible_user"] = user
        if port:
            variables["ansible_port"] = port
        hosts[name] = variables
    return hosts
