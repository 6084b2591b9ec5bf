"""`gridtui replay`: show a recording in the dashboard, without contacting any node."""

from __future__ import annotations

from pathlib import Path

import click

from ..._base.terminals import require_terminal
from ...model import amounts
from .. import output, recordings
from ..base import CliContext, run, subcommand


@subcommand("replay")
@click.argument("path", metavar="[FILE]", required=False, type=click.Path(path_type=Path))
@click.option(
    "--at", metavar="TIME", help="Start at TIME: `2h` before the end, `14:30`, `2026-11-22T14:30`.  [default: 10min]"
)
def command(context: CliContext, path: Path | None, at: str | None) -> int:
    """Replay the inventory's recording, or a FILE from `gridtui history export`, in the dashboard.

    Keys: `;` pauses, `,` and `.` step, `{` and `}` jump, `(` and `)` go to alarms, `+` and `-` change the speed.
    """
    require_terminal()
    banner = "RECORDING"
    if path is None:
        fleet = context.fleet(need_nodes=False)
        team = fleet.live.team_history
        if team:
            output.note(team.explain_replay())
            banner = "LOCAL RECORDING"
        path = recordings.find_recording(fleet)
    from ... import tui
    from ...tui.replay import Replay

    replay = Replay(path, context.settings())
    replay.open()

    async def show() -> int:
        try:
            start = amounts.parse_time(at or "10min", replay.until)  # counted back from the end of the recording
            await replay.seek(start)
            app = tui.Dashboard(replay, banner)  # the replay takes the place of the fleet, under this banner
            app.initial_replay = replay  # makes the dashboard start in replay mode, and not as a live view
            return await tui.serve(app)
        finally:
            await replay.close()

    return run(show())
