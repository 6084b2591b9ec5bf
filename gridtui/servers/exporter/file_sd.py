"""Turns nodes into targets for Prometheus's file-based service discovery (`file_sd_configs`)."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator

from ...errors import ResolveError
from ...inventory.report import is_secret
from ...model import Node
from ...settings import SshSettings
from ...ssh import config as ssh_config


def join_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def list_targets(
    nodes: Iterable[Node], port: int, settings: SshSettings, warn: Callable[[str], None]
) -> Iterator[dict[str, object]]:
    """Yield one target group per node. `warn` gets the nodes without a usable address. Blocks while `ssh -G` runs."""
    for node in nodes:
        try:
            yield {"targets": [join_address(_find_host(node, settings), port)], "labels": _build_labels(node)}
        except ResolveError as error:
            warn(f"skipped {node.name}: {error}")


def _find_host(node: Node, settings: SshSettings) -> str:
    if node.problem or "address" in node.encrypted:
        raise ResolveError(node.problem or "its address is encrypted")
    if node.local:
        return "localhost" if node.address == node.name else node.address
    return ssh_config.options(node, settings)["hostname"][0]  # Prometheus does not know the aliases of ssh_config


def _build_labels(node: Node) -> dict[str, str]:
    # Commas at both ends let `.*,web,.*` match any position.
    labels = {"node": node.name, "groups": f",{','.join(node.groups)},"}
    for name, value in () if "labels" in node.encrypted else node.labels.items():
        key = re.sub(r"\W", "_", name)
        if not is_secret(key):
            labels[f"label_{key}"] = value  # the prefix protects `job`, `instance` and the labels of metrics
    return labels
