#!/usr/bin/python
"""Bring the key, users, accounts and services of a Slurm member in line with the cluster's definition.

A "member" is a node of the cluster, and gridtui_slurm_plan.py makes the definition. These services can run on a member:

    munge       lets the members trust each other, through a shared key
    slurmd      runs jobs
    slurmctld   schedules them, on one or two "controllers"; its "state" is the directory with the job queue
    slurmdbd    keeps the accounting history and the users' limits, in the database server mariadb
    replica     copies the state between two controllers that share no directory (files/replica.py)

In the definition, `cpus` is 0 for a member that runs no jobs, and `state_directory` is the directory that the
controllers share, or "". `sacctmgr` edits Slurm's database, in which an "account" is a group of users. Its option `-i`
means that it does not ask for a confirmation.
"""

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
  step:
    description: The step.
    type: str
    required: true
    choices: [read_key, write_key, prepare, start, verify, remove]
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
MAX_WAIT_SECONDS = 180
NO_LIMITS = dict.fromkeys(("jobs", "submitted", "minutes", "cpus", "memory_mb", "gpus"), -1)
LIMITS_TEMPLATE = (
    "MaxJobs={jobs} MaxSubmitJobs={submitted} MaxWall={minutes} GrpTRES=cpu={cpus},mem={memory_mb},gres/gpu={gpus}"
)
FORMER_USER = {"share": 1, "limits": {"submitted": 0}}
"""A user who has left the list may submit nothing. Deleting the user would cancel jobs and lose the usage."""


def read(path):
    """Return the bytes of a file, or b"" if it does not exist."""
    with suppress(FileNotFoundError):
        return Path(path).read_bytes()
    return b""


def digest_files_of(unit):
    """Return a digest of a service's unit, of our drop-in for it, and of the files that it reads at its start."""
    unit_file = f"/etc/systemd/system/{unit}.service"
    paths = [unit_file, f"{unit_file}.d/gridtui.conf", *INPUTS[unit]]
    contents = [read(Path("/etc/slurm", path)) for path in paths]  # an absolute path ignores /etc/slurm
    return hashlib.sha256(b"\0".join(contents)).digest()


class SlurmMember:
    """This node as a member of the cluster. Each step of the module is the method of the same name.

    In check mode, the steps only list their actions.
    """

    def __init__(self, module):
        self.module = module
        self.name = module.params["node"]
        self.actions = []
        self.cluster = json.loads(module.params["cluster"] or "{}")
        controllers = self.cluster.get("controllers", [])
        self.is_controller = self.name in controllers
        self.runs_replica = self.is_controller and len(controllers) == 2 and not self.cluster["state_directory"]

    def has_database(self):
        """Return whether accounting is on, and this member keeps its database."""
        return self.cluster["accounting"] and self.cluster["database"] == self.name

    def call(self, *command):
        """Run a command that may fail, and return its status, its output and its error output."""
        return self.module.run_command(["env", "LC_ALL=C", *map(str, command)], expand_user_and_vars=False)

    def succeeds(self, *command):
        status, _, _ = self.call(*command)
        return status == 0

    def query(self, *command):
        """Return a command's output, even if it fails."""
        _, output, _ = self.call(*command)
        return output

    def run(self, *command):
        """Return a command's output. If it fails, end the module with an error."""
        status, output, error = self.call(*command)
        if status:
            command_line = " ".join(map(str, command))
            reason = (error or output).strip()
            self.module.fail_json(msg=f"cannot run {command_line}: {reason}")
        return output

    def change(self, action):
        """Add an action to the report, and return whether to carry it out, which is false in check mode."""
        self.actions.append(action)
        return not self.module.check_mode

    def wait(self, condition, problem, unit):
        """Wait until `condition()` is true. In check mode, return at once.

        After MAX_WAIT_SECONDS, end the module with the text `problem` and the last error in the log of `unit`.
        """
        deadline = time.monotonic() + MAX_WAIT_SECONDS
        while not self.module.check_mode and not condition():
            if time.monotonic() > deadline:
                log = self.query("journalctl", "-q", "-o", "cat", "-n", "50", "-u", unit)
                errors = re.findall(r"(?:error|fatal): .*", log)
                parts = [problem, *errors[-1:], f"see journalctl -u {unit} on {self.name}"]
                self.module.fail_json(msg="; ".join(parts))
            time.sleep(0.5)

    def read_unit_state(self, unit):
        """Return two lines such as `ActiveState=active` and `UnitFileState=enabled`."""
        return self.query("systemctl", "show", "-p", "ActiveState,UnitFileState", unit)

    def enable(self, unit, *options):
        """Enable and start a service. Restart it if its files differ from those of the last start by this module.

        The options are for `systemctl restart`.
        """
        digest = digest_files_of(unit)
        last_digest_file = HOME / "started" / unit
        state = self.read_unit_state(unit)
        if "=enabled" not in state and self.change(f"enable {unit}"):
            self.run("systemctl", "enable", unit)

        # A service that reads none of our files is never restarted while it runs.
        needs_restart = "=active" not in state or (INPUTS[unit] and read(last_digest_file) != digest)
        if needs_restart and self.change(f"restart {unit}"):
            self.run("systemctl", "daemon-reload")
            self.run("systemctl", "restart", *options, unit)
            last_digest_file.parent.mkdir(0o700, parents=True, exist_ok=True)
            last_digest_file.write_bytes(digest)

    def disable(self, unit):
        """Stop and disable a service, if it is active, activating, enabled or failed."""
        state = self.read_unit_state(unit)
        # `activ` matches both `active` and `activating`.
        if re.search("=(activ|enabled|failed)", state) and self.change(f"stop {unit}"):
            self.call("systemctl", "stop", unit)
            self.call("systemctl", "reset-failed", unit)
            # Removing this link disables the unit. `systemctl disable` would fail if the unit's file is already gone.
            Path(f"/etc/systemd/system/multi-user.target.wants/{unit}.service").unlink(missing_ok=True)
            self.run("systemctl", "daemon-reload")

    def read_key(self):
        """End the module, and return this node's munge key in hexadecimal, or a new one if it has none.

        In check mode, the key is empty.
        """
        key = b""
        if not self.module.check_mode:
            key = read(KEY) or os.urandom(128)
        self.module.exit_json(key=key.hex())

    def write_key(self):
        """Replace the munge key with the module's parameter `key`."""
        if self.change("install the munge key"):
            with tempfile.NamedTemporaryFile(dir=KEY.parent, delete=False, buffering=0) as file:
                file.write(bytes.fromhex(self.module.params["key"]))
                os.fsync(file.fileno())
            shutil.chown(file.name, "munge", "munge")
            os.replace(file.name, KEY)

    def prepare(self):
        """Set up what must be ready on all members before a controller starts: users, munge and the database."""
        for user, entry in self.cluster["users"].items():
            if "uid" in entry:  # the others are existing logins, which are only added to the database
                self.create_user(user, entry["uid"])
        self.enable("munge")
        if not self.is_controller:
            self.disable("slurmctld")
            self.disable(REPLICA)
        if self.has_database():
            self.start_database()
        else:
            self.disable("slurmdbd")

    def create_user(self, user, uid):
        """Create a user, unless one of that name exists."""
        with suppress(KeyError):
            pwd.getpwnam(user)
            return
        if self.change(f"create user {user} with uid {uid}"):
            # Record the user as one that this role has created. That is usually the task of the role `record`. But the
            # playbook also updates members that were not selected, and `record` does not run on them.
            with (RECORD / "users").open("a") as file:
                file.write(f"{user}\n")
            group = ["--gid", user] if self.succeeds("getent", "group", user) else ["--user-group"]
            self.run("useradd", "--create-home", "--shell", "/bin/bash", "--uid", uid, *group, user)

    def database_exists(self):
        return self.succeeds("mariadb", DATABASE, "-e", "DO 1")

    def start_database(self):
        """Start mariadb and slurmdbd, create the accounting database if it is missing, and add the users to it."""
        self.enable("mariadb")
        if not self.database_exists() and self.change("create the accounting database"):
            statements = [
                # The socket identifies the user, so there is no password.
                "CREATE USER IF NOT EXISTS slurm@localhost IDENTIFIED VIA unix_socket",
                f"GRANT ALL ON {DATABASE}.* TO slurm@localhost",
                f"CREATE DATABASE {DATABASE}",
            ]
            self.run("mariadb", "-e", "; ".join(statements))
        self.enable("slurmdbd")
        self.wait(
            lambda: self.succeeds("sacctmgr", "show", "cluster"), problem="slurmdbd does not answer", unit="slurmdbd"
        )
        self.update_users()

    def list_associations(self, fields):
        """Return these fields for each user of our account in Slurm's database, as one text with `|` between them.

        For example, the fields `share,maxjobs` give {"ann": "1|10"}. Slurm calls a user in an account an association.
        The account itself has an entry too, under the name "".
        """
        output = self.query("sacctmgr", "-nP", "show", "associations", f"account={ACCOUNT}", f"format=user,{fields}")
        return dict(line.split("|", 1) for line in output.splitlines() if "|" in line)

    def update_users(self):
        """Add the cluster's users to our account in Slurm's database. Other accounts are the administrator's."""
        existing_names = self.list_associations(fields="account").keys()  # only the names matter, so any field will do
        has_account = bool(existing_names)
        if not has_account and self.change(f"add account {ACCOUNT}"):
            self.call("sacctmgr", "-i", "add", "cluster", "grid")  # fails if a controller has registered it
            self.run("sacctmgr", "-i", "add", "account", ACCOUNT)
        for user in sorted(self.cluster["users"].keys() - existing_names):
            if self.change(f"add {user} to account {ACCOUNT}"):
                self.run("sacctmgr", "-i", "add", "user", f"name={user}", f"account={ACCOUNT}")

    def format_limits(self, user):
        """Return a user's share and limits, as settings for `sacctmgr modify user`. The value -1 removes a limit."""
        entry = self.cluster["users"].get(user, FORMER_USER)
        limits = NO_LIMITS | entry["limits"]
        return f"Fairshare={entry['share']} " + LIMITS_TEMPLATE.format(**limits)

    def update_limits(self):
        """Set each user's share and limits. This needs a running controller, which registers GPUs as a resource."""
        fields = "share,maxjobs,maxsubmit,maxwall,grptres"
        current = self.list_associations(fields)
        users = sorted(current.keys() - {""})  # "" is the account itself
        wanted = {user: self.format_limits(user) for user in users}

        # `wanted` cannot be compared with `current`, because sacctmgr prints other units than it reads. So this file
        # has a pair for each user: the settings of the last change, and what sacctmgr printed after that change.
        applied_file = HOME / "started/limits"
        applied = json.loads(read(applied_file) or "{}")
        for user, settings in wanted.items():
            is_up_to_date = applied.get(user) == [settings, current[user]]
            if not is_up_to_date and self.change(f"set {settings} for {user}"):
                condition = ["where", f"name={user}", f"account={ACCOUNT}"]
                self.run("sacctmgr", "-i", "modify", "user", *condition, "set", *settings.split())

        has_changed_limits = bool(self.actions) and not self.module.check_mode
        if has_changed_limits:
            current = self.list_associations(fields)
            applied = {user: [settings, current.get(user)] for user, settings in wanted.items()}
            applied_file.write_text(json.dumps(applied))

    def start(self):
        """Start the scheduler on a controller, and slurmd on a member that runs jobs."""
        if self.is_controller:
            self.start_controller()
        if self.cluster["nodes"][self.name]["cpus"]:
            self.enable("slurmd")
        else:
            self.disable("slurmd")

    def start_controller(self):
        """Create the directory for the state, and start slurmctld, after the replica if this controller needs it."""
        shared = self.cluster["state_directory"]
        state = Path(shared, f"slurm-{self.cluster['id']}") if shared else HOME / "state"
        if not state.is_dir() and self.change(f"create {state}"):
            self.run("install", "-d", "-m", "700", "-o", "slurm", "-g", "slurm", state)
        if self.runs_replica:
            self.start_replica()
        else:
            self.disable(REPLICA)
        self.enable("slurmctld", "--no-block")  # it may wait for the other controller

    def start_replica(self):
        """Start the replica. If the pair of controllers is new, first give this controller its role.

        The controller that already has the job queue begins as "active". The other one is "standby", and copies it.
        """
        # `origin` identifies the pair. It is a list: the controller with the queue, and a serial number.
        origin = self.cluster["origin"]
        last_origin_file = HOME / "origin"
        controller_with_queue = origin[0]
        role = "active" if controller_with_queue == self.name else "standby"
        is_new_pair = read(last_origin_file).decode() != repr(origin)
        if is_new_pair and self.change(f"join the controllers as {role}"):
            self.call("systemctl", "stop", "slurmctld", REPLICA)
            (HOME / "role").write_text(role)
            last_origin_file.write_text(repr(origin))
        self.enable(REPLICA)

    def verify(self):
        """Wait until this member works, and then set the users' limits if it has the database."""
        ports_hint = "members need TCP ports 6817-6820 and synchronized clocks"
        if self.is_controller:
            self.wait(
                lambda: self.succeeds("systemctl", "is-active", "slurmctld"),
                problem=f"slurmctld does not start ({ports_hint})",
                unit="slurmctld",
            )
        self.wait(self.is_registered, problem=f"no controller accepts the node ({ports_hint})", unit="slurmd")
        if self.has_database():
            self.update_limits()

    def is_registered(self):
        """Return whether a controller knows this node as working. For one that runs no jobs, any answer is enough."""
        if not self.cluster["nodes"][self.name]["cpus"]:
            return self.succeeds("sinfo")
        status, output, _ = self.call("scontrol", "show", "node", self.name)
        return not status and not re.search(r"State=\S*(UNKNOWN|NOT_RESPONDING|INVALID)", output)

    def remove(self):
        """Take this node out of the cluster: end its jobs, stop its services, and remove its database and state."""
        if self.succeeds("systemctl", "is-active", "slurmd") and self.change("set the node down"):
            # This makes the controller requeue the node's remaining jobs.
            self.call("timeout", "5", "scontrol", "update", f"nodename={self.name}", "state=down", "reason=removed")
            # The jobs' processes are in the scope of slurmstepd, where they would outlive slurmd.
            self.call("systemctl", "kill", "--signal=KILL", "slurmd", "*slurmstepd.scope")
        for unit in ("slurmd", "slurmctld", REPLICA, "slurmdbd", "munge"):
            self.disable(unit)
        self.remove_database()
        if HOME.exists() and self.change(f"remove {HOME}"):
            shutil.rmtree(HOME)
        if not self.module.check_mode:
            # The role writes this drop-in before it installs Slurm, so that slurmd cannot start without slurm.conf.
            Path("/run/systemd/system/slurmd.service.d/gridtui-install.conf").unlink(missing_ok=True)

    def remove_database(self):
        """Save the accounting history in a file, and then drop its database, if this node has it."""
        dump = BACKUPS / time.strftime("slurm-%Y%m%d-%H%M%S.sql")
        if self.database_exists() and self.change(f"save the accounting history in {dump}"):
            BACKUPS.mkdir(0o700, parents=True, exist_ok=True)
            incomplete = dump.with_suffix(".incomplete")  # a part must not look like the whole
            incomplete.touch(0o600)
            self.run("mariadb-dump", f"--result-file={incomplete}", DATABASE)
            incomplete.rename(dump)
            self.run("mariadb", "-e", f"DROP DATABASE {DATABASE}; DROP USER IF EXISTS slurm@localhost")


def main():
    """Run the step that the parameter `step` names, and report its actions to Ansible."""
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
    run_step = getattr(member, module.params["step"])
    run_step()

    diff = {"before": "", "after": "".join(f"{action}\n" for action in member.actions)}
    module.exit_json(changed=bool(member.actions), actions=member.actions, diff=diff if module._diff else [])


if __name__ == "__main__":
    main()
