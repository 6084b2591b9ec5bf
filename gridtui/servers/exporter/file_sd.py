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
    """Return `HOST:PORT`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def list_targets(
    nodes: Iterable[Node], port: int, settings: SshSettings, warn: Callable[[str], None]
) -> Iterator[dict[str, object]]:
    """Yield one target group per node. Blocks while `ssh -G` runs.

    `warn` gets a line for each node without a usable address.
    """
    for node in nodes:
        try:
            host = _find_host(node, settings)
        except ResolveError as error:
            warn(f"skipped {node.name}: {error}")
            continue
        yield {"targets": [join_address(host, port)], "labels": _build_labels(node)}


def _find_host(node: Node, settings: SshSettings) -> str:
    """Return the host name or address at which Prometheus can reach the node. Raises ResolveError."""
    # `problem` is a mistake in the node's inventory entry. `encrypted` names the fields that come from a vault.
    if node.problem or "address" in node.encrypted:
        raise ResolveError(node.problem or "its address is encrypted")
    if node.local:
        has_own_address = node.address != node.name
        return node.address if has_own_address else "localhost"

    # Prometheus does not know the aliases of ssh_config, so ask `ssh -G`. Each option has a list of values.
    return ssh_config.options(node, settings)["hostname"][0]


def _build_labels(node: Node) -> dict[str, str]:
    """Return the labels of a node's target: its name, its groups, and those of its own labels that are not secret."""
    groups = ",".join(node.groups)
    labels = {"node": node.name, "groups": f",{groups},"}  # commas at both ends let `.*,web,.*` match any position
    if "labels" in node.encrypted:  # they come from an Ansible vault
        return labels
    for name, value in node.labels.items():
        key = re.sub(r"\W", "_", name)  # `rack-row` becomes `rack_row`
        if not is_secret(key):
            labels[f"label_{key}"] = value  # the prefix protects `job`, `instance` and the labels of metrics
    return labels
