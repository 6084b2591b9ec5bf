"""One message for a missing extra, with the command that adds it to this installation."""

from __future__ import annotations

import json
import shlex
import sys
from importlib import metadata, util
from pathlib import Path

_MODULES = {
    "export": "prometheus_client",
    "kubernetes": "lightkube",
    "mcp": "mcp",
    "serve": "textual_serve",
}


def describe_missing(extra: str) -> str:
    return f"the extra `{extra}` is not installed; fix: {_build_command(extra)}"


def _build_command(extra: str) -> str:
    """Reinstalling a tool drops the extras that the command does not name."""
    extras = ",".join(name for name, module in _MODULES.items() if name == extra or util.find_spec(module))
    requirement = f"gridtui[{extras}]"
    prefix = Path(sys.prefix)
    try:
        own = metadata.distribution("gridtui")
        # The format is that of PEP 610.
        source, installer = json.loads(own.read_text("direct_url.json") or "{}"), own.read_text("INSTALLER") or ""
    except (metadata.PackageNotFoundError, ValueError):
        source = {}
        installer = ""
    url = source.get("url", "")
    vcs = source.get("vcs_info")
    if vcs:
        url = f"{vcs['vcs']}+{url}@{vcs.get('requested_revision', vcs['commit_id'])}"
    if (prefix / "pipx_metadata.json").exists():
        words = ["pipx", "install", "--force"]
    elif (prefix / "uv-receipt.toml").exists():
        words = ["uv", "tool", "install", "--force"]
    elif installer.strip() == "uv":
        words = ["uv", "pip", "install", "--python", sys.executable]
    else:
        words = [sys.executable, "-m", "pip", "install"]
    if source.get("dir_info", {}).get("editable"):
        return shlex.join([*words, "-e", f"{url.removeprefix('file://')}[{extras}]"])
    return shlex.join([*words, f"{requirement} @ {url}" if url else requirement])
