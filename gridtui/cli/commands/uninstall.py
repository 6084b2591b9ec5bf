"""`gridtui uninstall`: take gridtui's changes off the nodes."""

from __future__ import annotations

from typing import Any

from ..base import CliContext, selection_options, subcommand
from ..operations import open_fleet, plan_options, run_with_plan


@subcommand("uninstall", changes=True)
@selection_options
@plan_options
def command(context: CliContext, **options: Any) -> int:
    """Take gridtui's changes off the nodes: undo the shipped playbooks, and remove its files and keys.

    It shows the plan and the protections that each node loses, and asks. It keeps people's accounts and homes, and your
    login. It changes nothing while a selected node has jobs, or results that nobody has fetched.

    Exit status: 0 ok, 1 refused or failed on a node, 2 usage error, 3 nothing selected, 4 node unreachable, 130
    interrupted.
    """
    from ...fleet.uninstall import Uninstall, encode_outcome

    fleet = open_fleet(context, options)
    operation = Uninstall(get_jobs=lambda: fleet.jobs)  # `fleet.jobs` is created only when it is first used
    # Show the plan, ask, and apply it. `encode_outcome` gives a node's entry for --json.
    return run_with_plan(fleet, operation, options, encode_outcome)
