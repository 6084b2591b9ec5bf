"""Show a change, and apply exactly that change once it is confirmed.

"Elicitation" is the feature of MCP by which a server asks the client's user a question. A client that has it asks the
user: during the call or, since protocol 2026-07-28, between two calls. With other clients the agent gets a preview, and
repeats its call with the preview's id.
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
"""The name of the form's only box, and of the question that has this form."""
_FORM = {
    "type": "object",
    "properties": {_KEY: {"type": "boolean", "title": "Apply this change", "default": False}},
    "required": [_KEY],
}


@dataclass(frozen=True, slots=True)
class _PendingChange:
    """A change that has been shown, and waits for its confirmation."""

    call: object
    """What the confirming call must repeat: the arguments, whose type identifies the tool, and `can_ask_user`."""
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
        """Apply a change if this call confirms it. Otherwise `prepare` the change, and ask for a confirmation.

        Raises UsageError if the user declines, or if the id of the confirmation is invalid.
        """
        can_ask_user = _can_ask_user(context)
        # The call that confirms a change must equal the one that has shown it, apart from `confirm`.
        arguments_without_id = arguments.model_copy(update={"confirm": ""})
        call = (arguments_without_id, can_ask_user)

        # A call that confirms a change has the id of that change. If the user can be asked, the client sends the id
        # with the user's answer. The argument `confirm` is then ignored, so that the agent cannot confirm by itself.
        change_id = request.request_state if can_ask_user else arguments.confirm
        if change_id:
            change = self._take(change_id, call)
            if can_ask_user:
                answers = request.input_responses or {}
                _require_consent(answers.get(_KEY))
            return await change.apply()

        change = await prepare()
        if can_ask_user:
            return await self._ask_user(context, call, change)
        summary = (
            "Preview; nothing has changed. Show this to the user, then repeat the call with `confirm`.\n"
            f"{change.description}"
        )
        return Findings(summary, change.preview, confirm=self._store(call, change))

    async def _ask_user(
        self, context: ServerRequestContext[Any], call: object, change: Change[Any]
    ) -> Findings[Any] | types.InputRequiredResult:
        """Have the client ask its user whether to apply a change.

        A modern client gets the question as the result, and repeats `call` with the answer. An older one is asked
        during this call: the change is then applied, or UsageError is raised.
        """
        # Not redacted: a mask could hide part of the command from the user. The text is the agent's own.
        question = f"An AI agent requests a change through gridtui.\n{change.description}"
        if context.protocol_version in MODERN_PROTOCOL_VERSIONS:
            form = types.ElicitRequest(params=types.ElicitRequestFormParams(message=question, requested_schema=_FORM))
            return types.InputRequiredResult(input_requests={_KEY: form}, request_state=self._store(call, change))
        answer = await context.session.elicit_form(question, _FORM, context.request_id)
        _require_consent(answer)
        return await change.apply()

    def _store(self, call: object, change: Change[Any]) -> str:
        """Keep a change until it is confirmed, and return its new id."""
        if len(self._pending) >= MAX_PENDING:
            oldest_id = next(iter(self._pending))
            del self._pending[oldest_id]
        id = secrets.token_hex(8)
        self._pending[id] = _PendingChange(call, change, time.time() + LIFETIME)
        return id

    def _take(self, id: str, call: object) -> Change[Any]:
        """Remove and return the change with this id. Raises UsageError if it has expired or belongs to another call."""
        pending = self._pending.pop(id, None)
        fix = "nothing was changed; call again without `confirm`"
        if pending is None or time.time() > pending.expires:
            raise UsageError("invalid confirmation: it is unknown, used or expired", hint=fix)
        if pending.call != call:
            raise UsageError("invalid confirmation: the call differs from its preview", hint=fix)
        return pending.change


def _can_ask_user(context: ServerRequestContext[Any]) -> bool:
    """Whether the client can show a form to its user."""
    capabilities = context.session.client_capabilities
    if not capabilities or capabilities.elicitation is None:
        return False
    # An empty capability means forms. A client that offers only URLs cannot show them.
    offered = capabilities.elicitation
    offers_only_urls = offered.form is None and offered.url is not None
    return not offers_only_urls


def _require_consent(answer: object) -> None:
    """Raise UsageError unless the user has accepted the form, with its box ticked."""
    if isinstance(answer, types.ElicitResult) and answer.action == "accept":
        fields = answer.content or {}
        if fields.get(_KEY) is True:
            return
    raise UsageError("the user did not confirm the change", hint="nothing was changed")
