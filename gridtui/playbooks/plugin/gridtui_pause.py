"""An Ansible callback that holds the play after a `pause` until gridtui's user has answered, and ends it after a stop.

Only ansible-playbook loads this file. gridtui's side is pauses.py, and `interrupt` in process.py.

Without a terminal, `pause` returns at once. Its result reaches this callback before Ansible starts the next task.
"""

from __future__ import annotations

import json
import os
import socket
from typing import Any

from ansible.plugins.callback import CallbackBase

_INTERRUPTED = 99
"""Ansible's exit status after Ctrl-C."""


class CallbackModule(CallbackBase):  # type: ignore[misc]
    """Passes each `vars_prompt` and each `pause` on to gridtui. Ansible prescribes the class's name and methods."""

    CALLBACK_VERSION = 2.0
    CALLBACK_TYPE = "notification"
    CALLBACK_NAME = "gridtui_pause"
    CALLBACK_NEEDS_ENABLED = False

    def v2_playbook_on_vars_prompt(self, varname: str, *_: Any, **__: Any) -> None:
        _ask({"variable": str(varname)})

    def v2_playbook_on_task_start(self, *_: Any, **__: Any) -> None:
        if os.path.exists(os.environ.get("GRIDTUI_STOP_FILE", "")):
            raise SystemExit(_INTERRUPTED)

    def v2_playbook_on_handler_task_start(self, *_: Any, **__: Any) -> None:
        self.v2_playbook_on_task_start()

    def v2_runner_on_ok(self, result: Any) -> None:
        """Ansible calls this after each successful task. If that was a `pause` for an answer, ask gridtui's user."""
        task = result.task
        module = task.action.rpartition(".")[2]  # without a prefix such as `ansible.builtin.`
        if module != "pause":
            return
        waits_for_answer = task.args.get("seconds") is None and task.args.get("minutes") is None
        if waits_for_answer:
            prompt = task.args.get("prompt") or task.get_name()
            # With `register`, the playbook reads the typed answer. gridtui cannot supply that, and refuses.
            _ask({"prompt": str(prompt), "register": bool(task.register)})


def _ask(question: dict[str, object]) -> None:
    """Send a question to gridtui, and end Ansible unless gridtui allows the play to continue.

    This raises SystemExit, because Ansible would turn any other exception into a warning.
    """
    try:
        with socket.socket(socket.AF_UNIX) as link:
            link.connect(os.environ["GRIDTUI_PAUSE_SOCKET"])
            link.sendall(json.dumps(question).encode() + b"\n")
            if link.recv(1) == b"y":
                return
    except (OSError, KeyError):
        pass
    raise SystemExit(_INTERRUPTED)
