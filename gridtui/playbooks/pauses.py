"""Handles the questions that a playbook asks with `pause` and `vars_prompt`.

Ansible has no terminal here and would skip them. So the callback plugin, plugin/gridtui_pause.py, passes each question
to us over a socket, and we ask the user or refuse. A question is a dictionary of one of these forms:

    {"variable": NAME}                   for `vars_prompt`
    {"prompt": TEXT, "register": BOOL}   for `pause`; `register` says whether the playbook reads the typed answer
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Iterator, Mapping
from pathlib import Path
from typing import Any

from ..errors import Cause, GridtuiError, UsageError
from ..model import clean
from .analysis import read_start
from .model import Playbook

ConfirmPause = Callable[[str], Awaitable[bool]]
"""Shows the prompt of a `pause` task, and returns whether the playbook may continue."""

SOCKET = "pause"
"""The name of the socket in the run's scratch directory."""
_PAUSE_MODULES = ("pause", "ansible.builtin.pause", "ansible.legacy.pause")
_TASK_LISTS = ("pre_tasks", "tasks", "post_tasks", "block", "always")


def explain_refusal(question: Mapping[str, Any], can_ask: bool) -> str:
    """Return why nobody can answer a question, or "" if the user can. `can_ask` says whether there is a terminal."""
    variable = question.get("variable")
    if variable:
        return clean(
            f"cannot ask for {variable} (vars_prompt); fix: -e {variable}=VALUE, or use ansible-playbook for a secret"
        )

    prompt = clean(str(question["prompt"]), 200)
    problem = f"cannot ask `{prompt}` (pause)"
    if question["register"]:
        return (
            f"{problem}: the playbook reads the typed answer; "
            "fix: pass it with -e and skip the task, or use ansible-playbook"
        )
    if not can_ask:
        return f"{problem} without a terminal; fix: run it on a terminal, or skip the task with `when`"
    return ""


def check_questions(playbook: Playbook, variables: Container[str], *, can_ask: bool, has_tags: bool = False) -> None:
    """Raise UsageError if the playbook is certain to ask a question that nobody can answer.

    This reads only the playbook's own file; the callback plugin finds the other questions during the run. `variables`
    are the names that have a value already. With `has_tags`, any task may be left out, so no `pause` is certain.
    """
    import yaml

    if playbook.shipped:  # it comes with gridtui, and asks nothing
        return
    try:
        text = read_start(playbook.path)  # the whole file, unless it is very large
        plays = yaml.load(text, yaml.BaseLoader)  # noqa: S506 - it builds only strings
    except yaml.YAMLError, RecursionError:
        return  # Ansible reports it

    for play in _list_mappings(plays):
        names = [prompt.get("name") for prompt in _list_mappings(play.get("vars_prompt"))]
        questions = [{"variable": name} for name in names if isinstance(name, str) and name not in variables]
        if not has_tags:
            questions += _find_pauses(play)
        for question in questions:
            reason = explain_refusal(question, can_ask)
            if reason:
                raise UsageError(f"{playbook.name}: {reason}")


def _list_mappings(value: Any) -> list[dict[str, Any]]:
    """Return the mappings in a YAML value, which may be a list or a single item."""
    items = value if isinstance(value, list) else [value]
    return [item for item in items if isinstance(item, dict)]


def _find_pauses(parent: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the question of each `pause` in a play or a block that is certain to wait for an answer."""
    for list_name in _TASK_LISTS:
        for task in _list_mappings(parent.get(list_name)):
            if _runs_as_written(task):
                yield from _find_pauses(task)  # the task may be a block
                yield from _read_pause(task)


def _runs_as_written(task: Mapping[str, Any]) -> bool:
    """Whether a task is certain to run, with no other arguments than those under its module's name."""
    if "when" in task or "args" in task or "loop" in task:
        return False
    return "never" not in str(task.get("tags"))  # Ansible skips a task with the tag `never` unless it is asked for


def _read_pause(task: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the task's question if it is a `pause` that waits for an answer, and not just for some time.

    Arguments in the form of text, as in `pause: seconds=5`, are not parsed, and yield nothing.
    """
    for module in _PAUSE_MODULES:
        if module not in task:
            continue
        arguments = task[module] or {}
        if not isinstance(arguments, dict) or "seconds" in arguments or "minutes" in arguments:
            continue
        prompt = arguments.get("prompt") or task.get("name") or "pause"
        yield {"prompt": prompt, "register": "register" in task}


@contextlib.asynccontextmanager
async def answer_questions(
    folder: Path, confirm: ConfirmPause | None, on_refusal: Callable[[GridtuiError], None]
) -> AsyncIterator[None]:
    """Answer the callback plugin's questions during the block, on a socket in `folder`.

    `confirm` asks the user, and is None without a terminal. `on_refusal` gets an error when a question ends the play.
    """
    tasks: list[asyncio.Task[None]] = []

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tasks.append(asyncio.create_task(answer(reader, writer)))

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Reply `y` to let the play continue. Closing the connection without a reply ends it."""
        with contextlib.closing(writer), contextlib.suppress(ValueError, OSError):
            question = json.loads(await reader.readline())
            reason = explain_refusal(question, can_ask=confirm is not None)
            if reason:
                on_refusal(GridtuiError(reason))
                return
            prompt = clean(question["prompt"], 1000)
            if confirm and not await confirm(prompt):
                on_refusal(GridtuiError(f"stopped at `{prompt}`", cause=Cause.DECLINED))
            else:
                writer.write(b"y")

    server = await asyncio.start_unix_server(accept, folder / SOCKET)
    try:
        yield
    finally:
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
