"""Run Slurm's programs on the login host, which is the machine from which jobs are submitted.

The shell functions that the scripts here call are in commands.sh. A *task* is our record of one Slurm job. The
*login profile* is the environment that the user's login shell sets up.
"""

from __future__ import annotations

import asyncio
import posixpath
import re
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from ...._base.scripts import read_stripped_script
from ....errors import EngineError, UsageError
from ....model import Node, clean
from ....ssh import quote
from ..login import LoginHost, NodeNames, last_line
from ..protocol import NodeSource
from . import replies
from .journal import SlurmTask
from .options import format_ranges
from .replies import SlurmJob, SlurmNode

FOREIGN_POLL = 60.0
"""Seconds between calls of squeue on a cluster of others. Its administrators ban accounts that ask more often."""

_SCRIPT = Path(__file__).with_name("commands.sh")
_DEFAULT_DIRECTORY = ".local/state/gridtui/slurm"
_PROFILE_VARIABLE = re.compile(
    r"^(PATH|LD_LIBRARY_PATH|SLURM_CONF(?:_SERVER)?"
    r"|SBATCH_(?:ACCOUNT|QOS|PARTITION|RESERVATION|CONSTRAINT|TIMELIMIT|WCKEY|EXCLUSIVE|GRES\w*|GPU\w+|MEM_\w+))"
    r"=([^\0\n]*)$",
    re.MULTILINE,
)
"""A line `NAME=VALUE` of the login profile that Slurm's programs get. Others would keep gridtui from tracking a job."""

# Lines of `scontrol show config`.
_SETTING = re.compile(r"^(\w+) += (.*)$", re.MULTILINE)
"""For example `ClusterName   = lab`."""
_ARRAY_LIMIT = re.compile(r"(?:^MaxArraySize += |max_array_tasks=)([0-9]{1,9})", re.MULTILINE)
_CONTROLLER = re.compile(r"^SlurmctldHost\S* += (\S+)", re.MULTILINE)
"""For example `SlurmctldHost[0] = node1`."""

# Messages of Slurm's programs.
_SUBMITTED = re.compile(r"([0-9]{1,10})(;.*)?")
"""The job id, and perhaps the cluster: `41;lab`."""
_NOISE = re.compile(rb"sbatch: (error: )?|Batch job submission failed: |allocation failure: |Try .sbatch --help.*")
_VERDICT = re.compile(rb"(?:Batch job submission failed|allocation failure): (.*)")
"""Slurm's own reason for a rejection. The lines before it are the site's."""
_UNAVAILABLE = re.compile(
    r"unable to contact|timed out|zero bytes|connection|standby mode|munge|authenticat|communication"
    r"|record, try again|unexpected m",
    re.I,
)
"""The controller has not answered properly."""
_LIMITED = re.compile(r"submit_?job", re.I)
"""The user has reached a limit on submitted jobs."""
_BUSY = re.compile(r"temporarily|inactive or drain|submissions disabled|i/o error", re.I)
"""The controller takes no jobs at the moment."""
_OBSOLETE = re.compile(rb"already (finished|complet)|invalid job id|no longer pending", re.I)
"""A command has come too late for a job."""


class SlurmBusyError(EngineError):
    """Slurm cannot take these jobs now."""


@dataclass(frozen=True, slots=True)
class SlurmCluster:
    """A cluster as seen from one login."""

    name: str
    """`CLUSTER@HOST` for each controller, with spaces between them. Many clusters have the same name."""
    login: str
    """The name of the login host."""
    user: str
    directory: str
    """The directory for the files of jobs."""
    max_array: int
    """Array indices are below this number; 0 disables arrays."""
    accounting: bool
    """Whether the cluster has slurmdbd, so that sacct knows ended jobs."""
    nodes: Mapping[str, SlurmNode]
    names: NodeNames
    is_ours: bool = False
    """Whether gridtui's playbook has set it up."""
    partition: str = ""
    """SBATCH_PARTITION of the login profile."""


class SlurmCommands:
    """Runs Slurm's programs and parses their replies. Methods raise SshError or EngineError."""

    def __init__(self, nodes: NodeSource) -> None:
        self._nodes = nodes
        self._settings = nodes.settings.jobs.slurm
        # The login host is the first candidate on which this script succeeds, which means that it can submit jobs.
        test = read_stripped_script(_SCRIPT) + "clear_slurm_variables\ntest_login_node"
        self.login = LoginHost(
            nodes, engine="slurm", names=self._settings.login, program="sbatch", test=test, failover=True
        )
        self._profiles: dict[str, dict[str, str]] = {}
        """The variables that we use of the login profile, for each login host."""
        self._cluster: SlurmCluster | None = None
        self._described_at = 0.0
        self._lock = asyncio.Lock()

    @property
    def poll_interval(self) -> float:
        """The least seconds between calls of squeue that no user has asked for. With 0, the engine chooses."""
        if self._settings.poll:
            return self._settings.poll
        if self._cluster is None or self._cluster.is_ours:
            return 0
        return FOREIGN_POLL

    async def _read_profile(self) -> dict[str, str]:
        """Return the variables that we use of the login profile. It is read once, because that can take seconds."""
        login_host = await self.login.find()
        if login_host.name not in self._profiles:
            result = await self.login.run(read_stripped_script(_SCRIPT) + "read_profile")
            environment = result.stdout.decode("utf-8", "surrogateescape")
            self._profiles[login_host.name] = dict(_PROFILE_VARIABLE.findall(environment))
        return self._profiles[login_host.name]

    async def _build_preamble(self) -> str:
        """Return the start of each script: the functions of commands.sh, and the environment for Slurm's programs."""
        profile = await self._read_profile()
        preamble = read_stripped_script(_SCRIPT) + "clear_slurm_variables\n"
        for name, value in profile.items():
            if name != "PATH":
                assignment = quote(f"{name}={value}")
                preamble += f"export {assignment}\n"
        # The profile's PATH is used only if sbatch cannot be found without it.
        profile_path = quote(profile.get("PATH", "/bin"))
        return preamble + f"command -v sbatch >/dev/null || PATH={profile_path}:$PATH\n"

    async def _run(self, script: str, *arguments: str, node: Node | None = None) -> bytes:
        """Run a script after the preamble, and return its output. Raises EngineError if it fails.

        It runs on the login host, as the user for jobs. With `node`, it runs on that node, as that node's user.
        """
        preamble = await self._build_preamble()
        result = await self.login.run(preamble + script, *arguments, node=node)
        if result.exit_status:
            raise EngineError(last_line(result.stderr) or f"Slurm's command ended with status {result.exit_status}")
        return result.stdout

    async def describe(self, max_age: float) -> SlurmCluster:
        """Return the configuration and the nodes, at most `max_age` seconds old."""
        async with self._lock:
            login_host = await self.login.find()
            age = time.monotonic() - self._described_at
            if not self._cluster or self._cluster.login != login_host.name or age >= max_age:
                output = await self._run('describe_cluster "$1"', replies.NODE_FORMAT)
                self._cluster = await asyncio.to_thread(self._parse_cluster, login_host.name, output)
                self._described_at = time.monotonic()
            return self._cluster

    def _parse_cluster(self, login: str, output: bytes) -> SlurmCluster:
        """Parse what `describe_cluster` has printed on the host `login`.

        The output has lines `NAME = VALUE`, and then sinfo's lines about the nodes. Most of the values are Slurm's
        configuration. The script adds `User` and `Home`, and `Managed` if gridtui's playbook has set up the cluster.
        """
        text = output.decode("utf-8", "replace")
        config = defaultdict(str, _SETTING.findall(text))
        array_limits = [int(limit) for limit in _ARRAY_LIMIT.findall(text)]

        cluster_name = config["ClusterName"]
        controllers = _CONTROLLER.findall(text) or [""]
        full_name = " ".join(f"{cluster_name}@{host}" for host in controllers)

        nodes = replies.parse_nodes(output)
        aliases = {name: node.aliases for name, node in nodes.items()}
        directory = self._settings.directory.removeprefix("~/") or _DEFAULT_DIRECTORY
        profile = self._profiles.get(login, {})
        return SlurmCluster(
            name=clean(full_name),
            login=login,
            user=clean(config["User"], 100),
            directory=posixpath.join(config["Home"], directory),  # an absolute `directory` stays as it is
            max_array=min(array_limits, default=0),
            accounting="slurmdbd" in config["AccountingStorageType"],
            nodes=nodes,
            names=NodeNames(self._nodes.nodes, aliases),
            is_ours=bool(config["Managed"]),
            partition=clean(profile.get("SBATCH_PARTITION", ""), 200),
        )

    async def list_jobs(self, users: Iterable[str]) -> list[SlurmJob]:
        """Return the jobs of these users that squeue knows, with one entry for each element of an array."""
        script = 'exec squeue --noheader --all --array --states=all "--user=$1" "--Format=$2"'
        output = await self._run(script, ",".join(users), replies.QUEUE_FORMAT)
        return await asyncio.to_thread(replies.parse_queue, output)

    async def list_history(self, array: int) -> list[SlurmJob]:
        """Return the ended jobs that ever had this id. Needs slurmdbd."""
        script = 'exec sacct --noheader --parsable2 --allocations --duplicates "--jobs=$1" "--format=$2"'
        output = await self._run(script, str(array), replies.HISTORY_FORMAT)
        return replies.parse_history(output)

    async def submit(self, options: Sequence[str], excluded: Iterable[str], body: bytes) -> int:
        """Submit the script `body` with sbatch, for any nodes except `excluded`. Return the job id, or 0 without one.

        Raises UsageError or SlurmBusyError if Slurm rejects the job. After other errors, the job may exist.
        """
        # Merge an option --exclude into the other excluded nodes.
        excluded_names = sorted(excluded)
        arguments = []
        for option in options:
            if option.startswith("--exclude="):
                excluded_names.append(option.removeprefix("--exclude="))
            else:
                arguments.append(option)

        # The excluded nodes may be too many for a command line, so they go into the script.
        header = "#!/bin/sh\n"
        exclusion = ",".join(excluded_names)
        if exclusion:
            header += f"#SBATCH --exclude={exclusion}\n"

        # Without `timeout`, sbatch would retry for two minutes when the cluster has reached its MaxJobCount.
        command = 'exec timeout 40 sbatch --parsable --ignore-pbs --export=NONE --chdir=/ --output=/dev/null "$@"'
        preamble = await self._build_preamble()
        result = await self.login.run(preamble + command, *arguments, input=header.encode() + body)
        if result.exit_status:
            raise explain_rejection(result.exit_status, result.stderr)
        match = _SUBMITTED.fullmatch(last_line(result.stdout))
        return int(match[1]) if match else 0

    async def apply(self, tasks: Iterable[SlurmTask], *commands: str) -> None:
        """Run commands such as `scancel` for the Slurm jobs of these tasks.

        Slurm reuses job ids, so squeue must just have listed these jobs.
        """
        indices_by_array: dict[int, list[int]] = {}
        for task in tasks:
            indices = indices_by_array.setdefault(task.array.id, [])
            if task.index is not None:
                indices.append(task.index)
        ids = [_format_job_id(array, indices) for array, indices in indices_by_array.items()]
        await self.apply_to_ids(ids, *commands)

    async def apply_to_ids(self, ids: Sequence[str], *commands: str) -> None:
        """Run each command for each job id, which becomes its last argument. Raises EngineError if a command fails.

        A command that comes too late, for example because the job has already ended, does not count as a failure.
        """
        if not ids:
            return
        command_list = "".join(f"{command};" for command in commands)
        preamble = await self._build_preamble()
        result = await self.login.run(preamble + 'apply_commands "$@"', command_list, *ids)
        if result.exit_status:
            errors = [line for line in result.stderr.splitlines() if not _OBSOLETE.search(line)]
            if errors:
                raise EngineError(last_line(errors[-1]))

    async def update_node(self, name: str, *values: str) -> None:
        """Change a node in Slurm, with values such as `state=drain`.

        This runs as the inventory's own user instead of the user for jobs. If Slurm does not allow it, sudo is tried.
        """
        login_host = await self.login.find()
        await self._run('update_node "$@"', f"nodename={name}", *values, node=login_host)


def _format_job_id(array: int, indices: Sequence[int]) -> str:
    """Return `41_[1-3,7]` for elements of an array, or `41` without indices."""
    if not indices:
        return str(array)
    ranges = format_ranges(indices)
    return f"{array}_[{ranges}]"


def explain_rejection(status: int, stderr: bytes) -> EngineError | UsageError:
    """Return the exception for a failure of sbatch, from its exit status and its standard error.

    SlurmBusyError means that the job may be accepted later. Another EngineError means that Slurm has not answered.
    UsageError is permanent. It is also used for unknown messages, because sites reject jobs in their own words.
    """
    lines = [line for line in _NOISE.sub(b"", stderr).splitlines() if line]
    message = clean(b"; ".join(lines), 400)
    # The verdict leaves out the site's own lines, whose words could be mistaken for a temporary failure of Slurm.
    match = _VERDICT.search(stderr)
    verdict = clean(match[1], 400) if match else message

    if _LIMITED.search(message) or _BUSY.search(verdict):
        return SlurmBusyError(f"Slurm takes no more jobs now: {message}")
    is_status_of_sbatch = status in (1, 255)  # others come from `timeout`, the shell or a signal
    if not is_status_of_sbatch or not message or _UNAVAILABLE.search(verdict):
        return EngineError("sbatch: " + (message or "no answer"))
    return UsageError(f"Slurm rejects the job: {message}")
