"""Repeat `--install` without losing what the service was installed with.

An option that is not given again is kept. The user is told what is kept, and what is replaced.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from ...errors import UsageError
from ...model import NOTHING, clean
from .. import invocation, output

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ..base import CliContext

SCHEDULER_VARIABLES = ("KUBECONFIG", "SLURM_CONF", "CONDOR_CONFIG")
"""Without these, a service could send jobs to another cluster than this shell does."""
_KEPT_VARIABLES = ("XDG_STATE_HOME", "XDG_CONFIG_HOME", "ANSIBLE_CONFIG", *SCHEDULER_VARIABLES)


class InstalledCommand(NamedTuple):
    """How an installed service calls gridtui. The defaults stand for no service."""

    argv: Sequence[str] = ()
    variables: Mapping[str, str] = NOTHING
    directory: str = "/"

    def get_option(self, *names: str) -> str | None:
        """Return the value of gridtui's option that has one of these names, or None if it is not given."""
        # Skip the options of what starts gridtui, as in `nice -n 5 gridtui`. Without the word `gridtui`, skip nothing.
        gridtui_index = invocation.locate_program(self.argv)
        words = self.argv[gridtui_index:]
        for option, value in pairwise(words):
            if option in names:
                return value
        return None


def choose_value(label: str, given: str | None, installed: str | None) -> str | None:
    """Return the given value, or else the installed one. Tell the user if the installed one is kept or replaced.

    `label` goes before the value in that message. With the label `-c `, it is `the service keeps -c FILE`.
    """
    if not installed or given == installed:
        return given
    if not given:
        output.note(clean(f"the service keeps {label}{installed}"))
        return installed
    output.warning(clean(f"this replaces the service's {label}{installed}"))
    return given


def open_service_fleet(context: CliContext, installed: InstalledCommand, need_nodes: bool = True) -> FleetCore:
    """Open the fleet that a service will use once it is installed again.

    What this command line does not give is taken from the `installed` service: the inventory, global options, some
    environment variables and the working directory. That changes `context` and this process.

    With `need_nodes`, it is an error if Prometheus is the source and cannot list the nodes.
    """
    from ...inventory import find as find_inventory

    kind_by_file = invocation.list_files(installed.argv)  # the files that its options -i and -c name
    old_sources = [Path(name) for name, kind in kind_by_file.items() if kind == "inventory"]
    # Keep the old inventory, unless this command has --source, or has an inventory from -i or a default location.
    if old_sources and not context.monitor_source and not find_inventory(context.sources):
        context.sources = tuple(old_sources)
        context.follows_move = True  # if these files were moved, use them at their new place
        paths = ", ".join(map(str, old_sources))
        output.note(clean(f"the service keeps the inventory {paths}"))

    _keep_options(context, installed)
    for name in _KEPT_VARIABLES:
        value = choose_value(f"{name}=", os.environ.get(name), installed.variables.get(name))
        if value:
            os.environ[name] = value
    _keep_directory(context, installed.directory)

    fleet = context.fleet(need_nodes=need_nodes)
    new_sources = set(map(os.path.realpath, fleet.inventory.sources))
    dropped = [path for path in old_sources if os.path.exists(path) and os.path.realpath(path) not in new_sources]
    if dropped:
        paths = ", ".join(map(str, dropped))
        output.warning(clean(f"this replaces the service's inventory {paths}"))
    return fleet


def _keep_options(context: CliContext, installed: InstalledCommand) -> None:
    """Fill in the global options that this command line lacks from those of the installed service."""
    old_config = installed.get_option("-c", "--config")
    if old_config and not context.config and not os.path.exists(old_config):
        raise UsageError(
            clean(f"the service's settings file {old_config} does not exist"),
            hint="name another one with -c, or use --remove first",
        )
    given_config = os.path.abspath(context.config) if context.config else None
    config = choose_value("-c ", given_config, old_config)
    if config:
        context.config = Path(config)
    context.host_keys = choose_value("--host-keys ", context.host_keys, installed.get_option("--host-keys"))
    context.monitor_source = choose_value("--source ", context.monitor_source, installed.get_option("--source"))


def _keep_directory(context: CliContext, directory: str) -> None:
    """Change to the installed service's directory if that has an ansible.cfg, and the current one has none.

    A systemd unit runs in the directory in which it was installed, if that has an ansible.cfg. So this keeps the
    service's ansible.cfg. If the current directory has one, that replaces it, with a warning.
    """
    from ...inventory import find

    old_file = Path(directory, "ansible.cfg")
    if not old_file.exists():
        return
    given_file = os.path.abspath("ansible.cfg") if os.path.exists("ansible.cfg") else None
    chosen_file = choose_value(label="", given=given_file, installed=str(old_file))
    if chosen_file != given_file:
        # Find the inventory's files first, because their paths may be relative to the directory that we leave.
        context.sources = tuple(source.absolute() for source in find(context.sources))
        os.chdir(directory)
