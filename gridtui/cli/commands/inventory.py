"""`gridtui inventory`: read, check and convert inventories, and discover hosts.

`node.public(FIELD)` is the value of a field, or `<vault>` if the inventory has it encrypted. A node's `problem` says
why it cannot be used, and is empty if it can.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click

from ... import inventory
from ...errors import InventoryError, SettingsError, UsageError
from ...inventory.discovery import refresh_members
from ...model import Node, clean
from .. import exits, output
from ..base import CliContext, Duration, as_json, run, selection_options, subcommand

if TYPE_CHECKING:
    from ...inventory.discovery.mdns import AnnouncedHost

_SSH_PORT = 22


@click.group("inventory", short_help="Read, check and convert inventories.", invoke_without_command=True)
@click.pass_context
def command(ctx: click.Context) -> None:
    """Read, check and convert Ansible inventories: YAML, INI, and any source that ansible-inventory supports."""
    if ctx.invoked_subcommand is None:
        output.note(ctx.get_help())
        ctx.exit(exits.USAGE)


@subcommand("list", short_help="List nodes.")
@selection_options
@as_json
def list_nodes(context: CliContext, where: str, exclude: str, as_json: bool) -> int:
    """List nodes with address, port, user and groups. Select by name, group or label; live conditions are not
    available.
    """
    from ...inventory import report

    loaded = _load(context)
    names = _select_nodes(loaded, where, exclude)
    if as_json:
        output.document(report.as_json(loaded, names))
        return exits.OK

    head = ["NODE", "ADDRESS", "PORT", "USER", "GROUPS"]
    has_problems = any(loaded.nodes[name].problem for name in names)
    if has_problems:
        head.append("PROBLEM")
    rows = []
    for name in names:
        node = loaded.nodes[name]
        address = "local" if node.local else node.public("address")
        port = str(node.public("port") or "")
        user = node.public("user") or ""
        row = [name, address, port, user, ",".join(node.groups)]
        if has_problems:
            row.append(node.problem)
        rows.append(row)
    output.table(head, rows, right=(head.index("PORT"),))
    return exits.OK


@subcommand("show", short_help="Show the effective variables of nodes.")
@click.argument("selection", nargs=-1, required=True)
@as_json
def show(context: CliContext, selection: tuple[str, ...], as_json: bool) -> int:
    """Show the address, options, labels, groups and variables of the nodes in SELECTION. Secrets are masked."""
    from ...inventory import report

    loaded = _load(context)
    names = _select_nodes(loaded, where=",".join(selection), exclude="")
    if as_json:
        output.document(report.as_json(loaded, names))
    else:
        output.data("---\n".join(report.as_yaml(loaded.nodes[name]) for name in names))
    return exits.OK


@subcommand("validate", short_help="Check the inventory for errors.")
@as_json
def validate(context: CliContext, as_json: bool) -> int:
    """List all errors in the inventory with file, line and column. Exits with 1 on errors, but not on warnings."""
    sources = _find_sources(context)
    if not sources:
        raise UsageError(
            "no inventory found", hint="fix: `gridtui inventory import > inventory.yaml`, or name one with -i"
        )

    problems, loaded = inventory.validate(sources)  # `loaded` is None if there are errors
    if loaded and (threshold_errors := _list_threshold_errors(loaded.nodes.values())):
        problems = threshold_errors
        loaded = None
    if as_json:
        errors = [
            {"file": item.file, "line": item.line, "column": item.column, "message": item.message, "hint": item.hint}
            for item in problems
        ]
        warnings = list(loaded.warnings) if loaded else []
        output.document({"schema": 1, "valid": loaded is not None, "errors": errors, "warnings": warnings})
        return exits.FAILED if loaded is None else exits.OK

    for problem in problems:
        output.error(problem, context.verbosity)
    if loaded is None:
        return exits.FAILED
    for text in loaded.warnings:
        output.warning(text)
    nodes = "1 node" if len(loaded.nodes) == 1 else f"{len(loaded.nodes)} nodes"
    groups = "1 group" if len(loaded.groups) == 1 else f"{len(loaded.groups)} groups"
    output.data(f"{nodes} in {groups}: valid")
    return exits.OK


def _list_threshold_errors(nodes: Iterable[Node]) -> list[InventoryError]:
    """Return an error for each table `gridtui_thresholds` that a check would reject, with its first node."""
    from ...monitor.health import rules_for
    from ...settings import Settings

    first_nodes: dict[str, Node] = {}
    for node in nodes:
        if node.thresholds:
            first_nodes.setdefault(str(node.thresholds), node)

    errors = []
    for node in first_nodes.values():
        try:
            rules_for(node, Settings())
        except SettingsError as error:
            if "thresholds" in node.encrypted:  # the message would reveal the value
                errors.append(InventoryError(f"gridtui_thresholds of {node.name} is encrypted, and is invalid"))
            else:
                errors.append(InventoryError(error.message, hint=error.hint))
    return errors


@subcommand("import", short_help="Create an inventory from ssh_config and known_hosts.")
@click.option("--ssh-config", type=click.Path(path_type=Path), help="Read this file instead of ~/.ssh/config.")
@click.option("--known-hosts", type=click.Path(path_type=Path), help="Read this file instead of ~/.ssh/known_hosts.")
@click.option("--tailscale", is_flag=True, help="Print the Linux machines of your tailnet instead.")
def import_inventory(context: CliContext, ssh_config: Path | None, known_hosts: Path | None, tailscale: bool) -> int:
    """Print a YAML inventory of the hosts in ssh_config and known_hosts.

    Save it with `gridtui inventory import > inventory.yaml`. Hashed names and code hosts such as github.com are
    skipped.

    With Prometheus as the source, print its targets instead.
    """
    from ...inventory.from_ssh import build_inventory

    has_ssh_files = ssh_config or known_hosts
    if tailscale:
        from ...inventory import from_tailscale

        if has_ssh_files:
            raise UsageError("cannot combine --tailscale with --ssh-config or --known-hosts")
        output.data(from_tailscale.import_hosts())
        return exits.OK

    if not has_ssh_files and _uses_prometheus(context):
        output.data(_import_targets(context))
        return exits.OK

    imported = build_inventory(ssh_config, known_hosts)
    output.data(imported.text)
    if not imported.has_hosts:
        output.warning(
            "no machines found in ssh_config and known_hosts; the comments list skipped hosts and show how to add yours"
        )
    return exits.OK


@subcommand("discover", short_help="Find SSH hosts on the local network, and add them.")
@click.option(
    "--timeout", type=Duration(most=600), default="3", metavar="TIME", help="Listen this long.  [default: 3s]"
)
@click.option(
    "--interface",
    "interfaces",
    multiple=True,
    metavar="ADDRESS",
    help="Listen only on the interface with this IPv4 address.",
)
@click.option("--yes", is_flag=True, help="Add all new hosts without asking.")
@as_json
def discover(context: CliContext, timeout: float, interfaces: tuple[str, ...], yes: bool, as_json: bool) -> int:
    """List the hosts that announce SSH by mDNS, and add those that you confirm to the inventory's group `discovered`.

    Anyone on the network can announce any name, so host keys are still verified at the first login. Exits with 3 if no
    host is found.
    """
    from ...inventory.discovery.mdns import browse_hosts
    from ...inventory.edit import NodeFields, plan_node

    addresses = _parse_interfaces(interfaces)
    sources = _find_sources(context)
    guard = context.settings().guard  # makes `patch.write` fail in read-only mode
    loaded = inventory.load(sources) if sources else inventory.localhost()
    hosts = run(browse_hosts(timeout, addresses))

    known_endpoints = {(node.address, node.port or _SSH_PORT) for node in loaded.nodes.values()}
    statuses = {}  # by host: `known`, `ambiguous`, `added`, or `new` if the user has not added it
    for host in hosts:
        endpoints = {(host.address, host.port), (f"{host.name}.local", host.port)}
        hosts_with_this_name = [other for other in hosts if other.name == host.name]
        if host.name in loaded.nodes or endpoints & known_endpoints:
            statuses[host] = "known"
        elif len(hosts_with_this_name) > 1:
            statuses[host] = "ambiguous"
        elif yes or _ask_to_add(host, as_json):
            port = "" if host.port == _SSH_PORT else str(host.port)
            fields = NodeFields(host.name, host.address, port=port, groups=("discovered",))
            patch = plan_node(loaded, old=NodeFields(), new=fields)  # blank old fields mean a new node
            patch.write(guard)
            loaded = inventory.load(patch.sources)  # the next patch must start from the changed files
            statuses[host] = "added"
        else:
            statuses[host] = "new"

    _print_hosts(hosts, statuses, as_json)
    if "added" in statuses.values():
        output.note(clean(f"added to {loaded.sources[0]}; next: gridtui provision -w @discovered"))
    elif "new" in statuses.values():
        output.note("nothing was added; confirm on a terminal, or use --yes")
    elif not hosts:
        output.warning("no host announces SSH; on Linux, avahi-daemon does with ssh.service in /etc/avahi/services")
    return exits.OK if hosts else exits.NOTHING


def _parse_interfaces(interfaces: Sequence[str]) -> tuple[str, ...]:
    """Return the values of --interface as IPv4 addresses. Raises UsageError."""
    import ipaddress

    try:
        return tuple(str(ipaddress.IPv4Address(interface)) for interface in interfaces)
    except ValueError as error:
        raise UsageError(f"invalid interface: {error}", hint="`ip -4 -brief address` lists the addresses") from None


def _ask_to_add(host: AnnouncedHost, as_json: bool) -> bool:
    """Ask whether to add a host to the inventory. Without a terminal, and with --json, the answer is no."""
    from .. import prompts

    if not prompts.has_terminal() or as_json:
        return False
    return prompts.confirm(f"Add {host.name} ({host.address}:{host.port})?")


def _print_hosts(hosts: Sequence[AnnouncedHost], statuses: dict[AnnouncedHost, str], as_json: bool) -> None:
    from dataclasses import asdict

    if as_json:
        entries = [{**asdict(host), "status": status} for host, status in statuses.items()]
        output.document({"schema": 1, "hosts": entries})
    elif hosts:
        rows = [(host.name, host.address, str(host.port), statuses[host]) for host in hosts]
        head = ("NAME", "ADDRESS", "PORT", "STATUS")
        output.table(head, rows, right=(head.index("PORT"),))
        output.flush()  # the table must appear before the note that follows on standard error


@subcommand("graph", short_help="Show groups and nodes as a tree.")
@click.argument("group", default="all")
@as_json
def graph(context: CliContext, group: str, as_json: bool) -> int:
    """Show the groups and nodes below GROUP as a tree, like `ansible-inventory --graph`."""
    import difflib

    from ...inventory import report

    loaded = _load(context)
    group = group.removeprefix("@")
    if group not in loaded.groups:
        similar = difflib.get_close_matches(group, loaded.groups, n=1)
        hint = f"did you mean {similar[0]}?" if similar else ""
        raise UsageError(f"unknown group `{group}`", hint=hint)

    if as_json:
        groups = {
            name: {"children": list(loaded.children.get(name, ())), "nodes": list(loaded.members.get(name, ()))}
            for name in loaded.groups
        }
        output.document({"schema": 1, "group": group, "groups": groups})
        return exits.OK
    output.data("\n".join(report.graph(loaded, group)))
    return exits.OK


def _uses_prometheus(context: CliContext) -> bool:
    """Whether the monitor reads from Prometheus instead of asking the nodes."""
    return context.settings().monitor.source != "ssh"


def _import_targets(context: CliContext) -> str:
    """Return a YAML inventory of the targets that Prometheus scrapes. Each is listed under its first group."""
    import yaml

    from ...monitor.prometheus.reader import PrometheusReader

    reader = PrometheusReader(context.settings())
    targets = reader.build_inventory(reader.list_targets())
    for text in targets.warnings:
        output.warning(text)

    groups: dict[str, dict[str, dict[str, object]]] = {}
    for name, node in targets.nodes.items():
        if node.problem:
            output.warning(f"skipped: {node.problem}")
            continue
        # Leave out labels with a brace: Ansible would evaluate them as templates.
        labels = {key: value for key, value in node.labels.items() if "{" not in key + value}
        variables: dict[str, object] = {"gridtui_labels": labels}
        if node.local:
            variables["ansible_connection"] = "local"
        group = groups.setdefault(node.groups[0], {"hosts": {}})
        group["hosts"][name] = variables
    return yaml.safe_dump({"all": {"children": groups}})


def _find_sources(context: CliContext) -> list[Path]:
    """Return the inventory's files.

    A file may list the members of a Serf cluster. It is updated first, and problems with that are printed as warnings.
    """
    sources = inventory.find(context.sources)
    for text in refresh_members(sources, context.settings):
        output.warning(text)
    return sources


def _load(context: CliContext) -> inventory.Inventory:
    """Load the inventory and print its warnings. Without one, use the targets of Prometheus, or else this machine."""
    sources = _find_sources(context)
    if not sources and _uses_prometheus(context):
        return context.fleet().inventory

    loaded = inventory.load(sources) if sources else inventory.localhost()
    for text in loaded.warnings:
        output.warning(text)
    is_terminal = output.live()
    if is_terminal:
        # The notice says that there is no inventory, or that it comes from Ansible's configuration.
        notice = inventory.notice(context.sources)
        if notice:
            output.note(notice)
    return loaded


def _select_nodes(loaded: inventory.Inventory, where: str, exclude: str) -> list[str]:
    """Return the names that a selection matches. Raises UsageError if it needs live data, as `load>1` does."""
    selection = inventory.combine_selections(where, exclude, loaded)
    needs_live_data = bool(selection.needs)
    if needs_live_data:
        raise UsageError(
            "this selection needs live data, but this command only reads the inventory",
            hint="select by name, @group or label",
        )
    from ...fleet.core import FleetCore
    from ...settings import Settings

    # This fleet is never started, and only evaluates the selection. Without live data, the candidates are the matches.
    fleet = FleetCore(loaded, Settings())
    return fleet.selector.candidates(selection)


for part in (list_nodes, show, validate, import_inventory, discover, graph):
    command.add_command(part)
