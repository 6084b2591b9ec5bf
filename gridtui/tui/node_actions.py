"""The actions that do the same on every page: they open a shell on a node, show its logs, restart its failed unit.

A page's targets are the nodes that an action applies to: the marked ones, otherwise the selected ones. An action that
can show only one node, such as `du`, takes the selected one even if others are marked.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from ..errors import UsageError
from . import steps
from .context import DashboardContext
from .kit.forms import MenuEntry, MenuScreen

_MAX_NUMBER_KEY = 9


class NodeActions:
    """The actions and `:` commands for the target nodes of a page, such as shell, exec, push and playbooks."""

    def __init__(self, context: DashboardContext, targets: Callable[[], Sequence[str]]) -> None:
        self._context = context
        self._targets = targets

    def action_shell(self) -> None:
        self._context.shells.open(self._targets())

    def action_panes(self) -> None:
        self._context.shells.open_panes(self._targets())

    def action_exec(self) -> None:
        self._context.navigator.open_run("exec", self._targets())

    def command_exec(self, command: str) -> None:
        self._context.navigator.run_command(command, self._targets())

    def action_files(self) -> None:
        self.command_files("")

    def command_files(self, path: str) -> None:
        node = self._context.navigator.find_one_node(self._targets())
        if node:
            self._context.navigator.open_files(node, path)

    def action_du(self) -> None:
        """Show what fills the file system that has a problem, or else the fullest one."""
        node = self._context.navigator.find_one_node(self._targets())
        if not node:
            return
        problem = steps.find_full_disk(self._context.feed.status(node))
        if problem:
            self._context.navigator.open_space(node, problem.object, by_files=problem.rule == "disk.inodes")
        else:
            self._context.navigator.open_space(node)

    def command_du(self, path: str) -> None:
        node = self._context.navigator.find_one_node(self._targets())
        if node:
            self._context.navigator.open_space(node, path)

    def action_reboot(self) -> None:
        self._context.navigator.open_updates(self._targets(), reboot=True)

    def action_uninstall(self) -> None:
        from ..fleet.uninstall import Uninstall

        operation = Uninstall(lambda: self._context.fleet.jobs)
        self._context.navigator.open_rollout(operation, self._targets(), title="Uninstall gridtui")

    def action_forwards(self) -> None:
        self.command_forwards("")

    def command_forwards(self, spec: str) -> None:
        """Open the list of port forwards. A `spec` such as `8080:80` also adds one, if that is allowed."""
        if spec and self._context.refuses("add_forward"):
            return
        self._context.navigator.open_forwards(self._targets(), spec)

    def action_logs(self) -> None:
        self._context.navigator.open_logs(self._targets())

    def command_logs(self, sources: str) -> None:
        from .logs.sources import parse_sources

        self._context.navigator.open_log_query(self._targets(), parse_sources(sources))

    def action_push(self) -> None:
        self._context.navigator.open_run("push", self._targets())

    def action_playbooks(self) -> None:
        self._context.navigator.open_playbooks(self._targets())


class SelectionKeys(NodeActions):
    """What the keys of the scope "selected" do on a page that does not implement them itself.

    The `:` commands of the same names do not come here. They go to the fleet screen, and cover all of its nodes.
    """

    def action_services(self) -> None:
        self._context.navigator.open_services(self._targets())

    def action_processes(self) -> None:
        self._context.navigator.open_processes(self._targets())

    def action_updates(self) -> None:
        self._context.navigator.open_updates(self._targets())

    def action_users(self) -> None:
        self._context.navigator.open_users(self._targets())

    def action_alerts(self) -> None:
        self._context.navigator.open_alerts()


class RepairActions:
    """The actions that look into a failed unit, restart it, and install security updates."""

    def __init__(self, context: DashboardContext, targets: Callable[[], Sequence[str]]) -> None:
        self._context = context
        self._targets = targets

    def action_install_security(self) -> None:
        self._context.navigator.install_security(self._targets())

    def action_fix_unit(self) -> None:
        self._choose_failed_unit("Restart", self._propose_repair)

    def action_why_failed(self) -> None:
        self._choose_failed_unit("Show the log", self._open_log)

    def _choose_failed_unit(self, title: str, act: Callable[[str, str], None]) -> None:
        """Call `act(node, unit)` for the failed unit of the selected node. If there are several, ask which."""
        context = self._context
        node = context.navigator.find_one_node(self._targets())
        if not node:
            context.app.warn("no node is selected")
            return

        status = context.feed.status(node)
        units = steps.list_failed_units(status)
        if not units:
            context.app.notify(steps.explain_no_failed_unit(status))
        elif len(units) == 1:
            act(node, units[0])
        else:
            entries = []
            for number, unit in enumerate(units, 1):
                key = str(number) if number <= _MAX_NUMBER_KEY else ""
                entries.append(MenuEntry(unit, partial(act, node, unit), key=key))
            context.app.push_screen(MenuScreen(f"{title} on {node}", entries, closes_on_text=True))

    def _propose_repair(self, node: str, unit: str) -> None:
        verb = steps.choose_repair(self._context.feed.status(node), unit)
        try:
            self._context.navigator.open_services([node], unit, verb=verb)
        except UsageError as error:  # the node has reported a name that no unit can have
            self._context.app.warn(error)

    def _open_log(self, node: str, unit: str) -> None:
        open_unit_logs(self._context, [node], unit)


def open_unit_logs(context: DashboardContext, nodes: Sequence[str], name: str) -> None:
    """Open the logs of a unit or, for a name such as `container:db`, of a container."""
    from ..monitor.probes.services import CONTAINER  # too slow for the first paint

    if name.startswith(CONTAINER):
        context.navigator.open_logs(nodes, container=name.removeprefix(CONTAINER))
    else:
        context.navigator.open_logs(nodes, unit=name)
