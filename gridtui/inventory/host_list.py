"""The inventory source `HOST,[USER@]HOST[:PORT],`, as in Ansible's `-i`.

The hosts are written to a file in the state directory, so that playbooks, services and the history treat them like any inventory.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

from .._base.store import files
from ..errors import InventoryError
from ..settings import state_folder
from .names import PatternError, check_name, mask_password

_HOST = re.compile(
    r"(?:(?P<user>\w[\w.@\\$-]*)@)?(?:\[(?P<bracketed>[^\[\]]+)\]|(?P<v6>[\w.%]*:[\w.%]*:[\w.:%]*)|(?P<name>[^@:/\[\]]+))(?::(?P<port>\d+))?"
)


def is_host_list(path: Path) -> bool:
    return path.parent == state_folder() / "hosts"


def find_host_list(sources: Iterable[Path | str]) -> str:
    """Return the list among an inventory's sources as one would type it, sorted, or ''. Raises StateError."""
    words = []
    for path in filter(is_host_list, map(Path, sources)):
        for name, own in (files.read_json(path) or {}).get("all", {}).get("hosts", {}).items():
            host = own.get("ansible_host", name)
            user = own.get("ansible_user")
            port = own.get("ansible_port")
            word = f"[{host}]" if ":" in host else host
            word = f"{user}@{word}" if user else word
            words.append(f"{word}:{port}" if port else word)
    return "".join(f"{word}," for word in sorted(words))


def store_host_list(source: str) -> Path:
    """Return the list's file. Raises InventoryError or StateError."""
    text = json.dumps({"all": {"hosts": _parse(source)}}, indent=1) + "\n"
    label = re.sub(r"[^\w.@,-]", "_", source, flags=re.ASCII).strip(",.")[:40]
    path = files.ensure_state_dir() / "hosts" / f"{label}-{hashlib.sha256(text.encode()).hexdigest()[:8]}.json"
    if not path.exists():
        with files.translate_errors(path, "be written"):
            path.parent.mkdir(mode=0o700, exist_ok=True)
        files.write(path, text)
    return path


def _parse(source: str) -> dict[str, dict[str, object]]:
    """A node is named after its host. A host that is listed twice also gets the user and the port."""

    def refuse(message: str) -> InventoryError:
        return InventoryError(message, file=mask_password(source), hint="write HOST,[USER@]HOST[:PORT],")

    logins = []
    for word in filter(None, map(str.strip, source.split(","))):
        match = _HOST.fullmatch(word)
        if not match or not 0 < int((match["port"] or "22")[:6]) < 65536:
            raise refuse(f"invalid host `{mask_password(word)}`")
        try:
            host = check_name(match["bracketed"] or match["v6"] or match["name"])
        except PatternError as error:
            raise refuse(str(error)) from None
        logins.append((match["user"], host, match["port"] and int(match["port"])))
    if not logins:
        raise refuse("the list has no hosts")
    counts = Counter(host for _, host, _ in set(logins))
    hosts = {}
    for user, host, port in logins:
        login = "-".join(str(part) for part in (user, host, port) if part)
        name = host if counts[host] == 1 else re.sub(r"[@\\$]", "-", login)
        variables = {"ansible_host": name != host and host, "ansible_user": user, "ansible_port": port}
        hosts[name] = {key: value for key, value in variables.items() if value}
    return hosts
