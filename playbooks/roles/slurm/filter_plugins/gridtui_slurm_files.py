"""Render a member's files from the definition of its Slurm cluster. Standard library only.

`cluster` is that definition, which gridtui_slurm_plan.py makes. A "member" is one of its `nodes`, and `own` is the
entry of the member that gets the files. One or two members are "controllers", which run the scheduler slurmctld.
Its "state" is the directory with the job queue. If two controllers share no directory, the service "replica" copies it.

Some fields of the definition:

    state_directory   the directory that the controllers share, or ""
    accounting        whether Slurm records jobs in a database, on the member that `database` names
    enforce           whether only the users in that database may submit jobs, within their limits
    settings          the administrator's own settings for slurm.conf

Some fields of a member's entry:

    cpus      0 if the member runs no jobs
    pinned    whether `cpus` is its real number of CPUs, so that jobs can be bound to cores
    cgroups   the version of cgroups with which it confines jobs: "v1", "v2", or "" for none
    gpus      the device files of its GPUs
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

Data = dict[str, Any]

HEADER = "# Written by the playbook slurm, which reverts manual changes.\n"
UNITS = "/etc/systemd/system"
REPLICA = "/etc/slurm/gridtui-replica"
RESTART = "StartLimitIntervalSec=0\n[Service]\nRestart=always\nRestartSec=2\n"
"""Makes systemd restart a service for ever. It ends the section [Unit], and begins [Service]."""
MAX_WITNESSES = 16
"""How many other members a controller asks, to find out whether it is cut off from the network."""
DEFAULTS = {
    "ClusterName": "grid",
    "SlurmUser": "slurm",
    "AuthType": "auth/munge",
    "SlurmdSpoolDir": "/var/lib/slurm/slurmd",
    "SlurmctldPidFile": "/run/slurmctld/slurmctld.pid",
    "SlurmdPidFile": "/run/slurmd.pid",
    "SlurmctldLogFile": "/var/log/slurm/slurmctld.log",
    "SlurmdLogFile": "/var/log/slurm/slurmd.log",
    "SlurmctldTimeout": 30,
    "SlurmdTimeout": 120,
    "SrunPortRange": "60001-63000",
    "ReturnToService": 2,
    "MaxArraySize": 100001,
    "MaxJobCount": 200000,
    "MpiDefault": "none",
    "SchedulerParameters": "batch_sched_delay=0,sched_interval=5,bf_interval=10",
    "SelectType": "select/cons_tres",
    "SelectTypeParameters": "CR_CPU_Memory",
    "GresTypes": "gpu",
    "JobAcctGatherType": "jobacct_gather/linux",
    "JobAcctGatherFrequency": 5,
    # gridtui_slots may exceed the real CPUs.
    "SlurmdParameters": "config_overrides",
    # The cgroup settings differ between nodes.
    "DebugFlags": "NO_CONF_HASH",
    # Nodes do not forward messages: one that missed a run does not know all others.
    "TreeWidth": 65533,
}
SLURMDBD = """\
DbdHost=localhost
SlurmUser=slurm
PidFile=/run/slurmdbd/slurmdbd.pid
LogFile=/var/log/slurm/slurmdbd.log
StorageType=accounting_storage/mysql
StorageHost=localhost
StorageUser=slurm
StorageLoc=gridtui_slurm
"""


def is_replicated(cluster: Data) -> bool:
    """Return whether the cluster has two controllers that must copy the state between them."""
    return len(cluster["controllers"]) == 2 and not cluster["state_directory"]


def locate_state(cluster: Data) -> str:
    """Return the path of the state on the controllers."""
    shared = cluster["state_directory"]
    return f"{shared}/slurm-{cluster['id']}" if shared else "/var/lib/gridtui-slurm/state"


def render_network(cluster: Data) -> str:
    """Return the line that enables IPv6, or "" if no member needs it."""
    has_ipv6_address = any(":" in node["address"] for node in cluster["nodes"].values())
    return "CommunicationParameters=EnableIPv6\n" if has_ipv6_address else ""


def select_workers(cluster: Data) -> Data:
    """Return the members that run jobs, by name."""
    return {name: node for name, node in cluster["nodes"].items() if node["cpus"]}


def choose_settings(cluster: Data, own: Data) -> Data:
    """Return the settings for slurm.conf. The administrator's replace ours, whatever their upper and lower case."""
    nodes = cluster["nodes"]
    least_memory_per_cpu = min(node["memory"] // node["cpus"] for node in select_workers(cluster).values())
    settings = DEFAULTS | {
        "StateSaveLocation": locate_state(cluster),
        # Without a default, a job reserves all of a node's memory.
        "DefMemPerCPU": max(1, least_memory_per_cpu),
    }
    if own["cgroups"]:
        settings |= {"ProctrackType": "proctrack/cgroup", "TaskPlugin": "task/cgroup"}
    else:
        # Nothing confines a job's memory here, so Slurm measures it, and kills a job that uses too much.
        settings |= {"ProctrackType": "proctrack/linuxproc", "JobAcctGatherParams": "OverMemoryKill"}
    if is_replicated(cluster):
        # slurmctld runs this program when it takes control, and so tells the replica.
        settings["SlurmctldPrimaryOnProg"] = f"{REPLICA}-hook"
    if cluster["accounting"]:
        settings |= {
            "AccountingStorageType": "accounting_storage/slurmdbd",
            "AccountingStorageHost": nodes[cluster["database"]]["address"],
            "AccountingStorageTRES": "gres/gpu",
            "AccountingStoreFlags": "job_comment",
            "PriorityType": "priority/multifactor",
            "PriorityCalcPeriod": 1,
            "PriorityWeightFairshare": 100000,
            "PriorityWeightAge": 10000,
        }
        if cluster["enforce"]:
            settings["AccountingStorageEnforce"] = "associations,limits"

    replaced = {key.lower() for key in cluster["settings"]}
    remaining = {key: value for key, value in settings.items() if key.lower() not in replaced}
    return remaining | cluster["settings"]


def render_setting(key: str, value: object) -> str:
    """Return a line of slurm.conf. YAML reads YES and NO as booleans, so this turns them back."""
    if isinstance(value, bool):
        value = "YES" if value else "NO"
    return f"{key}={value}"


def render_worker(name: str, node: Data) -> str:
    """Return the line of slurm.conf with a member's address and resources."""
    resources = "NodeAddr={address} CPUs={cpus} RealMemory={memory} TmpDisk={disk}".format(**node)
    gpu_count = len(node["gpus"])
    if gpu_count:
        resources += f" Gres=gpu:{gpu_count}"
    return f"NodeName={name} {resources}"


def render_slurm(cluster: Data, own: Data) -> str:
    """Return the text of slurm.conf."""
    controllers = [cluster["nodes"][name] for name in cluster["controllers"]]
    lines = [f"SlurmctldHost={node['hostname']}({node['address']})" for node in controllers]
    lines += [render_setting(key, value) for key, value in choose_settings(cluster, own).items()]
    lines += [render_worker(name, node) for name, node in select_workers(cluster).items()]
    lines.append("PartitionName=all Nodes=ALL Default=YES MaxTime=INFINITE State=UP\n")
    return render_network(cluster) + "\n".join(lines)


def render_cgroup(cluster: Data, own: Data) -> str:
    """Return the text of cgroup.conf, which confines jobs to their resources if the member has cgroups."""
    if not own["cgroups"]:
        # Before 24.05, Slurm always loads a plugin. So name v1 there, which does nothing until it is used.
        # Versions have the form YY.MM, so they can be compared as text.
        plugin = "disabled" if cluster["version"] >= "24.05" else "cgroup/v1"
        return f"CgroupPlugin={plugin}\n"
    constrain_cores = "yes" if own["pinned"] else "no"
    return (
        f"CgroupPlugin=cgroup/{own['cgroups']}\n"
        f"ConstrainCores={constrain_cores}\n"
        "ConstrainDevices=yes\n"
        "ConstrainRAMSpace=yes\n"
        "ConstrainSwapSpace=yes\n"
    )


def render_replica(cluster: Data, name: str) -> str:
    """Return the systemd unit of the service that copies the state, for one of the two controllers."""
    nodes = cluster["nodes"]
    primary, backup = cluster["controllers"]
    role = "primary" if name == primary else "backup"
    peer = backup if name == primary else primary
    witnesses = [other for other in nodes if other not in (primary, backup)][:MAX_WITNESSES]
    addresses = " ".join(nodes[other]["address"] for other in [peer, *witnesses])
    return (
        "[Unit]\n"
        "Description=gridtui: copy Slurm's state between the controllers\n"
        "Wants=network-online.target\n"
        "After=network-online.target\n"
        f"{RESTART}"
        f"ExecStart={REPLICA} {role} {addresses}\n"
        "# The other controller copies the final state.\n"
        "ExecStop=/bin/sleep 3\n"
        "RuntimeDirectory=gridtui-slurm\n"
        "RuntimeDirectoryPreserve=restart\n"
        "[Install]\n"
        "WantedBy=multi-user.target\n"
    )


def runs_replica(cluster: Data, name: str) -> bool:
    """Return whether this member is one of two controllers that copy the state between them."""
    return is_replicated(cluster) and name in cluster["controllers"]


def render_drop_ins(cluster: Data, name: str) -> dict[str, str]:
    """Return our additions to the systemd units of Slurm's three daemons, by the daemon's name.

    slurmd runs jobs, slurmctld schedules them, and slurmdbd keeps the accounting database. In `ExecStartPre`, a `-`
    before the command ignores its failure, and a `+` runs it as root. An empty `PIDFile=` cancels the unit's own.
    A section such as [Unit] may occur several times; systemd merges them.
    """
    slurmd = f'[Unit]\n{RESTART}Environment="SLURMD_OPTIONS=-N {name}"\n'
    if any("nvidia" in path for path in cluster["nodes"][name]["gpus"]):
        slurmd += "# Creates the device files.\nExecStartPre=-nvidia-smi -L\n"

    slurmctld = f"[Unit]\n{RESTART}User=slurm\nRuntimeDirectory=slurmctld\nPIDFile=\n"
    if runs_replica(cluster, name):
        # slurmctld starts only when the replica has found this controller's state to be current.
        slurmctld += f"ExecStartPre=+{REPLICA} wait\n"
        slurmctld += "[Unit]\nWants=gridtui-slurm-replica.service\nAfter=gridtui-slurm-replica.service\n"
    elif cluster["state_directory"]:
        slurmctld += f"[Unit]\nRequiresMountsFor={cluster['state_directory']}\n"
    if cluster["accounting"]:
        # The file `clustername` has the cluster's id. Slurm 24.11 refuses the state if that id is from before the
        # database. The file only protects the directory from other clusters, and none uses it, so it can be removed.
        slurmctld += f"[Service]\nExecStartPre=/bin/rm -f {locate_state(cluster)}/clustername\n"

    slurmdbd = f"[Unit]\n{RESTART}User=slurm\nRuntimeDirectory=slurmdbd\nPIDFile=\n"
    return {"slurmd": slurmd, "slurmctld": slurmctld, "slurmdbd": slurmdbd}


def render_files(definition: str, name: str) -> list[Data]:
    """Return a member's files and directories, as entries for the module gridtui_files. `definition` is JSON.

    All members get the same paths, so that an undo knows them even if a member's duties have changed. A file that this
    member does not need is marked as absent.
    """
    cluster = json.loads(definition)
    own = cluster["nodes"][name]
    files: list[Data] = [{"path": "/etc/slurm"}]  # an entry without content is a directory

    def add(path: str, text: str, header: str = HEADER, **options: str) -> None:
        """Add a file with the header and the text. An empty text marks the file as absent."""
        if text:
            files.append({"path": path, "content": header + text, **options})
        else:
            files.append({"path": path, "absent": True})

    # `validate` checks the new file, whose path replaces `%s`. `show hostnames x` only prints "x", but scontrol reads
    # the file first, and fails if it is invalid.
    add("/etc/slurm/slurm.conf", render_slurm(cluster, own), validate="env SLURM_CONF=%s scontrol show hostnames x")
    add("/etc/slurm/cgroup.conf", render_cgroup(cluster, own))
    add("/etc/slurm/gres.conf", "".join(f"NodeName={name} Name=gpu File={path}\n" for path in own["gpus"]))
    has_database = cluster["accounting"] and name == cluster["database"]
    database_settings = (SLURMDBD + render_network(cluster)) if has_database else ""
    add("/etc/slurm/slurmdbd.conf", database_settings, mode="0600", owner="slurm")

    replica_program = ""
    replica_hook = ""
    replica_unit = ""
    if runs_replica(cluster, name):
        replica_program = (Path(__file__).parents[1] / "files/replica.py").read_text()
        replica_hook = f"exec {REPLICA} promoted\n"
        replica_unit = render_replica(cluster, name)
    add(REPLICA, replica_program, header="", mode="0755")
    add(f"{REPLICA}-hook", replica_hook, header="#!/bin/sh\n", mode="0755")
    add(f"{UNITS}/gridtui-slurm-replica.service", replica_unit)

    for unit, text in render_drop_ins(cluster, name).items():
        files.append({"path": f"{UNITS}/{unit}.service.d"})
        add(f"{UNITS}/{unit}.service.d/gridtui.conf", text)
    add("/etc/slurm/gridtui.json", json.dumps(cluster, indent=1, sort_keys=True) + "\n", header="")
    return files


class FilterModule:
    """The filters that Ansible loads from this file."""

    def filters(self) -> Data:
        return {"gridtui_slurm_files": render_files}
