"""`gridtui attest`: verify how nodes booted, with their TPM."""

from __future__ import annotations

import time

import click

from ...errors import UsageError
from ...model import clean
from .. import exits, output
from ..base import CliContext, as_json, run, selection_options, subcommand
from ..targets import choose_nodes

UNVERIFIED = "that each key is inside a genuine TPM: it is trusted as found at the enrolment"


@subcommand("attest")
@selection_options
@click.option(
    "--enrol",
    "--enroll",
    "enrol",
    is_flag=True,
    help="Accept the current measurements as the baseline, and pin the key.",
)
@click.option("--forget", is_flag=True, help="Delete the baseline and the pinned key.")
@as_json
def command(context: CliContext, where: str, exclude: str, enrol: bool, forget: bool, as_json: bool) -> int:
    """Verify with each node's TPM that it booted as it did at its enrolment. Needs tpm2-tools there, and changes nothing.

    Exit status: 0 all attested, 1 any is not, 2 usage error, 3 no nodes selected, 4 unreachable node.
    """
    from ...monitor.attestation import AttestationStatus, forget_baseline

    if forget and (enrol or not where):
        raise UsageError("--forget needs -w, and cannot be combined with --enrol")
    fleet = context.prompting_fleet()
    names = run(choose_nodes(fleet, where, exclude))
    if forget:
        forgotten = list(filter(forget_baseline, names))
        if as_json:
            output.document({"schema": 1, "forgotten": forgotten})
        output.note(clean(f"forgotten: {fleet.fold(forgotten) or 'none of these nodes was enrolled'}"))
        return exits.OK
    results = run(fleet.queries.attest(names=names, enrol=enrol)).values()
    if as_json:
        nodes = [
            {
                "name": result.node,
                "status": result.status,
                "why": result.why or None,
                "key": result.key or None,
                "differences": result.differences,
            }
            for result in results
        ]
        output.document({"schema": 1, "time": time.time(), "nodes": nodes, "unverified": [UNVERIFIED]})
    else:
        output.table(
            ("NODE", "STATUS", "KEY", "WHY"),
            [(result.node, result.status, result.key[:16], result.why) for result in results],
        )
        for result in results:
            for line in result.differences:
                output.data(clean(f"{result.node}: {line}"))
        output.flush()
        changed = [result.node for result in results if result.status is AttestationStatus.CHANGED]
        if changed:
            output.note(clean(f"if these changes are intended: gridtui attest --enrol -w '{fleet.fold(changed)}'"))
        if any(result.ok for result in results):
            output.note(f"unverified: {UNVERIFIED}")
    if any(result.status is AttestationStatus.UNREACHABLE for result in results):
        return exits.UNREACHABLE
    return exits.OK if all(result.ok for result in results) else exits.FAILED
