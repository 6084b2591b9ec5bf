"""`gridtui facts`: hardware, system and capabilities of each node.

An `Examination` is the result of asking one node. It has the `facts`, if they could be read, and `reach`, which says at
which layer the connection has failed, if it did. A node that did not answer in time has None instead.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import fields
from typing import TYPE_CHECKING, Any

from ...model import Facts, clean, size
from .. import exits, output
from ..base import CliContext, as_json, run, selection_options, subcommand
from ..targets import require_selected

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...monitor import Examination


@subcommand("facts")
@selection_options
@as_json
def command(context: CliContext, where: str, exclude: str, as_json: bool) -> int:
    """Show hardware, system and capabilities of each node.

    Exits with 0, 3 when nothing is selected, 4 when a node could not be reached.
    """
    fleet = context.prompting_fleet()
    results = run(fleet.queries.facts(where, exclude))
    require_selected(results)

    if as_json:
        nodes = [_encode_node(name, result) for name, result in results.items()]
        output.document({"schema": 1, "time": time.time(), "nodes": nodes})
    else:
        known = [result.facts for result in results.values() if result and result.facts]
        _print_facts(fleet, known)

    failed = [name for name, result in results.items() if result is None or not result.facts]
    for name in failed:
        output.warning(f"{name}: {_describe_failure(results[name])}")
    return exits.UNREACHABLE if failed else exits.OK


def _describe_failure(result: Examination | None) -> str:
    """Say why a node has no facts, beginning with the layer that failed if it is known: `tcp: …`."""
    if result is None:
        return "not reached in time"
    reach = result.reach
    return f"{reach.failed}: {reach.error}" if reach.failed else reach.error


def _print_facts(fleet: FleetCore, known: Sequence[Facts]) -> None:
    """Print a row for each node. Below the table, list the capabilities if there is only one node.

    For a confidential virtual machine, also print its kind and the result of its attestation.
    """
    if known:
        head = ("NODE", "OS", "KERNEL", "ARCH", "CPUS", "MEMORY", "VIRT", "GPUS", "CPU")
        output.table(head, [_format_row(facts) for facts in known], right=(4, 5))
    if len(known) == 1 and not fleet.prometheus:  # facts that come from Prometheus have no capabilities
        output.data("capabilities: " + " ".join(sorted(known[0].capabilities)))
    for facts in known:
        for name in ("confidential", "attestation"):
            if name in facts.extra:
                output.data(clean(f"{facts.node}: {name}: {facts.extra[name]}"))


def _format_row(facts: Facts) -> tuple[str, ...]:
    return (
        facts.node,
        facts.os_name or facts.os,
        facts.kernel,
        facts.arch,
        str(facts.cpus or ""),
        size(facts.memory) if facts.memory else "",
        facts.virt,
        ", ".join(facts.gpus),
        facts.cpu_model,
    )


def _encode_node(name: str, result: Examination | None) -> dict[str, Any]:
    """Return the JSON of one node: why it failed, and all of its facts. `result` is None if the time ran out."""
    if result is None:
        return {"name": name, "layer": None, "error": "not reached in time"}
    values: dict[str, Any] = {"name": name, "layer": result.reach.failed, "error": result.reach.error or None}
    if not result.facts:
        return values

    for field in fields(result.facts):
        if field.name == "node":  # it is already there, as `name`
            continue
        value = getattr(result.facts, field.name)
        if field.name == "extra":  # a mapping, but JSON needs a real dict
            value = dict(value)
        elif isinstance(value, frozenset):
            value = sorted(value)
        values[field.name] = value
    return values
