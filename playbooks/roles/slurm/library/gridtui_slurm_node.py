#!/usr/bin/python
"""Bring the key, users, accounts and services of a Slurm member in line with the cluster's definition."""

import hashlib
import json
import os
import pwd
import re
import shutil
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule

DOCUMENTATION = """
module: gridtui_slurm_node
short_description: Run one step of setting up or removing a Slurm member
description: [All members must finish a step before any starts the next. Returns the changes in C(actions).]
options:
  step: {description: The step., type: str, required: true, choices: [read_key, write_key, prepare, start, verify, remove]}
  node: {description: The node's name., type: str}
  cluster: {description: The definition as JSON., type: json}
  key: {description: The munge key in hexadecimal., type: str}
"""

KEY = Path("/etc/munge/munge.key")
HOME = Path("/var/lib/gridtui-slurm")
RECORD = Path("/var/lib/gridtui/record/slurm")
BACKUPS = Path("/var/backups/gridtui")
REPLICA = "gridtui-slurm-replica"
DATABASE = "gridtui_slurm"
ACCOUNT = "grid"
INPUTS = {
    "munge": [KEY],
    "mariadb": [],
    "slurmdbd": ["slurmdbd.conf"],
    REPLICA: [KEY, "gridtui-replica"],
    "slurmctld": ["slurm.conf", "gridtui.json"],
    "slurmd": ["slurm.conf", "cgroup.conf", "gres.conf"],
}
"""The files that each service reads at its start, relative to /etc/slurm."""
PATIENCE = 180


def read(path):
    with suppress(FileNotFoundError):
        return Path(path).read_bytes()
    return b""


class SlurmMember:
    """The steps. In check mode they only list their actions."""

    def __init__(self, module):
        self.module = module
        self.name = module.params["node"]
        self.actions = []
        self.cluster = json.loads(module.params["cluster"] or "{}")
        controllers = self.cluster.get("controllers", [])
        self.controller = self.name in controllers
        self.replica = self.controller and len(controllers) == 2 and not self.cluster["state_directory"]

    def call(self, *command):
        return self.module.run_command(["env", "LC_ALL=C", *map(str, command)], expand_user_and_vars=False)

    def succeeds(self, *command):
        return self.call(*command)[0] == 0

    def run(self, *command):
        status, output, error = self.call(*command)
        if status:
            self.module.fail_json(msg=f"cannot run {' '.join(map(str, command))}: {(error or output).strip()}")
        return output

    def change(self, action):
        """Report an action, and return whether to carry it out."""
        self.actions.append(action)
        return not self.module.check_mode

    def wait(self, condition, problem, unit):
        deadline = time.monotonic() + PATIENCE
        while not self.module.check_mode and not condition():
            if time.monotonic() > deadline:
                log = self.call("journalctl", "-q", "-o", "cat", "-n", "50", "-u", unit)[1]
                errors = re.findall(r"(?:error|fatal): .*", log)[-1:]
                self.module.fail_json(msg="; ".join([problem, *errors, f"see journalctl -u {unit} on {self.name}"]))
            time.sleep(0.5)

    def enable(self, unit, *options):
        """Start a service; restart it if its files differ from those of the last start by this module."""
        paths = [f"/etc/systemd/system/{unit}.service{suffix}" for suffix in ("", ".d/gridtui.conf")] + INPUTS[unit]
        digest = hashlib.sha256(b"\0".join(read(Path("/etc/slurm", path)) for path in paths)).digest()
        stamp = HOME / "started" / unit
        state = self.call("systemctl", "show", "-p", "ActiveState,UnitFileState", unit)[1]
        if "=enabled" not in state and self.change(f"enable {unit}"):
            self.run("systemctl", "enable", unit)
        if ("=active" not in state or (INPUTS[unit] and read(stamp) != digest)) and self.change(f"restart {unit}"):
            self.run("systemctl", "daemon-reload")
            self.run("systemctl", "restart", *options, unit)
            stamp.parent.mkdir(0o700, parents=True, exist_ok=True)
            stamp.write_bytes(digest)

    def disable(self, unit):
        state = self.call("systemctl", "show", "-p", "ActiveState,UnitFileState", unit)[1]
        if re.search("=(activ|enabled|failed)", state) and self.change(f"stop {unit}"):
            self.call("systemctl", "stop", unit)
            self.call("systemctl", "reset-failed", unit)
            # `systemctl disable` fails once the unit's file is removed.
            Path(f"/etc/systemd/system/multi-user.target.wants/{unit}.service").unlink(missing_ok=True)
            self.run("systemctl", "daemon-reload")

    def read_key(self):
        self.module.exit_json(key="" if self.module.check_mode else (read(KEY) or os.urandom(128)).hex())

    def write_key(self):
        if self.change("install the munge key"):
            with tempfile.NamedTemporaryFile(dir=KEY.parent, delete=False, buffering=0) as file:
                file.write(bytes.fromhex(self.module.params["key"]))
                os.fsync(file.fileno())
            shutil.chown(file.name, "munge", "munge")
            os.replace(file.name, KEY)

    def prepare(self):
        """Everything that must be ready on all members before a controller starts."""
        for user, entry in self.cluster["users"].items():
            if "uid" in entry:
                self.create_user(user, entry["uid"])
        self.enable("munge")
        if not self.controller:
            self.disable("slurmctld")
            self.disable(REPLICA)
        if self.cluster["accounting"] and self.cluster["database"] == self.name:
            self.start_database()
        else:
            self.disable("slurmdbd")

    def create_user(self, user, uid):
        with suppress(KeyError):
            pwd.getpwnam(user)
            return
        if self.change(f"create user {user} with uid {uid}"):
            # Recorded here, because the role `record` does not run on members outside the selection.
            with (RECORD / "users").open("a") as file:
                file.write(f"{user}\n")
            group = ["--gid", user] if self.succeeds("getent", "group", user) else ["--user-group"]
            self.run("useradd", "--create-home", "--shell", "/bin/bash", "--uid", uid, *group, user)

    def start_database(self):
        self.enable("mariadb")
        if not self.succeeds("mariadb", DATABASE, "-e", "DO 1") and self.change("create the accounting database"):
            # The socket identifies the user, so there is no password.
            user = "CREATE USER IF NOT EXISTS slurm@localhost IDENTIFIED VIA unix_socket"
            self.run(
                "mariadb", "-e", f"{user}; GRANT ALL ON {DATABASE}.* TO slurm@localhost; CREATE DATABASE {DATABASE}"
            )
        self.enable("slurmdbd")
        self.wait(lambda: self.succeeds("sacctmgr", "show", "cluster"), "slurmdbd does not answer", "slurmdbd")
        self.update_users()

    def list_associations(self, fields):
        output = self.call("sacctmgr", "-nP", "show", "associations", f"account={ACCOUNT}", f"format=user,{fields}")[1]
        return dict(line.split("|", 1) for line in output.splitlines() if "|" in line)

    def update_users(self):
        """Manage the users of one account; other accounts are the administrator's."""
        associations = self.list_associations("account")
        if not associations and self.change(f"add account {ACCOUNT}"):
            self.call("sacctmgr", "-i", "add", "cluster", "grid")  # fails if a controller has registered it
            self.run("sacctmgr", "-i", "add", "account", ACCOUNT)
        for user in sorted(self.cluster["users"].keys() - associations.keys()):
            if self.change(f"add {user} to account {ACCOUNT}"):
                self.run("sacctmgr", "-i", "add", "user", f"name={user}", f"account={ACCOUNT}")

    def update_limits(self):
        """Needs a running controller, which registers GPUs as a resource."""
        fields = "share,maxjobs,maxsubmit,maxwall,grptres"
        current = self.list_associations(fields)
        commands = {}
        for user in sorted(filter(None, current)):
            # Deleting a former user would cancel jobs and lose the usage.
            entry = self.cluster["users"].get(user, {"share": 1, "limits": {"submitted": 0}})
            limits = dict.fromkeys(("jobs", "submitted", "minutes", "cpus", "memory_mb", "gpus"), -1) | entry["limits"]
            template = "MaxJobs={jobs} MaxSubmitJobs={submitted} MaxWall={minutes} GrpTRES=cpu={cpus},mem={memory_mb},gres/gpu={gpus}"
            commands[user] = f"Fairshare={entry['share']} {template.format(**limits)}"
        # sacctmgr prints other units than it reads, so compare with what it printed after the last change.
        stamp = HOME / "started/limits"
        applied = json.loads(read(stamp) or "{}")
        for user, command in commands.items():
            if applied.get(user) != [command, current[user]] and self.change(f"set {command} for {user}"):
                self.run(
                    "sacctmgr",
                    "-i",
                    "modify",
                    "user",
                    "where",
                    f"name={user}",
                    f"account={ACCOUNT}",
                    "set",
                    *command.split(),
                )
        if self.actions and not self.module.check_mode:
            current = self.list_associations(fields)
            stamp.write_text(json.dumps({user: [command, current.get(user)] for user, command in commands.items()}))

    def start(self):
        if self.controller:
            self.start_controller()
        if self.cluster["nodes"][self.name]["cpus"]:
            self.enable("slurmd")
        else:
            self.disable("slurmd")

    def start_controller(self):
        shared = self.cluster["state_directory"]
        origin = self.cluster["origin"]
        state = Path(shared, f"slurm-{self.cluster['id']}") if shared else HOME / "state"
        if not state.is_dir() and self.change(f"create {state}"):
            self.run("install", "-d", "-m", "700", "-o", "slurm", "-g", "slurm", state)
        if not self.replica:
            self.disable(REPLICA)
        else:
            role = "active" if origin[0] == self.name else "standby"
            if read(HOME / "origin").decode() != repr(origin) and self.change(f"join the controllers as {role}"):
                self.call("systemctl", "stop", "slurmctld", REPLICA)
                (HOME / "role").write_text(role)
                (HOME / "origin").write_text(repr(origin))
            self.enable(REPLICA)
        self.enable("slurmctld", "--no-block")  # it may wait for the other controller

    def verify(self):
        ports = "members need TCP ports 6817-6820 and synchronized clocks"
        if self.controller:
            self.wait(
                lambda: self.succeeds("systemctl", "is-active", "slurmctld"),
                f"slurmctld does not start ({ports})",
                "slurmctld",
            )
        self.wait(self.is_registered, f"no controller accepts the node ({ports})", "slurmd")
        if self.cluster["accounting"] and self.cluster["database"] == self.name:
            self.update_limits()

    def is_registered(self):
        if not self.cluster["nodes"][self.name]["cpus"]:
            return self.succeeds("sinfo")
        status, output, _ = self.call("scontrol", "show", "node", self.name)
        return not status and not re.search(r"State=\S*(UNKNOWN|NOT_RESPONDING|INVALID)", output)

    def remove(self):
        if self.succeeds("systemctl", "is-active", "slurmd") and self.change("set the node down"):
            # The controller requeues any remaining jobs. Their processes would outlive slurmd.
            self.call("timeout", "5", "scontrol", "update", f"nodename={self.name}", "state=down", "reason=removed")
            self.call("systemctl", "kill", "--signal=KILL", "slurmd", "*slurmstepd.scope")
        for unit in ("slurmd", "slurmctld", REPLICA, "slurmdbd", "munge"):
            self.disable(unit)
        dump = BACKUPS / time.strftime("slurm-%Y%m%d-%H%M%S.sql")
        if self.succeeds("mariadb", DATABASE, "-e", "DO 1") and self.change(f"save the accounting history in {dump}"):
            BACKUPS.mkdir(0o700, parents=True, exist_ok=True)
            incomplete = dump.with_suffix(".incomplete")  # a part must not look like the whole
            incomplete.touch(0o600)
            self.run("mariadb-dump", f"--result-file={incomplete}", DATABASE)
            incomplete.rename(dump)
            self.run("mariadb", "-e", f"DROP DATABASE {DATABASE}; DROP USER IF EXISTS slurm@localhost")
        if HOME.exists() and self.change(f"remove {HOME}"):
            shutil.rmtree(HOME)
        if not self.module.check_mode:
            Path("/run/systemd/system/slurmd.service.d/gridtui-install.conf").unlink(missing_ok=True)


def main():
    steps = ["read_key", "write_key", "prepare", "start", "verify", "remove"]
    options = {
        "step": {"type": "str", "required": True, "choices": steps},
        "node": {"type": "str"},
        "cluster": {"type": "json"},
        "key": {"type": "str", "no_log": True},
    }
    module = AnsibleModule(argument_spec=options, supports_check_mode=True)
    os.umask(0o022)
    member = SlurmMember(module)
    getattr(member, module.params["step"])()
    diff = {"before": "", "after": "".join(f"{action}\n" for action in member.actions)}
    module.exit_json(changed=bool(member.actions), actions=member.actions, diff=diff if module._diff else [])


if __name__ == "__main__":
    main()
