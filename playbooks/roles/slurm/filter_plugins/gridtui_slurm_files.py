"""Render a member's files from the definition of its Slurm cluster. Standard library only."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

Data = dict[str, Any]

HEADER = "# Written by the playbook slurm, which reverts manual changes.\n"
UNITS = "/etc/systemd/system"
REPLICA = "/etc/slurm/gridtui-replica"
RESTART = "StartLimitIntervalSec=0\n[Service]\nRestart=always\nRestartSec=2\n"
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
    return len(cluster["controllers"]) == 2 and not cluster["state_directory"]


def locate_state(cluster: Data) -> str:
    shared = cluster["state_directory"]
    return f"{shared}/slurm-{cluster['id']}" if shared else "/var/lib/gridtui-slurm/state"


def render_network(cluster: Data) -> str:
    ipv6 = any(":" in node["address"] for node in cluster["nodes"].values())
    return "CommunicationParameters=EnableIPv6\n" if ipv6 else ""


def render_slurm(cluster: Data, own: Data) -> str:
    nodes = cluster["nodes"]
    workers = {name: node for name, node in nodes.items() if node["cpus"]}
    settings = DEFAULTS | {
        "StateSaveLocation": locate_state(cluster),
        # Without a default, a job reserves all of a node's memory.
        "DefMemPerCPU": max(1, min(node["memory"] // node["cpus"] for node in workers.values())),
    }
    if own["cgroups"]:
        settings |= {"ProctrackType": "proctrack/cgroup", "TaskPlugin": "task/cgroup"}
    else:
        settings |= {"ProctrackType": "proctrack/linuxproc", "JobAcctGatherParams": "OverMemoryKill"}
    if is_replicated(cluster):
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
    settings = {key: value for key, value in settings.items() if key.lower() not in replaced} | cluster["settings"]
    lines = [f"SlurmctldHost={nodes[name]['hostname']}({nodes[name]['address']})" for name in cluster["controllers"]]
    # YAML reads YES and NO as booleans.
    lines += [f"{key}={('NO', 'YES')[value] if isinstance(value, bool) else value}" for key, value in settings.items()]
    for name, node in workers.items():
        gpus = f" Gres=gpu:{len(node['gpus'])}" if node["gpus"] else ""
        resources = "NodeAddr={address} CPUs={cpus} RealMemory={memory} TmpDisk={disk}".format(**node)
        lines.append(f"NodeName={name} {resources}{gpus}")
    lines.append("PartitionName=all Nodes=ALL Default=YES MaxTime=INFINITE State=UP\n")
    return render_network(cluster) + "\n".join(lines)


def render_cgroup(cluster: Data, own: Data) -> str:
    if not own["cgroups"]:
        # Older versions always load a plugin; v1 does nothing until it is used.
        return f"CgroupPlugin={'disabled' if cluster['version'] >= '24.05' else 'cgroup/v1'}\n"
    return (
        f"CgroupPlugin=cgroup/{own['cgroups']}\nConstrainCores={'yes' if own['pinned'] else 'no'}\n"
        "ConstrainDevices=yes\nConstrainRAMSpace=yes\nConstrainSwapSpace=yes\n"
    )


def render_replica(cluster: Data, name: str) -> str:
    controllers = cluster["controllers"]
    nodes = cluster["nodes"]
    place = controllers.index(name)
    witnesses = [other for other in nodes if other not in controllers][:16]
    addresses = " ".join(nodes[other]["address"] for other in [controllers[1 - place], *witnesses])
    return (
        "[Unit]\nDescription=gridtui: copy Slurm's state between the controllers\n"
        f"Wants=network-online.target\nAfter=network-online.target\n{RESTART}"
        f"ExecStart={REPLICA} {('primary', 'backup')[place]} {addresses}\n"
        "# The other controller copies the final state.\nExecStop=/bin/sleep 3\n"
        "RuntimeDirectory=gridtui-slurm\nRuntimeDirectoryPreserve=restart\n[Install]\nWantedBy=multi-user.target\n"
    )


def render_files(definition: str, name: str) -> list[Data]:
    """Entries for gridtui_files. All members get the same paths, so that undo knows them after any change of roles."""
    cluster = json.loads(definition)
    own = cluster["nodes"][name]
    replica = is_replicated(cluster) and name in cluster["controllers"]
    database = cluster["accounting"] and name == cluster["database"]
    files: list[Data] = [{"path": "/etc/slurm"}]

    def add(path: str, text: str, header: str = HEADER, **options: str) -> None:
        files.append({"path": path, "content": header + text, **options} if text else {"path": path, "absent": True})

    add("/etc/slurm/slurm.conf", render_slurm(cluster, own), validate="env SLURM_CONF=%s scontrol show hostnames x")
    add("/etc/slurm/cgroup.conf", render_cgroup(cluster, own))
    add("/etc/slurm/gres.conf", "".join(f"NodeName={name} Name=gpu File={path}\n" for path in own["gpus"]))
    add("/etc/slurm/slurmdbd.conf", SLURMDBD + render_network(cluster) if database else "", mode="0600", owner="slurm")
    add(REPLICA, (Path(__file__).parents[1] / "files/replica.py").read_text() if replica else "", "", mode="0755")
    add(f"{REPLICA}-hook", f"exec {REPLICA} promoted\n" if replica else "", "#!/bin/sh\n", mode="0755")
    add(f"{UNITS}/gridtui-slurm-replica.service", render_replica(cluster, name) if replica else "")
    units = {
        "slurmd": f'{RESTART}Environment="SLURMD_OPTIONS=-N {name}"\n',
        **{unit: f"{RESTART}User=slurm\nRuntimeDirectory={unit}\nPIDFile=\n" for unit in ("slurmctld", "slurmdbd")},
    }
    if any("nvidia" in path for path in own["gpus"]):
        units["slurmd"] += "# Creates the device files.\nExecStartPre=-nvidia-smi -L\n"
    if replica:
        units["slurmctld"] += (
            f"ExecStartPre=+{REPLICA} wait\n[Unit]\nWants=gridtui-slurm-replica.service\nAfter=gridtui-slurm-replica.service\n"
        )
    elif cluster["state_directory"]:
        units["slurmctld"] += f"[Unit]\nRequiresMountsFor={cluster['state_directory']}\n"
    if cluster["accounting"]:
        # Slurm 24.11 refuses a state whose cluster id predates the database. No other cluster uses this directory.
        units["slurmctld"] += f"[Service]\nExecStartPre=/bin/rm -f {locate_state(cluster)}/clustername\n"
    for unit, text in units.items():
        files.append({"path": f"{UNITS}/{unit}.service.d"})
        add(f"{UNITS}/{unit}.service.d/gridtui.conf", f"[Unit]\n{text}")
    add("/etc/slurm/gridtui.json", json.dumps(cluster, indent=1, sort_keys=True) + "\n", "")
    return files


class FilterModule:
    def filters(self) -> Data:
        return {"gridtui_slurm_files": render_files}
