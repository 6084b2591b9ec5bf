"""`gridtui attest`: verify how nodes booted, with their TPM."""

from __future__ import annotations

import time

import click

from ...errors import UsageError
from ...model import clean
from .. import exits, output
from ..base import CliContext, as_json, run, selection_options, subcommand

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
    from ..prompts import passphrase_prompt

    if forget and (enrol or not where):
        raise UsageError("--forget needs -w, and cannot be combined with --enrol")
    fleet = context.fleet(ask=passphrase_prompt())
    if not (names := run(fleet.selector.choose(where, exclude))):
        output.warning("nothing is selected")
        return exits.NOTHING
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
                "name": other.node,
                "status": other.status,
                "why": other.why or None,
                "key": other.key or None,
                "differences": other.differences,
            }
            for other in results
        ]
        output.document({"schema": 1, "time": time.time(), "nodes": nodes, "unverified": [UNVERIFIED]})
    else:
        output.table(
            ("NODE", "STATUS", "KEY", "WHY"),
            [(other.node, other.status, other.key[:16], other.why) for other in results],
        )
        for attestation in results:
            for line in attestation.differences:
                output.data(clean(f"{attestation.node}: {line}"))
        output.flush()
        if changed := [other.node for other in results if other.status is AttestationStatus.CHANGED]:
            output.note(clean(f"if these changes are intended: gridtui attest --enrol -w '{fleet.fold(changed)}'"))
        if any(other.ok for other in results):
            output.note(f"unverified: {UNVERIFIED}")
    if any(other.status is AttestationStatus.UNREACHABLE for other in results):
        return exits.UNREACHABLE
    return exits.OK if all(other.ok for other in results) else exits.FAILED
