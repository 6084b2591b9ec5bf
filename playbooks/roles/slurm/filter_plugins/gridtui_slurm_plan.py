"""Decide the members, controllers and users of a Slurm cluster from the nodes' reports. Standard library only.

The result is the cluster's "definition". Every member stores it in /etc/slurm/gridtui.json, and the copy with the
highest `serial` is the current one.

A "report" is what the module gridtui_slurm_inspect returns for one node. Its `request` has the node's variables, and
the part `common` of those must be the same on all members. The "selected" nodes are those that the playbook runs on.
One or two members are "controllers", which run the scheduler and keep the job queue in their "state" directory.
Members trust each other through a shared key of the service munge. "Accounting" is Slurm's database of jobs,
which it needs for the users' limits and for their `share`, the weight that decides whose jobs go first.

`reports` has the reports by node name. Some fields of a report:

    managed           whether this role has set up the node
    foreign           paths that show a Slurm or munge setup of someone else
    cluster           the node's copy of the definition as text, or ""
    users             the uids of its users, by name
    logins            the users that run the playbook and gridtui's jobs
    state_directory   whether the directory that the controllers share exists there
    fingerprint       identifies its munge key, or is "" if it has none

Some fields of its `request`:

    leave   true in an undo, which takes the node out of the cluster
    slots   the variable gridtui_slots: how many CPUs jobs may use, or empty for all
"""

from __future__ import annotations

import json
import re
import uuid
from collections import Counter
from collections.abc import Iterable
from itertools import cycle
from typing import Any

Data = dict[str, Any]

MAX_NODES = 500
FIRST_UID = 20000
"""Far above the uids that installers assign, so that it is also free on future members."""
UID_LIMIT = 60000
MAX_LISTED_NAMES = 8
NAME = r"(?!(?i:all|default|localhost)$)[A-Za-z0-9][A-Za-z0-9_.-]{0,62}"
"""A node's name. Slurm gives the three excluded words a special meaning."""
USER_NAME = r"(?!root$)[a-z_][a-z0-9_.-]{0,31}"
IP_ADDRESS = r"\d+(\.\d+){3}|[\da-fA-F]*:[\da-fA-F:]+"
KNOWN_DEFINITION = r'(?s)\{.*"schema": 1,.*\}\n'
"""A complete file gridtui.json, in the format that this release knows."""
LIMITS = ("jobs", "submitted", "cpus", "gpus", "memory_mb", "minutes")
RESERVED = "ClusterName|SlurmctldHost|StateSaveLocation|SlurmUser|NodeName|SlurmctldPrimaryOnProg"
"""The keywords of slurm.conf that the administrator may not set."""
FORCE = "-e slurm_force=true"


class InvalidCluster(Exception):
    """The cluster cannot be set up as requested; the text is one line for the user."""


def join_names(names: Iterable[str]) -> str:
    """Return the names for a message, sorted. A long list ends with `and 5 more`."""
    ordered = sorted(names)
    text = ", ".join(ordered[:MAX_LISTED_NAMES])
    unlisted_count = len(ordered) - MAX_LISTED_NAMES
    if unlisted_count > 0:
        text += f" and {unlisted_count} more"
    return text


def refuse(names: Iterable[str], message: str) -> None:
    """Raise InvalidCluster if there are any names. They replace `{}` in the message."""
    text = join_names(names)
    if text:
        raise InvalidCluster(message.replace("{}", text))


def validate(value: object, pattern: str, what: str, fix: str) -> str:
    """Return the value as text if it matches the pattern. Otherwise raise `invalid WHAT: VALUE; fix: FIX`."""
    if not re.fullmatch(pattern, str(value), re.ASCII):
        raise InvalidCluster(f"invalid {what}: {str(value)[:80]!r}; fix: {fix}")
    return str(value)


def parse_count(value: object, what: str) -> int:
    """Return the value as a whole number. Otherwise raise InvalidCluster, whose message calls the value `what`."""
    return int(validate(value, r"\d{1,10}", what, "use a whole number"))


def split_list(value: Any) -> list[Any]:
    """Return a list setting as a list. It may be written `a,b`, because `-e name=a,b` gives a string."""
    return value.replace(",", " ").split() if isinstance(value, str) else list(value)


def describe_difference(values: Data) -> str:
    """Given each node's value, return a text such as `A on node1; B on node2`, or "" if all have the same."""
    nodes_by_value: dict[str, list[str]] = {}
    for name, value in values.items():
        nodes_by_value.setdefault(str(value), []).append(name)
    if len(nodes_by_value) <= 1:
        return ""
    return "; ".join(f"{value} on {join_names(names)}" for value, names in nodes_by_value.items())


def round_down(number: int, step: int) -> int:
    return number // step * step


def describe_node(name: str, report: Data) -> Data:
    """Return a member's entry in the definition: its names and resources. Raises InvalidCluster if it cannot join."""
    request = report["request"]
    validate(name, NAME, "Slurm node name", "rename it in the inventory, with up to 63 letters, digits and `_.-`")
    if not report["supported"]:
        raise InvalidCluster(f"cannot install Slurm on {name}: it needs apt and systemd; fix: set slurm_group")
    refuse(report["foreign"], f"{name} has another Slurm or munge setup; fix: remove {{}}, or set slurm_group")

    slots = report["cpus"] if request["slots"] in ("", None) else request["slots"]
    slots_text = validate(slots, r"\d{1,4}(\.\d*)?", f"gridtui_slots of {name}", "use 0 to 9999")
    cpus = int(float(slots_text))  # slots may have a fraction, such as 2.5
    percent = int(validate(request["memory_percent"], r"100|[1-9]\d?", "slurm_memory_percent", "use 1 to 100"))
    address = request["address"] or report["address"]
    memory_mb = int(report["memory"]) * percent // 100
    return {
        "hostname": validate(report["hostname"], r"[\w-]+", f"host name of {name}", "hostnamectl set-hostname"),
        "address": validate(address, IP_ADDRESS, f"IP address of {name}", "set slurm_address"),
        "cpus": cpus,
        # Jobs can be bound to cores only if Slurm knows their real number.
        "pinned": cpus == report["cpus"],
        # Rounded, because the total varies between boots.
        "memory": max(64, round_down(memory_mb, 64)),
        "disk": round_down(int(report["disk"]), 256),
        "gpus": [validate(path, r"/dev/[\w/]+", f"GPU of {name}", "remove the file") for path in report["gpus"]],
        "cgroups": report["cgroups"] if request["cgroups"] else "",
    }


def find_version(reports: Data) -> str:
    """Return the version of Slurm that all nodes have or will install. Raises InvalidCluster if they differ."""
    versions = {name: report["version"] for name, report in reports.items() if report["version"]}
    refuse(reports.keys() - versions.keys(), "cannot find the package slurmd on {}; fix: run apt-get update there")
    difference = describe_difference(versions)
    if difference:
        raise InvalidCluster(f"cannot mix Slurm versions: {difference}; fix: upgrade nodes, or set slurm_group")
    too_old = [name for name, version in versions.items() if version < "22.05"]
    refuse(too_old, "Slurm is older than 22.05 on {}; fix: upgrade")
    return str(min(versions.values()))  # they are all equal, so this just picks one


def find_uid_conflict(user: str, uid: int, reports: Data) -> str:
    """Return why the user cannot have this uid on all nodes, or "" if nothing prevents it.

    Slurm identifies users by uid. After a conflict, a job would run as another user.
    """
    uids = {name: report["users"][user] for name, report in reports.items() if user in report["users"]}
    difference = describe_difference(uids)
    if difference:
        return f"user {user} has uid {difference}"

    for name, report in reports.items():
        if name in uids:  # the node has this user
            if uids[name] != uid:
                return f"user {user} has uid {uids[name]} on {name} instead of {uid}"
            continue
        # The user would be created on this node, so the uid must be free there.
        for other_user, other_uid in report["users"].items():
            if other_uid == uid:
                return f"uid {uid} of {user} belongs to {other_user} on {name}"
    return ""


def parse_limits(limits: Any) -> Data:
    """Check a mapping of limits, such as {jobs: 10}, and return it with whole numbers. Raises InvalidCluster."""
    if not isinstance(limits, dict):
        raise InvalidCluster(f"invalid limits {limits!r}; fix: use a mapping such as {{jobs: 10}}")
    refuse(limits.keys() - set(LIMITS), f"unknown limit {{}}; fix: use {', '.join(LIMITS)}")
    return {key: parse_count(value, f"limit {key}") for key, value in limits.items()}


def collect_existing_uids(reports: Data) -> dict[str, int]:
    """Return the uid of each user that some node has. If the nodes differ, the last one counts."""
    uids = {}
    for report in reports.values():
        uids.update(report["users"])
    return uids


def plan_listed_users(entries: list[Data], limits: Data, old_users: Data, reports: Data) -> Data:
    """Check the entries of slurm_users, and return each user's `uid`, `share` and `limits`.

    `limits` apply to all users, unless an entry has its own. `old_users` are the users of the old definition.
    The uid is the given one, else the one on the nodes or in the old definition, else the next free one.
    """
    old_uids = {user: entry["uid"] for user, entry in old_users.items() if "uid" in entry}
    known_uids = old_uids | collect_existing_uids(reports)
    taken_uids = set(known_uids.values())
    for report in reports.values():  # `known_uids` has only one uid for a user whose uid differs between nodes
        taken_uids.update(report["users"].values())
    taken_uids.update(parse_count(entry["uid"], "uid") for entry in entries if "uid" in entry)
    free_uids = (uid for uid in range(FIRST_UID, UID_LIMIT) if uid not in taken_uids)

    users: Data = {}
    for entry in entries:
        name = entry.get("name", "")
        user = validate(name, USER_NAME, "name in slurm_users", "use a lower-case login other than root")
        unknown_keys = entry.keys() - {"name", "uid", "share", "limits"}
        refuse(unknown_keys, f"unknown key {{}} of user {user}; fix: use uid, share or limits")

        uid = int(entry.get("uid") or known_uids.get(user) or next(free_uids))
        duplicates = [other for other in users if other == user or users[other]["uid"] == uid]
        refuse(duplicates, f"{user} and {{}} have the same name or uid; fix: edit slurm_users")

        share = parse_count(entry.get("share", 1), f"share of {user}")
        own_limits = parse_limits(entry.get("limits", {}))
        users[user] = {"uid": uid, "share": share, "limits": limits | own_limits}
    return users


def check_uids(listed_users: Data, reports: Data, notes: list[str]) -> None:
    """Check that each user has the same uid on all nodes, and that nobody else has it.

    A conflict raises InvalidCluster if the user is listed in slurm_users, or is `slurm`. For any other user, it appends
    a warning to `notes`.
    """
    listed_uids = {user: entry["uid"] for user, entry in listed_users.items()}
    all_uids = collect_existing_uids(reports) | listed_uids
    for user, uid in all_uids.items():
        conflict = find_uid_conflict(user, uid, reports)
        if not conflict:
            continue
        if user in listed_users or user == "slurm":
            raise InvalidCluster(f"{conflict}; fix: usermod --uid")
        notes.append(f"warning: {conflict}, so jobs can run as another user; fix: usermod --uid")


def collect_logins(old_users: Data, reports: Data) -> set[str]:
    """Return the existing accounts, other than root, that run the playbook or gridtui's jobs.

    The result also has the accounts that did so in earlier runs, because there may be several administrators.
    `old_users` has the users of the old definition.
    """
    existing_uids = collect_existing_uids(reports)
    logins = set()
    for report in reports.values():
        # This skips a missing account (None), and root (0).
        logins.update(user for user in report["logins"] if existing_uids.get(user))
    # Only the users from slurm_users are stored with a uid.
    earlier_logins = {user for user, entry in old_users.items() if "uid" not in entry}
    return logins | earlier_logins


def plan_users(common: Data, old_users: Data, reports: Data, notes: list[str]) -> Data:
    """Return the `share` and the `limits` of each user. A user with a `uid` is created where it is missing.

    The users are those of slurm_users and, with accounting, the accounts that run the playbook or gridtui's jobs.
    `old_users` are those of the old definition. Warnings are appended to `notes`. Raises InvalidCluster.
    """
    entries = [entry if isinstance(entry, dict) else {"name": entry} for entry in split_list(common["users"])]
    limits = parse_limits(common["limits"])
    needs_accounting = limits or any("share" in entry or "limits" in entry for entry in entries)
    if needs_accounting and not common["accounting"]:
        raise InvalidCluster("shares and limits need accounting; fix: set slurm_accounting to true")

    users = plan_listed_users(entries, limits, old_users, reports)
    check_uids(users, reports, notes)
    if common["accounting"]:
        for user in collect_logins(old_users, reports):
            # Slurm's database stores the names of users in lower case.
            users.setdefault(user.lower(), {"share": 1, "limits": limits})
    return users


def choose_controllers(wanted: list[str], old: list[str], nodes: Data, reachable: Data) -> list[str]:
    """Return one or two controllers, the primary first. Raises InvalidCluster.

    They are the `wanted` ones. If none are wanted, the `old` ones stay as far as they are still members (`nodes`), and
    `reachable` members fill the free places.
    """
    if len(wanted) > 2 or len(set(wanted)) < len(wanted):
        raise InvalidCluster("invalid slurm_controllers; fix: name one or two different nodes")
    outsiders = set(wanted) - nodes.keys()
    refuse(outsiders, "controller {} would not be a member; fix: run on it first, or change slurm_controllers")

    # A controller finds its place in the list by its host name, so only the first node with each host name counts.
    candidates = wanted or [*old, *reachable]
    first_by_hostname: dict[str, str] = {}
    for name in candidates:
        if name in nodes:
            first_by_hostname.setdefault(nodes[name]["hostname"], name)
    chosen = list(first_by_hostname.values())
    refuse(set(wanted) - set(chosen), "both controllers have the same host name; fix: hostnamectl set-hostname on {}")
    return chosen[:2]


class ClusterPlanner:
    """Plans one run. Its methods raise InvalidCluster. It has these attributes:

    reports      the report of each node that has answered, also outside the selection
    inventory    the names of all nodes
    group        the names in the inventory group that forms the cluster
    common       the settings for the whole cluster
    old          the current definition, or {} for a new cluster
    configured   the copy of the definition on each node that has one
    staying      the selected nodes that will be members
    leaving      the selected nodes from which Slurm will be removed
    removed      the old members that the new definition lacks
    nodes        the entry of each member in the new definition
    reachable    the report of each member that this run can update
    notes        messages for the administrator
    """

    def __init__(self, selected: list[str], reports: Data, groups: dict[str, list[str]]) -> None:
        self.reports = reports
        self.inventory = set(groups["all"])
        self.notes: list[str] = []
        self.group = self.find_group(selected, groups)
        selected_in_group = [name for name in selected if name in self.group]
        first_node = (selected_in_group or selected)[0]
        self.common = self.read_common(first_node)
        self.require_same_settings(selected_in_group)

        self.staying = [name for name in selected_in_group if not reports[name]["request"]["leave"]]
        # Other nodes of the group may belong to another cluster. An undo ignores them, and asks only the selected ones.
        is_undo = selected_in_group and not self.staying
        self.old, self.configured = self.find_cluster(selected_in_group if is_undo else self.group)

        not_staying = [name for name in selected if name not in self.staying]
        managed = [name for name in not_staying if reports[name]["managed"]]
        # A node outside the group loses Slurm only if it belongs to this cluster, and not to another one.
        self.leaving = [name for name in managed if name in selected_in_group or name in self.configured]

        old_nodes = self.old.get("nodes", {})
        # A member is removed if the inventory no longer has it, or if it is selected and does not stay.
        self.removed = {name for name in old_nodes if name not in self.inventory or name in not_staying}

        self.nodes = {name: node for name, node in old_nodes.items() if name not in self.removed}
        self.nodes |= {name: describe_node(name, reports[name]) for name in self.staying}
        # A member outside the selection can be updated if it has answered with its copy of the definition.
        updatable = set(self.staying) | (self.nodes.keys() & self.configured.keys())
        self.reachable = {name: reports[name] for name in self.group if name in updatable}

    def read_common(self, name: str) -> Data:
        """Return the settings for the whole cluster, as one node's variables have them."""
        return self.reports[name]["request"]["common"]

    def find_group(self, selected: list[str], groups: dict[str, list[str]]) -> list[str]:
        """Return the nodes of the inventory group that forms the cluster. `groups` has the nodes of each group.

        It is the first group other than `all` that a selected node names in slurm_group. If there is none, it is `all`.
        """
        named = [self.read_common(name)["group"] for name in selected]
        group = next((name for name in named if name != "all"), "all")
        refuse({group} - groups.keys(), "unknown group {}; fix: change slurm_group")
        return groups[group]

    def require_same_settings(self, names: list[str]) -> None:
        """Refuse if one of these nodes has other settings for the whole cluster than `common`."""
        for key, value in self.common.items():
            differing = [name for name in names if self.read_common(name)[key] != value]
            refuse(differing, f"slurm_{key} differs on {{}}; fix: set one value for all members")

    def find_cluster(self, names: list[str]) -> tuple[Data, Data]:
        """Return the current definition of the cluster that these nodes belong to, and each node's copy of it.

        Both are empty if the nodes have no cluster.
        """
        stored = {}
        for name, report in self.reports.items():
            text = report["cluster"]
            if text:
                validate(text, KNOWN_DEFINITION, f"/etc/slurm/gridtui.json on {name}", "remove it, or upgrade gridtui")
                stored[name] = json.loads(text)

        ids = {name: stored[name]["id"] for name in names if name in stored}
        difference = describe_difference(ids)
        if difference:
            raise InvalidCluster(f"found several clusters: {difference}; fix: undo one of them, or set slurm_group")
        copies = {name: copy for name, copy in stored.items() if copy["id"] in ids.values()}
        newest = max(copies.values(), key=lambda copy: copy["serial"], default={})
        return newest, copies

    def refuse_unless_forced(self, names: Iterable[str], message: str) -> None:
        """Like `refuse`, but it does nothing if the administrator has set slurm_force."""
        if not self.common["force"]:
            refuse(names, f"{message}, or use {FORCE}")

    def check_removal(self) -> None:
        """Refuse to remove members if jobs could be lost, and add notes about the removal."""
        # Only a working controller reports `busy`: the nodes with jobs, and "" if jobs are pending.
        answers = [self.reports[name]["busy"] for name in self.configured if self.reports[name]["busy"] is not None]
        busy = set().union(*answers)
        without_cluster = self.reports.keys() - self.configured.keys()
        # If Slurm has already been removed from all controllers, there are no jobs left to check for.
        controllers_are_undone = set(self.old.get("controllers", [])) <= without_cluster

        if not answers and not controllers_are_undone:
            self.refuse_unless_forced(self.removed, "cannot check {} for jobs: no controller answers; fix: start one")
        self.refuse_unless_forced(self.removed & busy, "cannot remove {}: jobs are running; fix: drain and wait")
        if busy and not self.reachable:  # no member would be left to run the jobs
            self.refuse_unless_forced(self.removed, "cannot remove {}: jobs are queued; fix: cancel them")

        if self.removed:
            self.notes.append(f"removing {join_names(self.removed)}")
        gone = self.removed - self.inventory
        if gone:
            self.notes.append(f"warning: Slurm and the munge key remain on {join_names(gone)}: not in the inventory")

    def check_state_directory(self) -> str:
        """Return the directory that the controllers share, or "" for none. It cannot change in an existing cluster."""
        directory = self.common["state_directory"]
        validate(directory, r"(/[\w.-]+)*/?", "slurm_state_directory", "use an absolute path without spaces")
        old_directory = self.old.get("state_directory", directory)
        if directory != old_directory:
            fix = f"set slurm_state_directory to {old_directory!r}, or undo first"
            raise InvalidCluster(f"cannot move the state; fix: {fix}")
        return directory

    def place_controllers(self) -> Data:
        """Return the fields `controllers`, `origin` and `state_directory` of the new definition.

        `origin` is `[NAME, SERIAL]`, and changes whenever a controller is added. NAME is the controller whose job queue
        counts; the other one copies it. SERIAL is only there so that the nodes notice each change.
        """
        old = self.old.get("controllers", [])
        directory = self.check_state_directory()
        new = choose_controllers(split_list(self.common["controllers"]), old, self.nodes, self.reachable)
        if directory:
            unmounted = [name for name in new if name in self.reports and not self.reports[name]["state_directory"]]
            refuse(unmounted, f"cannot find {directory} on {{}}; fix: mount it")
        # A former controller that does not answer would keep its scheduler.
        silent_former = set(old) - set(new) - self.reports.keys()
        self.refuse_unless_forced(silent_former, "cannot stop the former controller {}; fix: undo it first")

        # A controller that answers but has no definition was reinstalled, and has lost its state.
        reinstalled = self.reports.keys() - self.configured.keys()
        with_queue = [name for name in new if name in old and name not in reinstalled]
        if not with_queue and not directory:
            # For a new cluster, `old` is empty, so this refuses nothing.
            self.refuse_unless_forced(old, "the queue on {} would be lost; fix: replace one controller at a time")

        if with_queue == new:  # no controller is new, so none has to get the queue
            origin = self.old["origin"]
        else:
            source = with_queue[0] if with_queue else new[0]
            origin = [source, self.old.get("serial", 0)]
        return {"controllers": new, "origin": origin, "state_directory": directory}

    def place_database(self, controllers: list[str]) -> str:
        """Return the member that has the accounting database, or "" for none.

        The database stays on its node, also while accounting is off. If no node can take it, this turns accounting off.
        """
        old = str(self.old.get("database", ""))
        if not self.common["accounting"]:
            return old if old in self.nodes else ""
        self.refuse_unless_forced({old} & self.removed, "cannot remove {}: it has the accounting history; fix: keep it")
        if old in self.nodes:
            return old
        # Prefer the backup controller to the primary, so that the database still works when the backup takes over.
        by_preference = [*reversed(controllers), *self.staying]
        candidates = [name for name in by_preference if name in self.staying]
        if not candidates:
            self.common["accounting"] = False
            return ""
        return candidates[0]

    def keep_old_settings(self) -> None:
        """Put the settings of the old definition into `common`, because an undo must not change them.

        The controllers are kept too, unless one of them is being removed.
        """
        self.common |= {key: self.old[key] for key in ("state_directory", "settings", "accounting")}
        if not self.removed.intersection(self.old["controllers"]):
            self.common["controllers"] = self.old["controllers"]

    def check_members(self) -> None:
        """Refuse if there are too many members, if none runs jobs, or if two have the same address."""
        if len(self.nodes) > MAX_NODES:
            raise InvalidCluster(f"cannot set up more than {MAX_NODES} nodes; fix: set slurm_group")
        if not any(node["cpus"] for node in self.nodes.values()):
            raise InvalidCluster("no member would run jobs; fix: select a node with gridtui_slots of at least 1")
        addresses = [node["address"] for node in self.nodes.values()]
        duplicates = [name for name, node in self.nodes.items() if addresses.count(node["address"]) > 1]
        refuse(duplicates, "{} have the same address; fix: set slurm_address")

    def check_slurm_settings(self) -> None:
        """Refuse the administrator's lines for slurm.conf if they are malformed, or set a reserved keyword."""
        for key, value in self.common["settings"].items():
            # A keyword is one word, and none of RESERVED in any case. A value has no line break and no backslash.
            validate(key, rf"(?!(?i:{RESERVED})$)[A-Za-z]\w*", "keyword in slurm_settings", "remove it")
            validate(value, r"[^\n\r\\]+", f"value of {key}", "use one line")

    def define(self) -> Data:
        """Return the new definition. If it differs from the old one, it has the next serial."""
        is_undo = not self.staying
        if is_undo:
            self.keep_old_settings()
        self.check_members()
        self.check_slurm_settings()

        new_cluster = {"schema": 1, "id": uuid.uuid4().hex[:8], "serial": 0}
        # An existing cluster keeps its id and serial, because later fields replace earlier ones.
        cluster = new_cluster | self.old | self.place_controllers()
        cluster["nodes"] = self.nodes
        cluster["database"] = self.place_database(cluster["controllers"])
        cluster["accounting"] = self.common["accounting"]
        cluster["settings"] = self.common["settings"]
        if not is_undo:
            cluster["version"] = find_version(self.reachable)
            cluster["users"] = plan_users(self.common, self.old.get("users", {}), self.reachable, self.notes)
            # Whether Slurm admits only the users in its database, within their limits.
            cluster["enforce"] = bool(self.common["users"] or self.common["limits"])

        had_accounting = self.old.get("accounting")
        if cluster["accounting"] and not had_accounting:
            refuse({cluster["database"]} - self.reachable.keys(), "cannot reach the database on {}; fix: start it")
        if had_accounting and not cluster["accounting"]:
            self.notes.append("warning: switching off accounting, fair share and limits")

        if cluster != self.old:
            self.review_change(cluster["controllers"])
            cluster["serial"] += 1
        return cluster

    def review_change(self, controllers: list[str]) -> None:
        """Refuse a change of the definition that a controller would miss. Otherwise, add notes that describe it."""
        # A controller that returned with an old list of nodes would terminate the jobs on the new ones.
        refuse(
            set(controllers) - self.reachable.keys(),
            "cannot change the cluster without its controller {}; fix: start and select it, or set slurm_controllers",
        )
        controller_and_backup = ", backup: ".join(controllers)
        self.notes.append(f"members: {join_names(self.nodes)}; controller: {controller_and_backup}")
        without_cgroups = join_names(name for name in self.staying if not self.nodes[name]["cgroups"])
        if without_cgroups:
            self.notes.append(f"no cgroups on {without_cgroups}: memory is polled, CPUs and GPUs are not confined")

    def review_unreachable(self) -> None:
        """Add notes about the nodes that have not answered.

        Refuse to create a cluster if they are half of the group or more, because they may already form one.
        """
        silent = set(self.group) - self.reports.keys()
        if silent and self.staying and not self.old:
            if 2 * len(silent) >= len(self.group):
                self.refuse_unless_forced(
                    silent, "cannot check {} for an existing cluster: unreachable; fix: start them"
                )
            self.notes.append(f"warning: creating a new cluster without checking {join_names(silent)}: unreachable")

        missed = self.nodes.keys() - self.reachable.keys()
        if missed:
            self.notes.append(
                f"warning: cannot update the members {join_names(missed)}; fix: run again when they are reachable"
            )

    def plan_munge_key(self, controllers: list[str]) -> Data:
        """Return the member that provides the munge key (`key_source`), and those that need it (`keyless`).

        The key that most members have is chosen, and at a tie a controller's. If no member has a key, the first
        controller makes one. `keyless` includes the members that have another key.
        """
        fingerprints = {name: report["fingerprint"] for name, report in self.reachable.items()}
        member_counts = Counter(fingerprints.values())
        candidates = [*controllers, *fingerprints]  # at a tie, max() returns the first
        holders = [name for name in candidates if name in self.configured and fingerprints.get(name)]
        source = max(holders, key=lambda name: member_counts[fingerprints[name]], default=controllers[0])

        wanted = fingerprints.get(source)
        keyless = [name for name, fingerprint in fingerprints.items() if not fingerprint or fingerprint != wanted]
        return {"key_source": source, "keyless": keyless}

    def plan(self, selected: list[str]) -> Data:
        """Return the plan for the role's tasks. Its `cluster` is the new definition, or "" if no member remains.

        Ansible runs tasks only for the selected nodes, but members outside the selection need the new definition too.
        So these are divided among the selected nodes. `targets` has, for each selected node, the members that its tasks
        update: itself if it stays, and its part of the others.
        """
        self.check_removal()
        self.review_unreachable()
        targets = {name: [name] if name in self.staying else [] for name in selected}
        result = {"error": "", "notes": self.notes, "leaving": self.leaving, "targets": targets, "cluster": ""}
        if not self.reachable:
            return result

        cluster = self.define()
        outdated = [name for name in self.reachable if name not in selected and self.configured[name] != cluster]
        for name, updater in zip(outdated, cycle(selected)):
            targets[updater].append(name)
        # The space in front keeps this a text. Older versions of Ansible would turn plain JSON into a dictionary.
        result["cluster"] = " " + json.dumps(cluster, sort_keys=True)
        result["database"] = cluster["database"] if cluster["accounting"] else ""
        return result | self.plan_munge_key(cluster["controllers"])


def plan_cluster(selected: list[str], own: list[Data], others: list[Data], groups: dict[str, list[str]]) -> Data:
    """Return the plan of ClusterPlanner, or only an `error` if the cluster is invalid.

    `own` and `others` are what Ansible has registered for the role's two inspection tasks, each with one item per
    selected node. An item of `own` is the inspection of that node. An item of `others` is a loop in which that node has
    inspected nodes outside the selection. A node that has not answered has no `report`. `groups` is the inventory's.
    """
    results = {}
    for loop in others:
        for result in loop.get("results", []):
            node_name = result["item"]
            results[node_name] = result
    results |= dict(zip(selected, own, strict=True))
    reports = {name: json.loads(result["report"]) for name, result in results.items() if "report" in result}
    try:
        return ClusterPlanner(selected, reports, groups).plan(selected)
    except InvalidCluster as error:
        return {"error": str(error)}


class FilterModule:
    """The filters that Ansible loads from this file."""

    def filters(self) -> Data:
        return {"gridtui_slurm_plan": plan_cluster}
