"""`gridtui facts`: hardware, system and capabilities of each node."""

from __future__ import annotations

import time
from dataclasses import fields
from typing import TYPE_CHECKING, Any

from ...model import Facts, clean, size
from .. import exits, output
from ..base import CliContext, as_json, run, selection_options, subcommand
from ..targets import require_selected

if TYPE_CHECKING:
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
        nodes = [_json(name, result) for name, result in results.items()]
        output.document({"schema": 1, "time": time.time(), "nodes": nodes})
    else:
        known = [result.facts for result in results.values() if result and result.facts]
        if known:
            output.table(
                ("NODE", "OS", "KERNEL", "ARCH", "CPUS", "MEMORY", "VIRT", "GPUS", "CPU"), map(_row, known), (4, 5)
            )
        if len(known) == 1 and not fleet.prometheus:
            output.data("capabilities: " + " ".join(sorted(known[0].capabilities)))
        for facts in known:
            for name in ("confidential", "attestation"):
                if name in facts.extra:
                    output.data(clean(f"{facts.node}: {name}: {facts.extra[name]}"))
    failed = [name for name, result in results.items() if result is None or not result.facts]
    for name in failed:
        result = results[name]
        reach = result.reach if result else None
        layer = f"{reach.failed}: " if reach and reach.failed else ""
        output.warning(f"{name}: {layer}{reach.error if reach else 'not reached in time'}")
    return exits.UNREACHABLE if failed else exits.OK


def _row(facts: Facts) -> tuple[str, ...]:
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


def _json(name: str, result: Examination | None) -> dict[str, Any]:
    facts = result.facts if result else None
    values: dict[str, Any] = {"name": name, "layer": result.reach.failed if result else None}
    values["error"] = (result.reach.error if result else "not reached in time") or None
    if facts:
        for item in fields(facts):
            value = getattr(facts, item.name)
            if item.name == "node":
                continue
            if isinstance(value, frozenset):
                value = sorted(value)
            values[item.name] = dict(value) if item.name == "extra" else value
    return values
