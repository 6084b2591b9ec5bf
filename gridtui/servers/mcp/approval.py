"""Show a change, and apply exactly that change once it is confirmed.

A client with elicitation asks the user: during the call or, since protocol 2026-07-28, between two calls. With other clients the agent gets
a preview, and repeats its call with the preview's id.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from mcp import types
from mcp.server import ServerRequestContext
from mcp.types.version import MODERN_PROTOCOL_VERSIONS

from ...errors import UsageError
from .tools import Change, ChangeArguments, Findings

LIFETIME = 600.0
"""Seconds for which a preview can be confirmed."""
MAX_PENDING = 100
_KEY = "apply"
_FORM = {
    "type": "object",
    "properties": {_KEY: {"type": "boolean", "title": "Apply this change", "default": False}},
    "required": [_KEY],
}


@dataclass(frozen=True, slots=True)
class _PendingChange:
    call: object
    """The arguments, whose type identifies the tool, and whether the user is asked."""
    change: Change[Any]
    expires: float


class Approvals:
    """The changes that have been shown, by one-time id."""

    def __init__(self) -> None:
        self._pending: dict[str, _PendingChange] = {}

    async def confirm_and_apply(
        self,
        context: ServerRequestContext[Any],
        request: types.CallToolRequestParams,
        arguments: ChangeArguments,
        prepare: Callable[[], Awaitable[Change[Any]]],
    ) -> Findings[Any] | types.InputRequiredResult:
        """Take the next step of a change. Raises UsageError if it is declined or the id is invalid."""
        asks = _can_ask_user(context)
        call = (arguments.model_copy(update={"confirm": ""}), asks)
        # The agent writes the arguments, so where the user can be asked, `confirm` counts for nothing.
        id = request.request_state if asks else arguments.confirm
        if id:
            change = self._take(id, call)
            if asks:
                _require_consent((request.input_responses or {}).get(_KEY))
            return await change.apply()
        change = await prepare()
        if not asks:
            summary = f"Preview; nothing has changed. Show this to the user, then repeat the call with `confirm`.\n{change.description}"
            return Findings(summary, change.preview, self._store(call, change))
        # Not redacted: a mask could hide part of the command from the user. The text is the agent's own.
        question = f"An AI agent requests a change through gridtui.\n{change.description}"
        if context.protocol_version in MODERN_PROTOCOL_VERSIONS:
            form = types.ElicitRequest(params=types.ElicitRequestFormParams(message=question, requested_schema=_FORM))
            return types.InputRequiredResult(input_requests={_KEY: form}, request_state=self._store(call, change))
        _require_consent(await context.session.elicit_form(question, _FORM, context.request_id))
        return await change.apply()

    def _store(self, call: object, change: Change[Any]) -> str:
        if len(self._pending) >= MAX_PENDING:
            del self._pending[next(iter(self._pending))]
        id = secrets.token_hex(8)
        self._pending[id] = _PendingChange(call, change, time.time() + LIFETIME)
        return id

    def _take(self, id: str, call: object) -> Change[Any]:
        pending = self._pending.pop(id, None)
        fix = "nothing was changed; call again without `confirm`"
        if pending is None or time.time() > pending.expires:
            raise UsageError("invalid confirmation: it is unknown, used or expired", hint=fix)
        if pending.call != call:
            raise UsageError("invalid confirmation: the call differs from its preview", hint=fix)
        return pending.change


def _can_ask_user(context: ServerRequestContext[Any]) -> bool:
    """An empty capability means forms; a client that offers only URLs cannot show them."""
    capabilities = context.session.client_capabilities
    offered = capabilities.elicitation if capabilities else None
    return offered is not None and (offered.form is not None or offered.url is None)


def _require_consent(answer: object) -> None:
    accepted = isinstance(answer, types.ElicitResult) and answer.action == "accept" and answer.content
    if not accepted or accepted.get(_KEY) is not True:
        raise UsageError("the user did not confirm the change", hint="nothing was changed")
