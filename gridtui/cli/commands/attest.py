"""`gridtui attest`: verify how nodes booted, with their TPM.

A TPM is a chip that records measurements of what a machine has booted. At a node's enrolment, gridtui stores them as
the baseline, and pins (stores) the key with which the TPM signs them. Later attestations are compared with both.
"""

from __future__ import annotations

import time
from collections.abc import Collection
from typing import TYPE_CHECKING

import click

from ...errors import UsageError
from ...model import clean
from .. import exits, output
from ..base import CliContext, as_json, run, selection_options, subcommand
from ..targets import choose_nodes

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...monitor.attestation import Attestation

UNVERIFIED = "that each key is inside a genuine TPM: it is trusted as found at the enrolment"
"""What an attestation does not prove. The user is told so."""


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
    """Verify with each node's TPM that it booted as it did at its enrolment. Needs tpm2-tools there, and changes
    nothing.

    Exit status: 0 all attested, 1 any is not, 2 usage error, 3 no nodes selected, 4 unreachable node.
    """
    from ...monitor.attestation import AttestationStatus, forget_baseline

    if forget and (enrol or not where):
        raise UsageError("--forget needs -w, and cannot be combined with --enrol")
    fleet = context.prompting_fleet()
    names = run(choose_nodes(fleet, where, exclude))
    if forget:
        forgotten = []
        for name in names:
            had_baseline = forget_baseline(name)
            if had_baseline:
                forgotten.append(name)
        if as_json:
            output.document({"schema": 1, "forgotten": forgotten})
        listed = fleet.fold(forgotten) or "none of these nodes was enrolled"
        output.note(clean(f"forgotten: {listed}"))
        return exits.OK

    results = run(fleet.queries.attest(names=names, enrol=enrol)).values()
    if as_json:
        _print_json(results)
    else:
        _print_table(fleet, results)

    if any(result.status is AttestationStatus.UNREACHABLE for result in results):
        return exits.UNREACHABLE
    return exits.OK if all(result.ok for result in results) else exits.FAILED


def _print_json(results: Collection[Attestation]) -> None:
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


def _print_table(fleet: FleetCore, results: Collection[Attestation]) -> None:
    """Print a row for each node, then what differs from the baselines, and how to accept that."""
    from ...monitor.attestation import AttestationStatus

    # `key` is the SHA-256 of the node's key, of which only the beginning is shown.
    rows = [(result.node, result.status, result.key[:16], result.why) for result in results]
    output.table(("NODE", "STATUS", "KEY", "WHY"), rows)
    for result in results:
        for line in result.differences:
            output.data(clean(f"{result.node}: {line}"))
    output.flush()  # so that the table comes before the notes, which go to standard error

    changed = [result.node for result in results if result.status is AttestationStatus.CHANGED]
    if changed:
        output.note(clean(f"if these changes are intended: gridtui attest --enrol -w '{fleet.fold(changed)}'"))
    if any(result.ok for result in results):
        output.note(f"unverified: {UNVERIFIED}")
