"""A joblib backend. Importing this module registers it, so that scikit-learn's `n_jobs` uses the grid:

    import gridtui.joblib, joblib

    with joblib.parallel_config("gridtui", requirements=["scikit-learn"]):
        GridSearchCV(model, parameters).fit(X, y)

The further arguments of `parallel_config` are those of `Executor`.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from joblib.parallel import AutoBatchingMixin, ParallelBackendBase, register_parallel_backend

from ..jobs.functions.on_node import call_all
from ..jobs.functions.options import resolve_paths
from .executor import Executor, count_slots


class _GridBackend(AutoBatchingMixin, ParallelBackendBase):  # type: ignore[misc]
    """The joblib backend that runs each batch of calls as one job. joblib defines the names of its members."""

    MIN_IDEAL_BATCH_DURATION = 4.0
    MAX_IDEAL_BATCH_DURATION = 20.0
    default_n_jobs = -1
    supports_retrieve_callback = True

    def __init__(self, nesting_level: int | None = None, **options: Any) -> None:
        super().__init__(nesting_level=nesting_level)
        self._options = resolve_paths(options)
        self._slots = 0
        """How many of our jobs the nodes can run at once; 0 until that is counted."""
        self._executor: Executor | None = None
        self._futures: set[Future[Any]] = set()

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Return how many jobs to run at once.

        As usual in joblib, -1 or None means as many as the grid has room for, -2 means one fewer, and so on.
        """
        if n_jobs == 0:
            raise ValueError("n_jobs cannot be 0")
        if n_jobs is not None and n_jobs > 0:
            return n_jobs
        if not self._slots:
            with Executor(**self._options) as executor:
                self._slots = count_slots(executor)
        unused_slots = 0 if n_jobs is None else -n_jobs - 1
        return max(2, self._slots - unused_slots)  # with 1, joblib would run everything on this machine

    def submit(self, func: Any, callback: Callable[[Future[Any]], None] | None = None) -> Future[Any]:
        """Submit a batch of calls (`func`) as one job. `callback` gets the future when the job has ended."""
        if self._executor is None:
            self._executor = Executor(**self._options)
        future = self._executor.submit(call_all, func.items)  # the batch itself would need joblib on the nodes
        self._futures.add(future)
        future.add_done_callback(self._futures.discard)
        if callback:
            future.add_done_callback(callback)
        return future

    apply_async = submit  # before joblib 1.5

    def retrieve_result_callback(self, out: Future[Any]) -> Any:
        return out.result()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        for future in self._futures.copy():
            future.cancel()

    def terminate(self) -> None:
        executor = self._executor
        if executor:
            self._executor = None
            executor.shutdown()
        self.reset_batch_stats()


register_parallel_backend("gridtui", _GridBackend)
