"""The `gridtui job` command group. Its subcommands are in `cli/jobs/`."""

from __future__ import annotations

import difflib
import importlib
from typing import Any

import click

from .. import exits, output
from ..base import name_variables

VERBS = {
    "submit": ("submit", "Submit a command, a script or a job file."),
    "shell": ("shell", "Open a shell on a node with reserved CPUs, memory and GPUs."),
    "ssh-config": ("ssh_config", "Print a Host entry with which ssh and editors log in to a job."),
    "list": ("overview", "List waiting, running and recently ended jobs."),
    "show": ("details", "Show the details of a job."),
    "explain": ("details", "Explain why each node can or cannot run a job."),
    "logs": ("logs", "Print the output of jobs."),
    "results": ("results", "Show the parameters, state and last line of each job of a sweep."),
    "wait": ("wait", "Wait for jobs to finish."),
    "fetch": ("fetch", "Fetch the files that jobs left on nodes."),
    "discard": ("fetch", "Delete the files that jobs left on nodes."),
    "cancel": ("control", "Cancel jobs."),
    "retry": ("control", "Retry failed, lost or cancelled jobs."),
    "hold": ("control", "Hold queued jobs and freeze running ones."),
    "release": ("control", "Release held jobs."),
    "priority": ("control", "Change the priority of jobs."),
    "drain": ("nodes", "Stop placing jobs on nodes."),
    "undrain": ("nodes", "Resume placing jobs on nodes."),
    "nodes": ("nodes", "List the free and reserved resources of each node."),
    "usage": ("nodes", "Show the CPUs reserved by jobs over time."),
    "dispatch": ("dispatch", "Start jobs and fetch their outputs until stopped."),
    "handover": ("handover", "Give the waiting jobs to the nodes, which start them by themselves."),
    "adopt": ("handover", "Take over a queue from its copies on jobs.replicas."),
}
"""The module and summary of each subcommand, in the order of the help."""

ALIASES = {
    **dict.fromkeys(("ls", "ps", "status", "stat", "queue", "squeue", "qstat", "jobs"), "list"),
    **dict.fromkeys(("kill", "stop", "delete", "del", "scancel", "qdel"), "cancel"),
    **dict.fromkeys(("sub", "sbatch", "qsub"), "submit"),
    **dict.fromkeys(("info", "inspect", "describe"), "show"),
    **dict.fromkeys(("salloc", "interactive"), "shell"),
    "log": "logs",
    "why": "explain",
    "sinfo": "nodes",
    "requeue": "retry",
    "restart": "retry",
    "pause": "hold",
    "suspend": "hold",
    "resume": "release",
    "unpause": "release",
    "get": "fetch",
}
"""Equivalent commands of Slurm, PBS and Docker."""

HINTS = {
    "run": "`gridtui run -- COMMAND` runs a command with the current folder on a free node",
    "srun": "`gridtui job shell` is `srun --pty bash`; `gridtui run -- COMMAND` is `srun COMMAND`",
    "rm": "`gridtui job cancel` cancels jobs, `gridtui job discard` removes their files from nodes",
    "attach": "`gridtui run --attach ID` returns to a job's shell, or follows its output",
    "tail": "`gridtui job logs -f` follows a job's output",
    "exec": "`gridtui exec -w NODE -- COMMAND` runs a command on a node",
    "history": "`gridtui job list --all` includes ended jobs",
    "sacct": "`gridtui job list --all` includes ended jobs",
    "start": "`gridtui job submit` submits a job, `gridtui job release` releases a held one",
}
"""Hints for commands that have no exact equivalent."""


class JobCommands(click.Group):
    """The group of `job` subcommands. It imports a subcommand's module on first use, and knows aliases."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(VERBS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in VERBS:
            return None
        # For example, `cancel` is `cancel_command` in `cli/jobs/control.py`.
        module_name, _summary = VERBS[cmd_name]
        # The path is relative to this module's own name, so `...` leads up to `gridtui.cli`.
        module = importlib.import_module(f"...jobs.{module_name}", __name__)
        name = cmd_name.replace("-", "_")
        command: click.Command = getattr(module, f"{name}_command")
        # Let environment variables set its options, such as GRIDTUI_JOB_LIST_STATE for `job list --state`.
        name_variables(command, f"GRIDTUI_JOB_{name.upper()}")
        return command

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except KeyboardInterrupt:
            output.progress("")  # clears the progress line
            output.note("interrupted")
            return exits.INTERRUPTED

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name = ALIASES.get(args[0], args[0])
        if name not in VERBS:
            raise click.UsageError(f"unknown command `gridtui job {name}`; {_suggest_command(name)}", ctx)
        return super().resolve_command(ctx, [name, *args[1:]])

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, summary) for name, (_, summary) in VERBS.items()])


def _suggest_command(unknown_name: str) -> str:
    """Return a hint for a user who has typed a subcommand that does not exist."""
    if unknown_name in HINTS:
        return HINTS[unknown_name]
    similar = difflib.get_close_matches(unknown_name, VERBS, n=1)
    if similar:
        return f"did you mean `{similar[0]}`?"
    return "`gridtui job --help` lists them"


@click.group("job", cls=JobCommands, invoke_without_command=True)
@click.pass_context
def command(ctx: click.Context) -> None:
    """Submit and manage jobs. Jobs are queued on this machine, placed by the capabilities and load of the nodes, and
    run in sandboxes. They keep running when this machine disconnects.

    `gridtui job submit -- COMMAND` prints the job's number. Jobs start while a dispatcher is running: `gridtui job
    wait`, `gridtui job dispatch` or the dashboard.
    """
    if ctx.invoked_subcommand is None:
        output.note(ctx.get_help())
        ctx.exit(exits.USAGE)
