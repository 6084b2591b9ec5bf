"""`gridtui` without a command: open the dashboard."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from ... import inventory
from ..._base.terminals import require_terminal
from ...errors import StateError
from .. import exits, output
from ..base import run

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ..base import CliContext


def dashboard(context: CliContext) -> int:
    """Show the dashboard until the user quits, and return the exit status.

    Afterwards, send the nodes those changes of jobs, such as a cancel, that have not reached them yet.
    """
    require_terminal()
    fleet = context.fleet(explain=False)  # a missing inventory is explained by the notice below
    fleet.live.notifies = True  # send notifications about alerts, if they are configured
    fleet.live.asks_about_host_keys = True
    context.warn_of_network_state()
    banner, notice = _describe_source(context, fleet)
    status = run(show(fleet, banner, notice, context))

    # Repeat how to add machines, unless the user has saved an inventory in the dashboard meanwhile.
    if not fleet.inventory.sources and not fleet.prometheus:
        output.note(inventory.notice(context.sources))

    ended_by_signal = status > exits.FAILED
    if ended_by_signal or fleet.settings.guard.read_only:
        return status
    return _deliver_job_changes(context, fleet) or status


def _describe_source(context: CliContext, fleet: FleetCore) -> tuple[str, str]:
    """Return the dashboard's banner and its notice at startup, which say where the nodes come from.

    The nodes come from the files in `fleet.inventory.sources`, or from Prometheus. Both texts may be empty.
    """
    # The notice says that there is no inventory, or that Ansible's configuration has named it. Otherwise it is empty.
    notice = inventory.notice(context.sources)
    warnings = "\n".join(fleet.inventory.warnings)
    if fleet.prometheus:
        server = fleet.prometheus.url.split("/")[2]  # `host:9090` in `http://host:9090/path`
        banner = f"Prometheus {server}"
        if fleet.inventory.sources:
            return banner, notice
        return banner, warnings  # no inventory is needed, so do not say that it is missing
    if not fleet.inventory.sources:
        return "no inventory", f"{notice}\nor type :add_node"
    if not fleet.nodes:
        return "no machines", warnings
    return "", notice


def _deliver_job_changes(context: CliContext, fleet: FleetCore) -> int:
    """Send the changes of jobs that had not reached the nodes when the dashboard closed. Return the exit status."""
    from ...jobs.jobs import queue_exists
    from ..jobs.visits import deliver_pending

    with contextlib.suppress(StateError):  # the dashboard has already shown this error of the job queue
        if queue_exists():
            return deliver_pending(context, fleet)
    return exits.OK


async def show(fleet: FleetCore, banner: str = "", notice: str = "", context: CliContext | None = None) -> int:
    """Run the dashboard, close the fleet and return the exit status. `notice` is shown at startup.

    The demo passes no `context`. Its dashboard does not reload the settings, guide the first start or hand jobs over.
    """
    from ... import tui

    app = tui.Dashboard(fleet, banner)
    app.load_settings = context.settings if context else None
    app.guides_first_start = context is not None
    if notice:
        seconds_shown = 20 if banner else 5
        app.notify(notice, markup=False, timeout=seconds_shown)
    # On quitting, the dashboard can offer to hand the waiting jobs over to the nodes, which then start them alone.
    # `hands_over` is None to make no offer. Otherwise it begins as False, and becomes True if the user accepts.
    app.hands_over = False if context else None

    status = await tui.serve(app)
    if context and app.hands_over:
        from ..jobs.handover import hand_over

        # The dashboard's fleet is closed, so open a new one. Its logins may ask for passphrases in the terminal.
        reopened_fleet = context.prompting_fleet(warn=False)
        return await hand_over(reopened_fleet)
    return status
