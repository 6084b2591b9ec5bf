"""The gallery's scenes of updates, disk usage, accounts and a rollout."""

from gridtui.tui.kit.dialogs import ConfirmScreen
from gridtui.tui.maintenance.rollout_screen import RolloutScreen
from gridtui.tui.maintenance.space import SpaceScreen
from gridtui.tui.maintenance.updates import UpdatesScreen
from gridtui.tui.maintenance.users import UsersScreen


def _show_survey(key):
    async def show(app, pilot):
        from .services import wait_for_replies

        await pilot.press(key)
        await wait_for_replies(pilot)

    return show


async def show_space(app, pilot):
    from ..screens import until

    await pilot.press("d")
    await until(pilot, lambda: isinstance(app.screen, SpaceScreen) and app.screen.rows)


async def show_rollout(app, pilot):
    """An uninstall that waits for a playbook on two nodes, while a third has nothing to remove."""
    from ..screens import until

    fleet = app.context.fleet
    names = list(fleet.nodes)[5:8]
    fleet.held = set(names)
    fleet.get_machine(names[1]).playbooks = []
    app.context.marks.set(names)
    await pilot.press("ctrl+delete")
    await until(pilot, lambda: isinstance(app.screen, ConfirmScreen) and app.screen.is_mounted)
    await pilot.press("y")
    await until(pilot, lambda: isinstance(app.screen, RolloutScreen) and fleet.played)


CHORE_SCENES = {"updates": _show_survey("5"), "users": _show_survey("6"), "space": show_space, "rollout": show_rollout}
CHORE_SCREENS = {"updates": UpdatesScreen, "users": UsersScreen, "space": SpaceScreen, "rollout": RolloutScreen}
