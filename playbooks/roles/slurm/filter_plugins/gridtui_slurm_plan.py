"""Decide the members, controllers and users of a Slurm cluster from the nodes' reports. Standard library only.

Every member stores the resulting definition in /etc/slurm/gridtui.json. The one with the highest `serial` is current.
"""

from __future__ import annotations

import json
import re
import uuid
from collections.abc import Iterable
from typing import Any

Data = dict[str, Any]

MAX_NODES = 500
FIRST_UID = 20000
"""Far above the uids that installers assign, so that it is also free on future members."""
NAME = r"(?!(?i:all|default|localhost)$)[A-Za-z0-9][A-Za-z0-9_.-]{0,62}"
LIMITS = ("jobs", "submitted", "cpus", "gpus", "memory_mb", "minutes")
RESERVED = "ClusterName|SlurmctldHost|StateSaveLocation|SlurmUser|NodeName|SlurmctldPrimaryOnProg"
FORCE = "-e slurm_force=true"


class InvalidCluster(Exception):
    """The cluster cannot be set up as requested; the text is one line for the user."""


def join_names(names: Iterable[str]) -> str:
    ordered = sorted(names)
    return ", ".join(ordered[:8]) + (f" and {len(ordered) - 8} more" if ordered[8:] else "")


def refuse(names: Iterable[str], message: str) -> None:
    """Raise if there are any names; they replace `{}`."""
    text = join_names(names)
    if text:
        raise InvalidCluster(message.replace("{}", text))


def validate(value: object, pattern: str, what: str, fix: str) -> str:
    if not re.fullmatch(pattern, str(value), re.ASCII):
        raise InvalidCluster(f"invalid {what}: {str(value)[:80]!r}; fix: {fix}")
    return str(value)


def parse_count(value: object, what: str) -> int:
    return int(validate(value, r"\d{1,10}", what, "use a whole number"))


def split_list(value: Any) -> list[Any]:
    """Accept `a,b` for a list, because `-e name=a,b` gives a string."""
    return value.replace(",", " ").split() if isinstance(value, str) else list(value)


def describe_difference(values: Data) -> str:
    """`A on node1; B on node2`, or an empty text if the nodes agree."""
    nodes: dict[str, list[str]] = {}
    for name, value in values.items():
        nodes.setdefault(str(value), []).append(name)
    return "; ".join(f"{value} on {join_names(names)}" for value, names in nodes.items()) if len(nodes) > 1 else ""


def describe_node(name: str, report: Data) -> Data:
    request = report["request"]
    validate(name, NAME, "Slurm node name", "rename it in the inventory, with up to 63 letters, digits and `_.-`")
    if not report["supported"]:
        raise InvalidCluster(f"cannot install Slurm on {name}: it needs apt and systemd; fix: set slurm_group")
    refuse(report["foreign"], f"{name} has another Slurm or munge setup; fix: remove {{}}, or set slurm_group")
    slots = report["cpus"] if request["slots"] in ("", None) else request["slots"]
    cpus = int(float(validate(slots, r"\d{1,4}(\.\d*)?", f"gridtui_slots of {name}", "use 0 to 9999")))
    percent = int(validate(request["memory_percent"], r"100|[1-9]\d?", "slurm_memory_percent", "use 1 to 100"))
    address = request["address"] or report["address"]
    return {
        "hostname": validate(report["hostname"], r"[\w-]+", f"host name of {name}", "hostnamectl set-hostname"),
        "address": validate(
            address, r"\d+(\.\d+){3}|[\da-fA-F]*:[\da-fA-F:]+", f"IP address of {name}", "set slurm_address"
        ),
        "cpus": cpus,
        "pinned": cpus == report["cpus"],
        # Rounded, because the total varies between boots.
        "memory": max(64, int(report["memory"]) * percent // 100 // 64 * 64),
        "disk": int(report["disk"]) // 256 * 256,
        "gpus": [validate(path, r"/dev/[\w/]+", f"GPU of {name}", "remove the file") for path in report["gpus"]],
        "cgroups": report["cgroups"] if request["cgroups"] else "",
    }


def find_version(reports: Data) -> str:
    versions = {name: report["version"] for name, report in reports.items() if report["version"]}
    refuse(reports.keys() - versions.keys(), "cannot find the package slurmd on {}; fix: run apt-get update there")
    difference = describe_difference(versions)
    if difference:
        raise InvalidCluster(f"cannot mix Slurm versions: {difference}; fix: upgrade nodes, or set slurm_group")
    refuse((name for name in versions if versions[name] < "22.05"), "Slurm is older than 22.05 on {}; fix: upgrade")
    return str(min(versions.values()))


def find_uid_conflict(user: str, uid: int, reports: Data) -> str:
    """Slurm identifies users by uid: after a conflict, a job would run as another user."""
    uids = {name: report["users"][user] for name, report in reports.items() if user in report["users"]}
    difference = describe_difference(uids)
    if difference:
        return f"user {user} has uid {difference}"
    for name, report in reports.items():
        if uids.get(name, uid) != uid:
            return f"user {user} has uid {uids[name]} on {name} instead of {uid}"
        if name not in uids and (owners := [other for other, its in report["users"].items() if its == uid]):
            return f"uid {uid} of {user} belongs to {owners[0]} on {name}"
    return ""


def parse_limits(limits: Any) -> Data:
    if not isinstance(limits, dict):
        raise InvalidCluster(f"invalid limits {limits!r}; fix: use a mapping such as {{jobs: 10}}")
    refuse(limits.keys() - set(LIMITS), f"unknown limit {{}}; fix: use {', '.join(LIMITS)}")
    return {key: parse_count(value, f"limit {key}") for key, value in limits.items()}


def plan_users(common: Data, old: Data, reports: Data, notes: list[str]) -> Data:
    """Share and limits by user. Users with a `uid` are created where they are missing."""
    entries = [one if isinstance(one, dict) else {"name": one} for one in split_list(common["users"])]
    limits = parse_limits(common["limits"])
    if not common["accounting"] and (limits or any(entry.keys() & {"share", "limits"} for entry in entries)):
        raise InvalidCluster("shares and limits need accounting; fix: set slurm_accounting to true")
    existing = {user: uid for report in reports.values() for user, uid in report["users"].items()}
    known = {user: entry["uid"] for user, entry in old.items() if "uid" in entry} | existing
    taken = {uid for report in reports.values() for uid in report["users"].values()}
    taken |= {*known.values(), *(parse_count(entry["uid"], "uid") for entry in entries if "uid" in entry)}
    free = (uid for uid in range(FIRST_UID, 60000) if uid not in taken)
    users: Data = {}
    for entry in entries:
        user = validate(
            entry.get("name", ""),
            r"(?!root$)[a-z_][a-z0-9_.-]{0,31}",
            "name in slurm_users",
            "use a lower-case login other than root",
        )
        refuse(
            entry.keys() - {"name", "uid", "share", "limits"},
            f"unknown key {{}} of user {user}; fix: use uid, share or limits",
        )
        uid = int(entry.get("uid") or known.get(user) or next(free))
        refuse(
            (other for other in users if other == user or users[other]["uid"] == uid),
            f"{user} and {{}} have the same name or uid; fix: edit slurm_users",
        )
        share = parse_count(entry.get("share", 1), f"share of {user}")
        users[user] = {"uid": uid, "share": share, "limits": limits | parse_limits(entry.get("limits", {}))}
    logins = {user for report in reports.values() for user in report["logins"] if existing.get(user)}
    for user, uid in (existing | {user: entry["uid"] for user, entry in users.items()}).items():
        conflict = find_uid_conflict(user, uid, reports)
        if conflict:
            if user in users or user == "slurm":
                raise InvalidCluster(f"{conflict}; fix: usermod --uid")
            notes.append(f"warning: {conflict}, so jobs can run as another user; fix: usermod --uid")
    if common["accounting"]:
        # Keep the logins of earlier runs: there may be several administrators.
        for user in logins | {user for user in old if "uid" not in old[user]}:
            users.setdefault(user.lower(), {"share": 1, "limits": limits})
    return users


def choose_controllers(wanted: list[str], old: list[str], nodes: Data, reachable: Data) -> list[str]:
    if wanted:
        if wanted[2:] or len(set(wanted)) < len(wanted):
            raise InvalidCluster("invalid slurm_controllers; fix: name one or two different nodes")
        refuse(
            set(wanted) - nodes.keys(),
            "controller {} would not be a member; fix: run on it first, or change slurm_controllers",
        )
    # A controller finds its place in the list by its host name.
    chosen: dict[str, str] = {}
    for name in wanted or [*old, *reachable]:
        if name in nodes:
            chosen.setdefault(nodes[name]["hostname"], name)
    refuse(
        set(wanted) - set(chosen.values()),
        "both controllers have the same host name; fix: hostnamectl set-hostname on {}",
    )
    return list(chosen.values())[:2]


class ClusterPlanner:
    """Plans one run. `reports` covers all nodes that answered, also those outside the selection."""

    def __init__(self, selected: list[str], reports: Data, groups: dict[str, list[str]]) -> None:
        self.reports = reports
        self.inventory = set(groups["all"])
        self.notes: list[str] = []
        named = [reports[name]["request"]["common"]["group"] for name in selected]
        group = next((name for name in named if name != "all"), "all")
        refuse({group} - groups.keys(), "unknown group {}; fix: change slurm_group")
        self.group = groups[group]
        inside = [name for name in selected if name in self.group]
        self.common = reports[(inside or selected)[0]]["request"]["common"]
        for key, value in self.common.items():
            differing = (name for name in inside if reports[name]["request"]["common"][key] != value)
            refuse(differing, f"slurm_{key} differs on {{}}; fix: set one value for all members")
        self.staying = [name for name in inside if not reports[name]["request"]["leave"]]
        self.old, self.configured = self.find_cluster(self.group if self.staying else inside or self.group)
        self.leaving = [
            name
            for name in selected
            if name not in self.staying and reports[name]["managed"] and (name in inside or name in self.configured)
        ]
        members = self.old.get("nodes", {})
        self.removed = {
            name for name in members if name not in self.inventory or (name in selected and name not in self.staying)
        }
        self.nodes = {name: node for name, node in members.items() if name not in self.removed}
        self.nodes |= {name: describe_node(name, reports[name]) for name in self.staying}
        self.reachable = {
            name: reports[name]
            for name in self.group
            if name in self.staying or (name in self.nodes and name in self.configured)
        }

    def find_cluster(self, names: list[str]) -> tuple[Data, Data]:
        """The current definition of the cluster that the named nodes belong to, and each member's copy."""
        stored = {}
        for name, report in self.reports.items():
            if report["cluster"]:
                validate(
                    report["cluster"],
                    r'(?s)\{.*"schema": 1,.*\}\n',
                    f"/etc/slurm/gridtui.json on {name}",
                    "remove it, or upgrade gridtui",
                )
                stored[name] = json.loads(report["cluster"])
        ids = {name: stored[name]["id"] for name in names if name in stored}
        difference = describe_difference(ids)
        if difference:
            raise InvalidCluster(f"found several clusters: {difference}; fix: undo one of them, or set slurm_group")
        copies = {name: copy for name, copy in stored.items() if copy["id"] in ids.values()}
        return max(copies.values(), key=lambda copy: copy["serial"], default={}), copies

    def refuse_unless_forced(self, names: Iterable[str], message: str) -> None:
        if not self.common["force"]:
            refuse(names, f"{message}, or use {FORCE}")

    def check_removal(self) -> None:
        answers = [self.reports[name]["busy"] for name in self.configured if self.reports[name]["busy"] is not None]
        busy = {name for answer in answers for name in answer}
        dissolved = set(self.old.get("controllers", [])) <= self.reports.keys() - self.configured.keys()
        if not answers and not dissolved:
            self.refuse_unless_forced(self.removed, "cannot check {} for jobs: no controller answers; fix: start one")
        self.refuse_unless_forced(self.removed & busy, "cannot remove {}: jobs are running; fix: drain and wait")
        if busy and not self.reachable:
            self.refuse_unless_forced(self.removed, "cannot remove {}: jobs are queued; fix: cancel them")
        if self.removed:
            self.notes.append(f"removing {join_names(self.removed)}")
        gone = self.removed - self.inventory
        if gone:
            self.notes.append(f"warning: Slurm and the munge key remain on {join_names(gone)}: not in the inventory")

    def place_controllers(self) -> Data:
        """`origin` names the controller that brought the queue into the current pair, and the serial of that change."""
        old = self.old.get("controllers", [])
        directory = self.common["state_directory"]
        validate(directory, r"(/[\w.-]+)*/?", "slurm_state_directory", "use an absolute path without spaces")
        if directory != self.old.get("state_directory", directory):
            raise InvalidCluster(
                f"cannot move the state; fix: set slurm_state_directory to {self.old['state_directory']!r}, or undo first"
            )
        new = choose_controllers(split_list(self.common["controllers"]), old, self.nodes, self.reachable)
        if directory:
            missing = (name for name in new if name in self.reports and not self.reports[name]["state_directory"])
            refuse(missing, f"cannot find {directory} on {{}}; fix: mount it")
        self.refuse_unless_forced(
            set(old) - set(new) - self.reports.keys(), "cannot stop the former controller {}; fix: undo it first"
        )
        # A reinstalled controller has lost its state.
        keepers = [name for name in new if name in old and (name in self.configured or name not in self.reports)]
        if not keepers and not directory:
            self.refuse_unless_forced(old, "the queue on {} would be lost; fix: replace one controller at a time")
        origin = self.old["origin"] if keepers == new else [(keepers or new)[0], self.old.get("serial", 0)]
        return {"controllers": new, "origin": origin, "state_directory": directory}

    def place_database(self, controllers: list[str]) -> str:
        """The database stays on its node, also while accounting is off."""
        old = str(self.old.get("database", ""))
        if not self.common["accounting"]:
            return old if old in self.nodes else ""
        self.refuse_unless_forced({old} & self.removed, "cannot remove {}: it has the accounting history; fix: keep it")
        if old in self.nodes:
            return old
        # Preferably not on the primary, so that the backup finds the database when it takes over.
        candidates = [name for name in [*reversed(controllers), *self.staying] if name in self.staying]
        if not candidates:
            self.common["accounting"] = False
        return next(iter(candidates), "")

    def define(self) -> Data:
        if not self.staying:  # an undo changes no settings
            self.common |= {key: self.old[key] for key in ("state_directory", "settings", "accounting")}
            if not self.removed.intersection(self.old["controllers"]):
                self.common["controllers"] = self.old["controllers"]
        if len(self.nodes) > MAX_NODES:
            raise InvalidCluster(f"cannot set up more than {MAX_NODES} nodes; fix: set slurm_group")
        if not any(node["cpus"] for node in self.nodes.values()):
            raise InvalidCluster("no member would run jobs; fix: select a node with gridtui_slots of at least 1")
        addresses = [node["address"] for node in self.nodes.values()]
        refuse(
            (name for name, node in self.nodes.items() if addresses.count(node["address"]) > 1),
            "{} have the same address; fix: set slurm_address",
        )
        for key, value in self.common["settings"].items():
            validate(key, rf"(?!(?i:{RESERVED})$)[A-Za-z]\w*", "keyword in slurm_settings", "remove it")
            validate(value, r"[^\n\r\\]+", f"value of {key}", "use one line")
        cluster = {"schema": 1, "id": uuid.uuid4().hex[:8], "serial": 0} | self.old | self.place_controllers()
        cluster |= {"nodes": self.nodes, "database": self.place_database(cluster["controllers"])}
        cluster |= {"accounting": self.common["accounting"], "settings": self.common["settings"]}
        if self.staying:
            cluster["version"] = find_version(self.reachable)
            cluster["users"] = plan_users(self.common, self.old.get("users", {}), self.reachable, self.notes)
            cluster["enforce"] = bool(self.common["users"] or self.common["limits"])
        if cluster["accounting"] and not self.old.get("accounting"):
            refuse({cluster["database"]} - self.reachable.keys(), "cannot reach the database on {}; fix: start it")
        if self.old.get("accounting") and not cluster["accounting"]:
            self.notes.append("warning: switching off accounting, fair share and limits")
        if cluster != self.old:
            # A controller that returned with an old list of nodes would terminate the jobs on the new ones.
            refuse(
                set(cluster["controllers"]) - self.reachable.keys(),
                "cannot change the cluster without its controller {}; fix: start and select it, or set slurm_controllers",
            )
            cluster["serial"] += 1
            self.notes.append(
                f"members: {join_names(self.nodes)}; controller: {', backup: '.join(cluster['controllers'])}"
            )
            plain = [name for name in self.staying if not self.nodes[name]["cgroups"]]
            if plain:
                self.notes.append(
                    f"no cgroups on {join_names(plain)}: memory is polled, CPUs and GPUs are not confined"
                )
        return cluster

    def plan(self, selected: list[str]) -> Data:
        self.check_removal()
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
        targets = {name: [name] if name in self.staying else [] for name in selected}
        result = {"error": "", "notes": self.notes, "leaving": self.leaving, "targets": targets, "cluster": ""}
        if not self.reachable:
            return result
        cluster = self.define()
        outdated = [name for name in self.reachable if name not in selected and self.configured[name] != cluster]
        for index, name in enumerate(outdated):
            targets[selected[index % len(selected)]].append(name)
        keys = {name: report["fingerprint"] for name, report in self.reachable.items()}
        holders = [name for name in [*cluster["controllers"], *keys] if name in self.configured and keys.get(name)]
        source = max(holders, key=lambda name: [*keys.values()].count(keys[name]), default=cluster["controllers"][0])
        return result | {
            # Not plain JSON: older versions of Ansible would parse that.
            "cluster": " " + json.dumps(cluster, sort_keys=True),
            "database": cluster["database"] if cluster["accounting"] else "",
            "key_source": source,
            "keyless": [name for name, key in keys.items() if not key or key != keys.get(source)],
        }


def plan_cluster(selected: list[str], own: list[Data], others: list[Data], groups: dict[str, list[str]]) -> Data:
    """Plan from the results of both inspection tasks. If `error` is not empty, it is the only key."""
    results = {result["item"]: result for loop in others for result in loop.get("results", [])}
    results |= dict(zip(selected, own, strict=True))
    reports = {name: json.loads(result["report"]) for name, result in results.items() if "report" in result}
    try:
        return ClusterPlanner(selected, reports, groups).plan(selected)
    except InvalidCluster as error:
        return {"error": str(error)}


class FilterModule:
    def filters(self) -> Data:
        return {"gridtui_slurm_plan": plan_cluster}
