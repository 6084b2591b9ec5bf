"""What each job engine can do, by its name.

An *engine* starts and supervises jobs. The engine `ssh` is gridtui's own. The others hand jobs to a *scheduler*, such
as Slurm, which chooses the nodes itself. Most callers have only an engine's name, from the queue or the settings. They
ask here, because loading an engine is slow, and may fail.
"""

from __future__ import annotations

from dataclasses import dataclass

SSH_ENGINE = "ssh"
"""The name of gridtui's own engine."""


@dataclass(frozen=True, slots=True)
class EngineFeatures:
    """What an engine can do beyond `jobs.engines.protocol.Engine`. The defaults hold for engines of other packages."""

    uses_runner: bool = False
    """gridtui chooses nodes of the inventory, logs in, and starts the job with its own runner script."""
    has_backlogs: bool = False
    """Jobs can be handed over to nodes, and wait there without a dispatcher."""
    has_workspaces: bool = False
    """A project keeps its folder on the node from one run to the next."""
    has_terminals: bool = False
    """A user can open a shell inside a job."""
    takes_options: bool = True
    """It accepts `--engine-option`."""
    runs_ranks: bool = False
    """One job can run on several nodes."""
    saves_checkpoints: bool = False
    """It saves files while a job runs, and gives them to the next attempt."""
    fetches_unfinished: bool = False
    """It can fetch the files of an attempt that still runs, or that was lost."""
    can_verify: bool = False
    """Results can be confirmed on nodes of different owners."""


_DEFAULTS = EngineFeatures()
_FEATURES = {
    SSH_ENGINE: EngineFeatures(
        uses_runner=True,
        has_backlogs=True,
        has_workspaces=True,
        has_terminals=True,
        takes_options=False,
        runs_ranks=True,
        saves_checkpoints=True,
        fetches_unfinished=True,
        can_verify=True,
    ),
    "slurm": EngineFeatures(runs_ranks=True),
}


def features_of(engine: str) -> EngineFeatures:
    """Return the features of the engine with this name. An empty or unknown name has the defaults."""
    return _FEATURES.get(engine, _DEFAULTS)


def may_use_runner(engine: str) -> bool:
    """Whether the engine uses gridtui's runner script, or might, because the name is empty.

    The name is empty for an attempt of an early release, and for a job that has not asked for an engine.
    """
    return not engine or features_of(engine).uses_runner


def is_scheduler(engine: str) -> bool:
    """Whether the engine leaves the choice of nodes to a scheduler."""
    return not features_of(engine).uses_runner
