"""Submit start requests as held arrays. The tracker releases them; `journal.py` explains why."""

from __future__ import annotations

import asyncio
import re
import secrets
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from ....errors import EngineError, InputError, StagingError, UsageError
from ....model import clean
from ....settings import SlurmSettings
from ....ssh import quote
from ...model import AttemptReport, Cause, Phase, StartRequest
from ..wrapper import build_wrapper
from .commands import SlurmBusyError, SlurmCluster, SlurmCommands
from .files import AttemptFiles
from .inputs import PREPARE_ROOT, InputUploader
from .journal import SlurmArray, SlurmJournal
from .options import build_options, could_fit, format_options, format_ranges

MAX_SCRIPT = 3 << 20
"""Bytes; Slurm's default limit is 4 MB."""
MIN_UPLOADS = 8
"""Without a shared file system, large inputs go to this many nodes, or to one per element."""
_NODE_OPTIONS = (
    "constraint",
    "nodelist",
    "reservation",
    "gres",
    "gpus",
    "gpus-per-node",
    "mem-per-cpu",
    "ntasks",
    "exclude",
)
"""With these, only Slurm knows which nodes are suitable."""
_NOT_YET = r"Invalid time specified|reservation is not usable|node (configuration is )?not available"


class ArraySubmitter:
    """Methods raise SshError or EngineError while Slurm is unavailable."""

    def __init__(
        self,
        settings: SlurmSettings,
        commands: SlurmCommands,
        journal: SlurmJournal,
        files: AttemptFiles,
        uploader: InputUploader,
    ) -> None:
        self._settings = settings
        self._commands = commands
        self._journal = journal
        self._files = files
        self._uploader = uploader

    async def validate(self, request: StartRequest) -> tuple[SlurmCluster, dict[str, str], set[str]]:
        """Return the cluster, the options and the allowed nodes. Raises UsageError or SlurmBusyError."""
        options = build_options(request.spec, self._settings)
        cluster = await self._commands.describe(max_age=self._commands.poll_interval or 2)
        if cluster.partition:
            options.setdefault("partition", cluster.partition)
        allowed = cluster.nodes.keys() & (
            map(cluster.names.to_scheduler, request.allowed) if request.allowed else cluster.nodes
        )
        if request.allowed and not allowed:
            problem = "has none of the selected nodes" if cluster.nodes else "does not show its nodes"
            raise UsageError(f"Slurm {problem}", hint="change --where, or use --engine ssh")
        try:
            await self._commands.submit(
                ["--test-only", *format_options(options)], cluster.nodes.keys() - allowed, b":\n"
            )
        except UsageError as error:
            if "reservation" in options and re.search(_NOT_YET, error.message):
                return cluster, options, allowed  # sbatch accepts the job, but cannot say when it starts
            # The message is the same whether nodes are too small or merely down.
            if not re.search(r"node (configuration is )?not available|nodes are busy", error.message):
                raise
            cluster = await self._commands.describe(max_age=0)
            nodes = [cluster.nodes[name] for name in allowed & cluster.nodes.keys()]
            if "configuration" in error.message and not any(
                node.summary.closed and could_fit(node, request.spec, options) for node in nodes
            ):
                wanted = " ".join(format_options({name: value for name, value in options.items() if value}))
                raise UsageError(error.message, hint=f"compare {wanted} with: sinfo -Nl") from None
        return cluster, options, allowed & cluster.nodes.keys()

    async def submit(self, requests: Sequence[StartRequest]) -> list[AttemptReport]:
        """Submit the new requests of one submission, and return the rejections."""
        async with self._uploader.locks[requests[0].key.id.number]:
            by_key = {request.key: request for request in requests}
            left = [by_key[key] for key in await self._journal.abandon(list(by_key))]
            try:
                if left:
                    await self._submit_all(left)
            except (UsageError, StagingError, SlurmBusyError) as error:
                cause = Cause.INVALID if isinstance(error, UsageError | InputError) else Cause.REFUSED
                keys = await self._journal.abandon([request.key for request in left])
                return [
                    AttemptReport(key, Phase.ENDED, cause=cause, why=clean(str(error)), no_output=True) for key in keys
                ]
            return []

    async def _submit_all(self, left: list[StartRequest]) -> None:
        """Removes requests from `left` as Slurm accepts them."""
        first = left[0]
        cluster, options, allowed = await self.validate(first)  # Slurm does not check held jobs
        usable = {name for name in allowed if could_fit(cluster.nodes[name], first.spec, options)} or set(allowed)
        # An exclusion would outlast a drain that Slurm knows of.
        closed = allowed.intersection(map(cluster.names.to_scheduler, first.excluded))
        allowed -= {name for name in closed if "drain" not in cluster.nodes[name].summary.state}
        if cluster.nodes and not usable & allowed:
            raise SlurmBusyError("all suitable nodes are drained, quarantined or in maintenance")
        root = f"{cluster.directory}/gridtui-{first.key.queue}"
        try:
            await self._files.run(cluster.login, PREPARE_ROOT + ': >"$1/shared"', root)
        except EngineError as error:
            raise StagingError(error.message, hint="check jobs.slurm.directory") from None
        targets = self._choose_targets(cluster, usable & allowed, options, len(left))
        inputs, supplied = await self._uploader.deliver(first, root, cluster.login, targets)
        names = {cluster.names.to_scheduler(name): name for name in self._files.list_reachable(cluster)}
        if supplied is not None:
            allowed -= {theirs for theirs, ours in names.items() if ours not in supplied}
            if cluster.nodes and not usable & allowed:
                raise SlurmBusyError("cannot deliver the inputs to a suitable node")
        size = max(1, cluster.max_array)
        while requests := left[:size]:
            indices = choose_indices(requests, cluster.max_array)
            script = await asyncio.to_thread(build_script, requests, indices, root, inputs, names)
            if len(script) > MAX_SCRIPT and requests[1:]:
                size = len(requests) // 2
                continue
            array = SlurmArray(_make_name(first), cluster.name, cluster.login, cluster.user, root)
            keys = [request.key for request in requests]
            own = {"hold": "", "job-name": array.name}
            ranges = format_ranges(index for index in indices if index is not None)
            if ranges:
                own["array"] = ranges
            await self._journal.add(array, dict(zip(keys, indices, strict=True)))
            try:
                id = await self._commands.submit(format_options(options | own), cluster.nodes.keys() - allowed, script)
            except SlurmBusyError:
                if await self._journal.abandon(keys):
                    size = len(requests) // 2
                    if not size:
                        raise
                    continue
            else:
                await self._journal.confirm(array.name, id)
            del left[:size]

    def _choose_targets(
        self, cluster: SlurmCluster, usable: Collection[str], options: Mapping[str, str], count: int
    ) -> list[str]:
        """Return the inventory nodes that get large inputs, the least busy first."""
        nodes = sorted(
            (cluster.nodes[name].summary for name in usable),
            key=lambda node: (-(node.free_cpus or 0), node.closed, node.name),
        )
        names = [cluster.names.to_inventory(node.name) for node in nodes]
        names = [name for name in names if self._files.is_reachable(name, cluster.user)]
        return names[: max(count, MIN_UPLOADS)] if options.keys().isdisjoint(_NODE_OPTIONS) else names


def choose_indices(requests: Sequence[StartRequest], limit: int) -> Sequence[int | None]:
    """Return Slurm's array indices: the jobs' own if possible, so that squeue shows them."""
    own = [request.key.id.index for request in requests]
    if not limit or own == [None]:
        return [None]
    return own if len({index for index in own if index is not None and index < limit}) == len(own) else range(len(own))


def build_script(
    requests: Sequence[StartRequest], indices: Sequence[int | None], root: str, inputs: str, names: Mapping[str, str]
) -> bytes:
    """Return the batch script without its header. `names` maps Slurm's names of reachable nodes to those of the inventory."""
    lines = [
        f"gt_root={quote(root)} gt_reachable=1",
        f"gt_write_inputs() {{ {inputs}; }}",
        "case ${SLURM_ARRAY_TASK_ID:-0} in",
        *(f"{index or 0}) gt_position={at} gt_key={requests[at].key} ;;" for at, index in enumerate(indices)),
        "esac",
        "case $SLURMD_NODENAME in",
        *(f"({theirs}) gt_node={quote(ours)} ;;" for theirs, ours in names.items()),
        "*) gt_node=$SLURMD_NODENAME gt_reachable= ;; esac",
        f"export SLURM_JOB_NAME={quote(clean(requests[0].spec.name) or 'gridtui')}",
        *_name_array(requests),
        Path(__file__).with_name("batch.sh").read_text("utf-8"),
    ]
    return "\n".join(lines).encode() + build_wrapper(requests, under_slurm=True)


def _name_array(requests: Sequence[StartRequest]) -> list[str]:
    """All elements must see one id. Slurm's serves only if they are in one of its arrays."""
    first = requests[0]
    is_whole = first.spec.env.get("SLURM_ARRAY_TASK_COUNT") == str(len(requests)) and not first.spec.retries
    return [] if is_whole or first.key.id.index is None else [f"export SLURM_ARRAY_JOB_ID={first.key.id.number}"]


def _make_name(request: StartRequest) -> str:
    """The user's name comes first, because squeue shows eight characters."""
    name = re.sub(r"[^\w-]+", "_", request.spec.name, flags=re.ASCII)[:30] or "job"
    return f"{name}.{request.key.id.number}.gridtui-{request.key.queue}-{secrets.token_hex(5)}"
