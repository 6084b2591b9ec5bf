"""The message for a missing extra (an optional dependency), with the command that adds it to this installation."""

from __future__ import annotations

import json
import shlex
import sys
from importlib import metadata, util
from pathlib import Path
from typing import Any

_MODULES = {
    "export": "prometheus_client",
    "kubernetes": "lightkube",
    "mcp": "mcp",
    "serve": "textual_serve",
}
"""For each extra, a module that exists if the extra is installed."""


def describe_missing(extra: str) -> str:
    return f"the extra `{extra}` is not installed; fix: {_build_command(extra)}"


def _build_command(extra: str) -> str:
    """Return the shell command that installs gridtui again, from the same source, with this extra added."""
    # Name the installed extras too: reinstalling a tool drops those that the command does not name.
    extras = ",".join(name for name, module in _MODULES.items() if name == extra or util.find_spec(module))
    source, installer = _read_origin()
    install = _choose_install_command(installer)

    # `source` is like {"url": "https://…", "vcs_info": {"vcs": "git", "commit_id": "…"}}. It is empty for PyPI.
    url = source.get("url", "")
    vcs = source.get("vcs_info")
    if vcs:
        revision = vcs.get("requested_revision", vcs["commit_id"])
        url = f"{vcs['vcs']}+{url}@{revision}"

    is_editable = source.get("dir_info", {}).get("editable")
    if is_editable:
        directory = url.removeprefix("file://")
        return shlex.join([*install, "-e", f"{directory}[{extras}]"])
    requirement = f"gridtui[{extras}]"
    if url:
        requirement += f" @ {url}"
    return shlex.join([*install, requirement])


def _read_origin() -> tuple[dict[str, Any], str]:
    """Return where gridtui was installed from (PEP 610), and by which program. Both are empty if unknown."""
    try:
        distribution = metadata.distribution("gridtui")
        source = json.loads(distribution.read_text("direct_url.json") or "{}")
        installer = distribution.read_text("INSTALLER") or ""
    except metadata.PackageNotFoundError, ValueError:
        return {}, ""
    return source, installer.strip()


def _choose_install_command(installer: str) -> list[str]:
    """Return the first words of the command that installs a package into this environment.

    `installer` is the program that has installed gridtui, such as `pip` or `uv`.
    """
    # pipx and `uv tool` each leave a file of their own in the environments that they manage.
    prefix = Path(sys.prefix)
    if (prefix / "pipx_metadata.json").exists():
        return ["pipx", "install", "--force"]
    if (prefix / "uv-receipt.toml").exists():
        return ["uv", "tool", "install", "--force"]
    if installer == "uv":
        return ["uv", "pip", "install", "--python", sys.executable]
    return [sys.executable, "-m", "pip", "install"]
