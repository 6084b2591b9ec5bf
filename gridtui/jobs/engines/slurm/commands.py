"""Run Slurm's programs on the login host."""

from __future__ import annotations

import asyncio
import posixpath
import re
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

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
"""Seconds between rounds on a cluster of others. Its administrators ban accounts that ask more often."""

# These variables change what the programs select and print, and sbatch exports SLURM_* even with --export=NONE.
_PREAMBLE = r"""
for name in $(env | sed -nE 's/^((SLURM|SBATCH|SQUEUE|SCANCEL|SCONTROL|SINFO|SACCT)_[A-Za-z0-9_]*)=.*/\1/p'); do
    case $name in SLURM_CONF | SLURM_CONF_SERVER) ;; *) unset "$name" ;; esac
done
export LC_ALL=C
"""
# tcsh accepts -l only without other options. Sites keep a version of their profile for sh.
_PROFILE = r"""
read_profile() {
    case $SHELL in */bash | */zsh | */ksh | */fish) shell=$SHELL ;; *) shell=/bin/sh ;; esac
    timeout 20 "$shell" -l -c 'echo; exec env' 2>/dev/null </dev/null || env
}
"""
_KEPT = re.compile(
    r"^(PATH|LD_LIBRARY_PATH|SLURM_CONF(?:_SERVER)?|SBATCH_(?:ACCOUNT|QOS|PARTITION|RESERVATION|CONSTRAINT|TIMELIMIT|WCKEY"
    r"|EXCLUSIVE|GRES\w*|GPU\w+|MEM_\w+))=([^\0\n]*)$",
    re.MULTILINE,
)
"""What Slurm's programs get from the login profile. The other variables would keep gridtui from tracking a job."""
# If the controller is down, sinfo is slow on every node. With PrivateData=nodes, it is denied.
_TEST = r"""
command -v sbatch >/dev/null || eval "$(read_profile | sed -nE "/'/d; s/^(PATH|LD_LIBRARY_PATH|SLURM_CONF|SLURM_CONF_SERVER)=(.*)/export \1='\2'/p")"
command -v sbatch >/dev/null || exit
error=$(timeout 5 sinfo --summarize 2>&1) || [ $? = 124 ] || case $error in *denied*) ;; *) echo "$error" >&2; exit 1 ;; esac
"""
_DESCRIBE = f"""
printf 'User = %s\nHome = %s\n' "$(id -un)" "$HOME"
config=$(scontrol show config) || exit
printf '%s\n' "$config"
! grep -qs '^# Written by the playbook slurm' "$(printf '%s\n' "$config" | sed -n 's/^SLURM_CONF  *= //p')" || echo 'Managed = yes'
sinfo --noheader --Node --all '--Format={replies.NODE_FORMAT}' || printf '%s\n' "$config" | grep -q '^PrivateData.*nodes'
"""
_VERDICT = re.compile(rb"(?:Batch job submission failed|allocation failure): (.*)")
"""Slurm's own words. The lines before them are the site's."""
_UNAVAILABLE = re.compile(
    r"unable to contact|timed out|zero bytes|connection|standby mode|munge|authenticat|communication|record, try again|unexpected m",
    re.I,
)
_LIMITED = re.compile(r"submit_?job", re.I)
_BUSY = re.compile(r"temporarily|inactive or drain|submissions disabled|i/o error", re.I)
_OBSOLETE = re.compile(rb"already (finished|complet)|invalid job id|no longer pending", re.I)


class SlurmBusyError(EngineError):
    """Slurm cannot take these jobs now."""


@dataclass(frozen=True, slots=True)
class SlurmCluster:
    """A cluster as seen from one login."""

    name: str
    """`CLUSTER@HOST` for each controller, with spaces between them. Many clusters have the same name."""
    login: str
    user: str
    directory: str
    max_array: int
    """Array indices are below this number; 0 disables arrays."""
    accounting: bool
    nodes: Mapping[str, SlurmNode]
    names: NodeNames
    is_ours: bool = False
    """Whether gridtui's playbook has set it up."""
    partition: str = ""
    """SBATCH_PARTITION of the login profile."""


class SlurmCommands:
    """Methods raise SshError or EngineError."""

    def __init__(self, nodes: NodeSource) -> None:
        self._nodes = nodes
        self._settings = nodes.settings.jobs.slurm
        test = _PREAMBLE + _PROFILE + _TEST
        self._profiles: dict[str, dict[str, str]] = {}
        """By login node."""
        self.login = LoginHost(nodes, "slurm", self._settings.login, "sbatch", test, failover=True)
        self._cluster: SlurmCluster | None = None
        self._described = 0.0
        self._lock = asyncio.Lock()

    @property
    def poll_interval(self) -> float:
        """Least seconds between calls of squeue that no user has asked for; 0 leaves them to the engine."""
        return self._settings.poll or (0 if self._cluster is None or self._cluster.is_ours else FOREIGN_POLL)

    async def _build_preamble(self) -> str:
        """Read the login profile once: it can take seconds."""
        login = (await self.login.find()).name
        if login not in self._profiles:
            done = await self.login.run(_PROFILE + "read_profile")
            self._profiles[login] = dict(_KEPT.findall(done.stdout.decode("utf-8", "surrogateescape")))
        profile = self._profiles[login]
        exports = "".join(f"export {quote(f'{name}={value}')}\n" for name, value in profile.items() if name != "PATH")
        return f"{_PREAMBLE}{exports}command -v sbatch >/dev/null || PATH={quote(profile.get('PATH', '/bin'))}:$PATH\n"

    async def _run(self, script: str, *arguments: str, node: Node | None = None) -> bytes:
        done = await self.login.run(await self._build_preamble() + script, *arguments, node=node)
        if done.exit_status:
            raise EngineError(last_line(done.stderr) or f"Slurm's command ended with status {done.exit_status}")
        return done.stdout

    async def describe(self, max_age: float) -> SlurmCluster:
        """Return the configuration and the nodes, at most `max_age` seconds old."""
        async with self._lock:
            login = (await self.login.find()).name
            if not self._cluster or self._cluster.login != login or time.monotonic() - self._described >= max_age:
                self._cluster = await asyncio.to_thread(self._parse_cluster, login, await self._run(_DESCRIBE))
                self._described = time.monotonic()
            return self._cluster

    def _parse_cluster(self, login: str, output: bytes) -> SlurmCluster:
        text = output.decode("utf-8", "replace")
        config = defaultdict(str, re.findall(r"^(\w+) += (.*)$", text, re.MULTILINE))
        limits = re.findall(r"(?:^MaxArraySize += |max_array_tasks=)([0-9]{1,9})", text, re.MULTILINE)
        controllers = re.findall(r"^SlurmctldHost\S* += (\S+)", text, re.MULTILINE) or [""]
        nodes = replies.parse_nodes(output)
        return SlurmCluster(
            clean(" ".join(f"{config['ClusterName']}@{host}" for host in controllers)),
            login,
            clean(config["User"], 100),
            posixpath.join(config["Home"], self._settings.directory.removeprefix("~/") or ".local/state/gridtui/slurm"),
            min(map(int, limits), default=0),
            "slurmdbd" in config["AccountingStorageType"],
            nodes,
            NodeNames(self._nodes.nodes, {name: node.aliases for name, node in nodes.items()}),
            bool(config["Managed"]),
            clean(self._profiles.get(login, {}).get("SBATCH_PARTITION", ""), 200),
        )

    async def list_jobs(self, users: Iterable[str]) -> list[SlurmJob]:
        script = 'exec squeue --noheader --all --array --states=all "--user=$1" "--Format=$2"'
        output = await self._run(script, ",".join(users), replies.QUEUE_FORMAT)
        return await asyncio.to_thread(replies.parse_queue, output)

    async def list_history(self, array: int) -> list[SlurmJob]:
        """Return the ended jobs that ever had this id. Needs slurmdbd."""
        script = 'exec sacct --noheader --parsable2 --allocations --duplicates "--jobs=$1" "--format=$2"'
        return replies.parse_history(await self._run(script, str(array), replies.HISTORY_FORMAT))

    async def submit(self, options: Sequence[str], excluded: Iterable[str], body: bytes) -> int:
        """Return the job id, or 0. Raises UsageError or SlurmBusyError if Slurm rejects the job; after other errors, the job may exist."""
        given = [option for option in options if option.startswith("--exclude=")]
        options = [option for option in options if option not in given]
        # These may be too many for a command line.
        names = ",".join([*sorted(excluded), *(option.partition("=")[2] for option in given)])
        header = "#!/bin/sh\n" + (f"#SBATCH --exclude={names}\n" if names else "")
        # At MaxJobCount, sbatch would retry for two minutes.
        command = 'exec timeout 40 sbatch --parsable --ignore-pbs --export=NONE --chdir=/ --output=/dev/null "$@"'
        done = await self.login.run(await self._build_preamble() + command, *options, input=header.encode() + body)
        if done.exit_status:
            raise explain_rejection(done.exit_status, done.stderr)
        match = re.fullmatch(r"([0-9]{1,10})(;.*)?", last_line(done.stdout))
        return int(match[1]) if match else 0

    async def apply(self, tasks: Iterable[SlurmTask], *commands: str) -> None:
        """Run each command with the job ids as its last argument. Ids are reused, so squeue must just have listed the jobs."""
        arrays: dict[int, list[int]] = defaultdict(list)
        for task in tasks:
            arrays[task.array.id] += [] if task.index is None else [task.index]
        await self.apply_to_ids(
            [f"{id}_[{format_ranges(own)}]" if own else str(id) for id, own in arrays.items()], *commands
        )

    async def apply_to_ids(self, ids: Sequence[str], *commands: str) -> None:
        if not ids:
            return
        steps = "".join(f'{command} "$id" || status=1; ' for command in commands)
        done = await self.login.run(
            f"{await self._build_preamble()}status=0; for id; do {steps}done; exit $status", *ids
        )
        if done.exit_status and (errors := [line for line in done.stderr.splitlines() if not _OBSOLETE.search(line)]):
            raise EngineError(last_line(errors[-1]))

    async def update_node(self, name: str, *values: str) -> None:
        """Uses the inventory's login instead of the job login, and sudo if that is no Slurm operator."""
        script = """
            error=$(scontrol update "$@" 2>&1) && exit
            case $error in *'user id'* | *denied*) sudo -n "$(command -v scontrol)" update "$@" && exit
                error='this needs a Slurm operator, or sudo without a password' ;; esac
            printf '%s\n' "$error" >&2; exit 1"""
        await self._run(script, f"nodename={name}", *values, node=await self.login.find())


def explain_rejection(status: int, stderr: bytes) -> EngineError | UsageError:
    """Classify a failure of sbatch. Sites reject jobs in their own words, so an unknown message is permanent."""
    noise = rb"sbatch: (error: )?|Batch job submission failed: |allocation failure: |Try .sbatch --help.*"
    text = clean(b"; ".join(filter(None, re.sub(noise, b"", stderr).splitlines())), 400)
    match = _VERDICT.search(stderr)
    verdict = clean(match[1], 400) if match else text
    if _LIMITED.search(text) or _BUSY.search(verdict):
        return SlurmBusyError(f"Slurm takes no more jobs now: {text}")
    if status not in (1, 255) or not text or _UNAVAILABLE.search(verdict):
        return EngineError(f"sbatch: {text or 'no answer'}")
    return UsageError(f"Slurm rejects the job: {text}")
