"""Submit start requests as held arrays. The tracker releases them; `journal.py` explains why.

A *start request* asks for one attempt (one run of a job). A *submission* is what one `gridtui job submit` has added, so
its requests have the same specification. An *array* is what one call of sbatch submits. Nodes have Slurm's names here,
unless something else is said.

The journal records each array before it is submitted, and *confirms* it with the id from sbatch. Its `abandon` deletes
the unconfirmed arrays of some attempts, which then never run. It returns the keys that have no confirmed array.
"""

from __future__ import annotations

import asyncio
import re
import secrets
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from ...._base.scripts import read_stripped_script
from ....errors import EngineError, InputError, StagingError, UsageError
from ....model import clean
from ....settings import SlurmSettings
from ....ssh import quote
from ...model import AttemptReport, Cause, Phase, Spec, StartRequest
from ..wrapper import build_wrapper, define_function
from .commands import SlurmBusyError, SlurmCluster, SlurmCommands
from .files import AttemptFiles
from .inputs import InputUploader
from .journal import SlurmArray, SlurmJournal
from .options import build_options, could_fit, format_options, format_ranges
from .replies import SlurmNode

MAX_SCRIPT = 3 << 20
"""The most bytes in a batch script. Slurm's default limit is 4 MB."""
MIN_UPLOADS = 8
"""Without a shared file system, large inputs go to this many nodes, or to one per element if that is more."""
_MAX_CLUSTER_AGE = 2
"""Seconds for which the description of the cluster is reused, if no interval for polling applies."""
_BATCH_SCRIPT = Path(__file__).with_name("batch.sh")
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
"""Options of sbatch with which only Slurm knows which nodes are suitable."""
_RESERVATION_NOT_BEGUN = re.compile(
    r"Invalid time specified|reservation is not usable|node (configuration is )?not available"
)
"""What `sbatch --test-only` says about a job for a reservation that is not usable yet."""
_NO_NODES = re.compile(r"node (configuration is )?not available|nodes are busy")
"""What sbatch says if no node can run the job now: `Requested node configuration is not available`, for example."""


class _SubmissionPlan(NamedTuple):
    """What all arrays of one submission have in common."""

    cluster: SlurmCluster
    options: dict[str, str]
    allowed: set[str]
    """The nodes on which the jobs may run."""
    root: str
    """The directory that contains the attempts' directories."""
    write_inputs: str
    """The shell command that creates `inputs.tar`."""
    reachable: dict[str, str]
    """The inventory's name for each node that gridtui can log in to."""


class ArraySubmitter:
    """Checks start requests and submits them. Methods raise SshError or EngineError while Slurm is unavailable."""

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
        """Let Slurm test a job without submitting it. Raises UsageError or SlurmBusyError.

        Returns the cluster, the options for sbatch, and the nodes on which the job may run. A job that only has to wait
        for its reservation, or for nodes that are busy or down, passes the test.
        """
        options = build_options(request.spec, self._settings)
        cluster = await self._commands.describe(max_age=self._commands.poll_interval or _MAX_CLUSTER_AGE)
        if cluster.partition:  # the default of the user's login profile
            options.setdefault("partition", cluster.partition)
        allowed = _find_allowed_nodes(request, cluster)

        try:
            arguments = ["--test-only", *format_options(options)]
            empty_script = b":\n"
            await self._commands.submit(arguments, excluded=cluster.nodes.keys() - allowed, body=empty_script)
        except UsageError as error:
            if "reservation" in options and _RESERVATION_NOT_BEGUN.search(error.message):
                return cluster, options, allowed  # sbatch accepts the job, but cannot say when it starts
            if not _NO_NODES.search(error.message):
                raise

            # The message is the same whether the nodes are too small or merely down. So look at their current state.
            cluster = await self._commands.describe(max_age=0)
            allowed &= cluster.nodes.keys()
            nodes = [cluster.nodes[name] for name in allowed]
            is_about_size = "configuration" in error.message  # as opposed to nodes that are only busy
            if is_about_size and not _could_fit_closed_node(nodes, request.spec, options):
                options_with_values = {name: value for name, value in options.items() if value}  # without flags
                wanted = " ".join(format_options(options_with_values))
                raise UsageError(error.message, hint=f"compare {wanted} with: sinfo -Nl") from None
            # Otherwise the job is valid, and only has to wait for its nodes.
        return cluster, options, allowed

    async def submit(self, requests: Sequence[StartRequest]) -> list[AttemptReport]:
        """Submit those requests of one submission that Slurm does not have yet. Return a report for each rejection."""
        submission = requests[0].key.id.number
        async with self._uploader.locks[submission]:
            requests_by_key = {request.key: request for request in requests}
            # An earlier call may have left unconfirmed arrays. Give them up, and get the keys that must be submitted.
            new_keys = await self._journal.abandon(list(requests_by_key))
            unsent = [requests_by_key[key] for key in new_keys]
            if not unsent:
                return []

            try:
                await self._submit_all(unsent)
            except (UsageError, StagingError, SlurmBusyError) as error:
                # INVALID fails the job for good. After REFUSED, it may be tried again.
                cause = Cause.INVALID if isinstance(error, UsageError | InputError) else Cause.REFUSED
                why = clean(str(error))
                rejected_keys = await self._journal.abandon([request.key for request in unsent])
                return [AttemptReport(key, Phase.ENDED, cause=cause, why=why, no_output=True) for key in rejected_keys]
            return []

    async def _submit_all(self, unsent: list[StartRequest]) -> None:
        """Submit requests in as few arrays as possible, and remove them from `unsent` as Slurm accepts them.

        If an array is too large for a script, or for what Slurm takes now, this tries half of it.
        """
        plan = await self._prepare(unsent[0], count=len(unsent))
        size = max(1, plan.cluster.max_array)  # the limit is 0 on a cluster without arrays
        while unsent:
            requests = unsent[:size]
            indices = choose_indices(requests, plan.cluster.max_array)
            script = await asyncio.to_thread(
                build_script, requests, indices, plan.root, plan.write_inputs, plan.reachable
            )
            if len(script) > MAX_SCRIPT and len(requests) > 1:
                size = len(requests) // 2
                continue

            try:
                await self._submit_array(plan, requests, indices, script)
            except SlurmBusyError:
                unsubmitted_keys = await self._journal.abandon([request.key for request in requests])
                # Slurm may have taken the array in spite of the error, and the tracker may have confirmed it meanwhile.
                # Then no key is unsubmitted, and the array counts as sent.
                if unsubmitted_keys:
                    if len(requests) == 1:
                        raise
                    size = len(requests) // 2
                    continue
            del unsent[:size]

    async def _prepare(self, request: StartRequest, count: int) -> _SubmissionPlan:
        """Choose the nodes for `count` requests like this one, and deliver their inputs.

        A node is *allowed* if gridtui lets the job run there, and *suitable* if it is also large enough. Raises
        SlurmBusyError if no suitable node can be used now. On a cluster that hides its nodes, Slurm alone chooses.
        """
        cluster, options, allowed = await self.validate(request)  # Slurm does not check held jobs
        suitable = {name for name in allowed if could_fit(cluster.nodes[name], request.spec, options)}
        if not suitable:  # Slurm has accepted the job in the test, so trust that more than our own estimate
            suitable = set(allowed)

        allowed -= _find_nodes_to_exclude(request, cluster)
        if cluster.nodes and suitable.isdisjoint(allowed):
            raise SlurmBusyError("all suitable nodes are drained, quarantined or in maintenance")

        root = f"{cluster.directory}/gridtui-{request.key.queue}"
        # Create the directory, with a file by which compute nodes recognise that they share it.
        try:
            await self._files.call(cluster.login, "mark_root", root)
        except EngineError as error:
            raise StagingError(error.message, hint="check jobs.slurm.directory") from None

        targets = self._choose_targets(cluster, suitable & allowed, options, count)
        write_inputs, supplied = await self._uploader.deliver(request, root, cluster.login, targets)
        reachable = {cluster.names.to_scheduler(name): name for name in self._files.list_reachable(cluster)}
        # `supplied` has the inventory's names of the nodes that have got the inputs. It is None if all can get them.
        if supplied is not None:
            lacking_inputs = {name for name, inventory_name in reachable.items() if inventory_name not in supplied}
            allowed -= lacking_inputs
            if cluster.nodes and suitable.isdisjoint(allowed):
                raise SlurmBusyError("cannot deliver the inputs to a suitable node")
        return _SubmissionPlan(cluster, options, allowed, root, write_inputs, reachable)

    async def _submit_array(
        self, plan: _SubmissionPlan, requests: Sequence[StartRequest], indices: Sequence[int | None], script: bytes
    ) -> None:
        """Record an array in the journal, submit it on hold, and record the id that Slurm has given it.

        `indices` has Slurm's array index for each request, or is `[None]` for a single job.
        """
        cluster = plan.cluster
        array = SlurmArray(_make_name(requests[0]), cluster.name, cluster.login, cluster.user, plan.root)
        options = plan.options | {"hold": "", "job-name": array.name}  # an empty value makes a flag
        ranges = format_ranges(index for index in indices if index is not None)
        if ranges:
            options["array"] = ranges

        keys = [request.key for request in requests]
        await self._journal.add(array, dict(zip(keys, indices, strict=True)))
        excluded = cluster.nodes.keys() - plan.allowed
        job_id = await self._commands.submit(format_options(options), excluded, script)
        await self._journal.confirm(array.name, job_id)

    def _choose_targets(
        self, cluster: SlurmCluster, usable: Collection[str], options: Mapping[str, str], count: int
    ) -> list[str]:
        """Return the nodes that get large inputs for `count` jobs, by inventory name. The least busy come first."""
        nodes = [cluster.nodes[name].summary for name in usable]
        # `closed` is the reason why a node takes no jobs. It is "" for an open node, which therefore sorts first.
        nodes.sort(key=lambda node: (-(node.free_cpus or 0), node.closed, node.name))
        names = [cluster.names.to_inventory(node.name) for node in nodes]
        reachable = [name for name in names if self._files.is_reachable(name, cluster.user)]
        if any(name in options for name in _NODE_OPTIONS):
            return reachable  # we cannot tell which of them Slurm would choose
        return reachable[: max(count, MIN_UPLOADS)]


def _find_allowed_nodes(request: StartRequest, cluster: SlurmCluster) -> set[str]:
    """Return the cluster's nodes that the request selects; all without a selection. Raises UsageError for none."""
    if not request.allowed:
        return set(cluster.nodes)
    selected = {cluster.names.to_scheduler(name) for name in request.allowed}
    allowed = selected & cluster.nodes.keys()
    if not allowed:
        problem = "has none of the selected nodes" if cluster.nodes else "does not show its nodes"
        raise UsageError(f"Slurm {problem}", hint="change --where, or use --engine ssh")
    return allowed


def _find_nodes_to_exclude(request: StartRequest, cluster: SlurmCluster) -> set[str]:
    """Return the nodes that gridtui has closed for the request, except for those that are drained in Slurm.

    Slurm avoids those by itself, and an exclusion would stay after their drain has ended.
    """
    closed = {cluster.names.to_scheduler(name) for name in request.excluded}
    return {name for name in closed & cluster.nodes.keys() if "drain" not in cluster.nodes[name].summary.state}


def _could_fit_closed_node(nodes: Sequence[SlurmNode], spec: Spec, options: Mapping[str, str]) -> bool:
    """Whether one of the nodes is large enough for the job, but down or drained."""
    return any(node.summary.closed and could_fit(node, spec, options) for node in nodes)


def choose_indices(requests: Sequence[StartRequest], limit: int) -> Sequence[int | None]:
    """Return Slurm's array index for each request, or `[None]` for a single job that is no array.

    Slurm's indices must be below `limit`, and 0 forbids arrays. If possible, they are the jobs' own indices, so that
    squeue shows those.
    """
    own_indices = [request.key.id.index for request in requests]  # None for a job that is not in an array
    if not limit or own_indices == [None]:
        return [None]
    valid_indices = {index for index in own_indices if index is not None and index < limit}
    if len(valid_indices) == len(requests):
        return own_indices
    return range(len(requests))


def build_script(
    requests: Sequence[StartRequest], indices: Sequence[int | None], root: str, inputs: str, names: Mapping[str, str]
) -> bytes:
    """Return the batch script without its header: the values that batch.sh needs, then batch.sh, then the wrapper.

    `indices` are Slurm's array indices of the requests. `inputs` is the command that creates `inputs.tar`. `names` has
    the inventory's name for each node that gridtui can log in to.
    """
    # All jobs of the array run this same script. With these calls into batch.sh, each finds its own attempt and node.
    elements = []
    for position, index in enumerate(indices):
        slurm_index = index or 0  # batch.sh uses 0 for a job that is no array
        elements.append(f"gt_match_element {slurm_index} {position} {requests[position].key}")
    nodes = ["gt_match_node " + quote(name, inventory_name) for name, inventory_name in names.items()]
    job_name = clean(requests[0].spec.name) or "gridtui"

    lines = [
        f"gt_root={quote(root)}",
        define_function("gt_write_inputs", [inputs]),
        define_function("gt_list_elements", elements),
        define_function("gt_list_nodes", nodes),
        f"export SLURM_JOB_NAME={quote(job_name)}",  # the user's name, and not the one from `_make_name`
    ]
    if _needs_own_array_id(requests):
        lines.append(f"export SLURM_ARRAY_JOB_ID={requests[0].key.id.number}")
    lines.append(read_stripped_script(_BATCH_SCRIPT))
    return "\n".join(lines).encode() + build_wrapper(requests, under_slurm=True)


def _needs_own_array_id(requests: Sequence[StartRequest]) -> bool:
    """Whether these jobs must see the number of their submission in SLURM_ARRAY_JOB_ID, instead of Slurm's id.

    All elements of the user's array must see the same id. Slurm's id is the same only if they are all in this one
    array of Slurm, and none will be submitted again as a retry.
    """
    first = requests[0]
    if first.key.id.index is None:
        return False
    # This variable has the size of the user's whole array.
    has_all_elements = first.spec.env.get("SLURM_ARRAY_TASK_COUNT") == str(len(requests))
    return not has_all_elements or bool(first.spec.retries)


def _make_name(request: StartRequest) -> str:
    """Return a unique job name for a new array, such as `train.12.gridtui-c0ffee00-0123456789`.

    The name that the user has chosen comes first, because squeue shows only eight characters.
    """
    safe_name = re.sub(r"[^\w-]+", "_", request.spec.name, flags=re.ASCII)
    short_name = safe_name[:30] or "job"
    token = secrets.token_hex(5)
    return f"{short_name}.{request.key.id.number}.gridtui-{request.key.queue}-{token}"
