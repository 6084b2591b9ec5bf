"""The questions of a playbook, `pause` and `vars_prompt`. Ansible has no terminal here and would skip them, so we ask or refuse."""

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
"""In the scratch directory."""
_PAUSE = ("pause", "ansible.builtin.pause", "ansible.legacy.pause")
_TASK_LISTS = ("pre_tasks", "tasks", "post_tasks", "block", "always")


def explain_refusal(question: Mapping[str, Any], can_ask: bool) -> str:
    """Return why nobody can answer a question of the callback plugin, or ""."""
    variable = question.get("variable")
    if variable:
        return clean(
            f"cannot ask for {variable} (vars_prompt); fix: -e {variable}=VALUE, or use ansible-playbook for a secret"
        )
    prompt = f"cannot ask `{clean(str(question['prompt']), 200)}` (pause)"
    if question["register"]:
        return f"{prompt}: the playbook reads the typed answer; fix: pass it with -e and skip the task, or use ansible-playbook"
    return "" if can_ask else f"{prompt} without a terminal; fix: run it on a terminal, or skip the task with `when`"


def check_questions(playbook: Playbook, variables: Container[str], *, can_ask: bool, has_tags: bool = False) -> None:
    """Raise UsageError if the playbook's own file is certain to ask what nobody can answer. The callback finds the rest."""
    import yaml

    try:
        plays = [] if playbook.shipped else yaml.load(read_start(playbook.path), yaml.BaseLoader)  # noqa: S506 - only strings
    except (yaml.YAMLError, RecursionError):
        return  # Ansible reports it
    for play in _list_mappings(plays):
        names = [prompt.get("name") for prompt in _list_mappings(play.get("vars_prompt"))]
        questions = [{"variable": name} for name in names if isinstance(name, str) and name not in variables]
        for question in (*questions, *(() if has_tags else _find_pauses(play))):
            reason = explain_refusal(question, can_ask)
            if reason:
                raise UsageError(f"{playbook.name}: {reason}")


def _list_mappings(value: Any) -> list[dict[str, Any]]:
    return [item for item in (value if isinstance(value, list) else [value]) if isinstance(item, dict)]


def _find_pauses(parent: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    for task in (task for name in _TASK_LISTS for task in _list_mappings(parent.get(name))):
        if task.keys().isdisjoint(("when", "args", "loop")) and "never" not in str(task.get("tags")):
            yield from _find_pauses(task)
            for arguments in (task[name] or {} for name in _PAUSE if name in task):
                if isinstance(arguments, dict) and arguments.keys().isdisjoint(("seconds", "minutes")):
                    yield {
                        "prompt": arguments.get("prompt") or task.get("name") or "pause",
                        "register": "register" in task,
                    }


@contextlib.asynccontextmanager
async def answer_questions(
    folder: Path, confirm: ConfirmPause | None, on_refusal: Callable[[GridtuiError], None]
) -> AsyncIterator[None]:
    """Answer the callback plugin during the block. `on_refusal` gets an error when a question ends the play."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(ValueError, OSError):
            question = json.loads(await reader.readline())
            reason = explain_refusal(question, confirm is not None)
            if reason:
                on_refusal(GridtuiError(reason))
                return
            prompt = clean(question["prompt"], 1000)
            if confirm and not await confirm(prompt):
                on_refusal(GridtuiError(f"stopped at `{prompt}`", cause=Cause.DECLINED))
            else:
                writer.write(b"y")

    tasks: list[asyncio.Task[None]] = []
    server = await asyncio.start_unix_server(
        lambda *link: tasks.append(asyncio.create_task(answer(*link))), folder / SOCKET
    )
    try:
        yield
    finally:
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
