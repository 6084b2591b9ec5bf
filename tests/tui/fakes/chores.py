"""Updates, disk usage and accounts for `FakeFleet`: the replies of simulated nodes, without SSH. Also the gallery's scenes for them."""

from types import SimpleNamespace

from gridtui.exec import ExecResult, ExecStatus
from gridtui.fleet.reboots import RebootResult
from gridtui.fleet.upgrades import UpgradeResult
from gridtui.ops.updates import Updater
from gridtui.sim import chores
from gridtui.tui.maintenance.space import SpaceScreen
from gridtui.tui.maintenance.updates import UpdatesScreen
from gridtui.tui.maintenance.users import UsersScreen


class FakeMachine:
    uptime, full, io300 = 7200, False, 0.0

    def __init__(self, name, now):
        self.now = now
        volume = SimpleNamespace(mount="/", size=500 << 30, kind="ext4", used=0.8)
        self.profile = SimpleNamespace(
            name=name, index=0, faults=(), hardware=SimpleNamespace(gpus=(), volumes=[volume])
        )

    def sessions(self):
        return []


class FakeChores:
    """Mixed into `FakeFleet`. The order and the checks of a rollout are tested in tests/fleet."""

    ask_sudo = None
    hostile_text = ""

    @property
    def updates(self):
        return SimpleNamespace(list=self._list_updates, apply=self._upgrade)

    @property
    def reboots(self):
        return SimpleNamespace(run=self._reboot)

    def create_runner(self):
        machines = vars(self).setdefault("machines", {})

        async def run(node, script, name, *arguments, on_lines=None, **options):
            machine = machines.setdefault(node.name, FakeMachine(node.name, self.now))
            reply = chores.run_script(name.removeprefix("gridtui-"), arguments, machine)
            reply = reply.replace("ada", "ada" + "".join(self.hostile_text.split()).replace("/", "")).encode(
                errors="replace"
            )
            if on_lines:
                on_lines(node.name, "stdout", reply.split(b"\n"))
            return ExecResult(node.name, ExecStatus.OK, 0, reply)

        return SimpleNamespace(run=run)

    async def find_sudo_password(self, nodes):
        return None

    async def _list_updates(self, names, refresh):
        self.require_writable()
        return {
            name: await Updater(self.create_runner()).list(self.nodes[name], refresh=refresh)
            for name in names
            if name in self.nodes
        }

    async def _upgrade(self, names, options, *, confirm, on_step, on_result, stop):
        updater, plans = Updater(self.create_runner()), {}
        for name, before in (await self._list_updates(names, True)).items():
            plans[name] = await updater.plan(self.nodes[name], before, security=options.security, drivers=False)
        if not await confirm(
            [UpgradeResult(name, "planned" if plan.has_work else "ok", plan=plan) for name, plan in plans.items()]
        ):
            return None
        for name in plans.keys() & self.nodes.keys():
            await updater.start(self.nodes[name], plans[name], drivers=False, continues=False)
        return {name: UpgradeResult(name, "upgraded", plan=plan) for name, plan in plans.items()}

    async def _reboot(self, names, *, when_free, confirm, **hooks):
        self.require_writable()
        is_confirmed = await confirm([RebootResult(name, "planned") for name in names])
        return {name: RebootResult(name, "rebooted") for name in names} if is_confirmed else None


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


CHORE_SCENES = {"updates": _show_survey("5"), "users": _show_survey("6"), "space": show_space}
CHORE_SCREENS = {"updates": UpdatesScreen, "users": UsersScreen, "space": SpaceScreen}
