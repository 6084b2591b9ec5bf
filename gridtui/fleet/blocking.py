"""The API for scripts and notebooks: `gridtui.connect`.

It has the methods of `grid.py` and `job.py` as blocking calls.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Self

from .grid import AsyncGrid, AsyncNodeGroup, Nodes, PathLike, open_fleet
from .job import AsyncJob, summarise_job
from .loop import LoopThread, Proxy, blocking, blocking_iterator, open_in_thread, plain


def connect(inventory: PathLike | Sequence[PathLike] = (), *, settings: PathLike | None = None) -> Grid:
    """Read an inventory, by default the one that the command line uses. Raises InventoryError or SettingsError.

    with gridtui.connect("inventory.yaml") as fleet:
        print(fleet.on("@web").run("uname -r").grouped())
    """
    thread, fleet = open_in_thread(lambda: open_fleet(inventory, settings))
    return Grid(thread, AsyncGrid(fleet))


class Job(Proxy):
    """A job, or an array whose elements are `job[index]`. It starts only while something dispatches, as `wait` does."""

    def __init__(self, thread: LoopThread, job: AsyncJob) -> None:
        """Wrap a job that lives in `thread`. Programs use `submit` or `job` instead."""
        super().__init__(thread, target=lambda: job)  # the blocking methods below call this object
        self._job = job
        self.id = job.id
        """The id in the form that `gridtui job` takes: `12`, or `12.7` in an array."""

    @property
    def state(self) -> str:
        """The current state, as in `gridtui job list`. An array is `succeeded` only if all its elements are."""
        return self._thread.call(lambda: self._job.state)

    def __getitem__(self, index: int) -> Job:
        return Job(self._thread, self._thread.call(lambda: self._job[index]))

    __iter__ = None  # as in `AsyncJob`

    def __repr__(self) -> str:
        text = self._describe() if self._thread.can_wait else self.id
        return f"<Job {text}>"

    _describe = plain(summarise_job)
    wait = blocking(AsyncJob.wait)
    output = blocking(AsyncJob.output)
    cancel = blocking(AsyncJob.cancel)


class NodeGroup(Proxy):
    """Some nodes. Any thread may call its methods, except from within `on_event`. Ctrl-C stops what runs on the nodes.

    A node that fails is in the results. Errors are raised only for invalid arguments, in read-only mode, or for
    unusable state files.
    """

    def __init__(self, thread: LoopThread, group: AsyncNodeGroup) -> None:
        """Wrap a group that lives in `thread`. Programs use `on` instead."""
        super().__init__(thread, target=lambda: group)  # the blocking methods below call this object
        self._group = group

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the nodes."""
        return self._group.names

    def __iter__(self) -> Iterator[str]:
        return iter(self.names)

    def __len__(self) -> int:
        return len(self.names)

    def __repr__(self) -> str:
        return repr(self._group).replace("Async", "", 1)

    run = blocking(AsyncNodeGroup.run)
    push = blocking(AsyncNodeGroup.push)
    pull = blocking(AsyncNodeGroup.pull)
    check = blocking(AsyncNodeGroup.check)
    playbook = blocking(AsyncNodeGroup.playbook)
    updates = blocking(AsyncNodeGroup.updates)
    reboot = blocking(AsyncNodeGroup.reboot)
    users = blocking(AsyncNodeGroup.users)
    du = blocking(AsyncNodeGroup.du)
    uninstall = blocking(AsyncNodeGroup.uninstall)
    provision = blocking(AsyncNodeGroup.provision)
    events = blocking_iterator(AsyncNodeGroup.events)
    logs = blocking_iterator(AsyncNodeGroup.logs)
    mute = blocking(AsyncNodeGroup.mute)
    unmute = blocking(AsyncNodeGroup.unmute)
    mutes = blocking(AsyncNodeGroup.mutes)

    def submit(self, command: str, **options: object) -> Job:
        """Queue a job for any of these nodes.

        `options` are those of `gridtui job submit`, as in `cpus=2, array=range(100)`.
        """
        job = self._thread.run(lambda: self._group.submit(command, **options))
        return Job(self._thread, job)


class Grid(NodeGroup):
    """All nodes of an inventory.

    It connects to a node when an operation needs it, and keeps the connection until `close`.
    """

    def __init__(self, thread: LoopThread, grid: AsyncGrid) -> None:
        """Wrap a grid that lives in `thread`. Programs use `connect` instead."""
        super().__init__(thread, grid)
        self._grid = grid
        self.warnings = grid.warnings
        """What may be wrong in the inventory, one line each."""

    def on(self, nodes: Nodes = "", *, exclude: Nodes = "") -> NodeGroup:
        """Select nodes, as in `on("@web", exclude="web3")` or `on(results.failed)`.

        Raises SelectionError if there are none.
        """
        group = self._thread.run(lambda: self._grid.on(nodes, exclude=exclude))
        return NodeGroup(self._thread, group)

    def job(self, id: int | str) -> Job:
        """Return a job that any process has submitted: `12`, or `"12.7"` in an array.

        Raises UsageError if it is unknown.
        """
        return Job(self._thread, self._thread.call(lambda: self._grid.job(id)))

    def close(self) -> None:
        """Stop running operations and close all connections. Jobs keep running."""
        self._thread.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
