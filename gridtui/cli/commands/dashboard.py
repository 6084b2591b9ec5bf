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
    """Open the dashboard over the inventory."""
    require_terminal()
    fleet = context.fleet(explain=False)
    fleet.live.notifies = True
    context.warn_of_network_state()
    banner = ""
    notice = inventory.notice(context.sources)
    if fleet.prometheus:
        banner = f"Prometheus {fleet.prometheus.url.split('/')[2]}"
        notice = notice if fleet.inventory.sources else "\n".join(fleet.inventory.warnings)
    elif not fleet.inventory.sources:
        banner = "no inventory"
        notice = f"{notice}\nor type :add_node"
    elif not fleet.nodes:
        banner = "no machines"
        notice = "\n".join(fleet.inventory.warnings)
    status = run(show(fleet, banner, notice, context))
    if not fleet.inventory.sources and not fleet.prometheus:  # unless the first start has saved one
        output.note(inventory.notice(context.sources))
    if status <= exits.FAILED and not fleet.settings.guard.read_only:  # not after a signal
        from ...jobs.jobs import queue_exists
        from ..jobs.visits import deliver_pending

        with contextlib.suppress(StateError):  # the dashboard has shown it
            status = (queue_exists() and deliver_pending(context, fleet)) or status
    return status


async def show(fleet: FleetCore, banner: str = "", notice: str = "", context: CliContext | None = None) -> int:
    """Run the dashboard, close the fleet and return the exit status. `notice` is shown at startup."""
    from ... import tui

    app = tui.Dashboard(fleet, banner)
    app.load_settings = context.settings if context else None
    app.guides_first_start = context is not None
    if notice:
        app.notify(notice, markup=False, timeout=20 if banner else 5)
    app.hands_over = False if context else None
    status = await tui.serve(app)
    if context and app.hands_over:
        from ..jobs.handover import hand_over

        return await hand_over(context.prompting_fleet(warn=False))
    return status
