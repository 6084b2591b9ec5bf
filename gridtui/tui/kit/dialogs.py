"""Modal dialogs for secrets and confirmations. Secrets are never stored, logged or echoed.

A typing pause is the time without a key after which the user is assumed to have stopped typing. See `base_app`.
The app's `drop_typing` ignores all text until the next such pause, and its `peek_typing` returns the text that was
typed after the current key.

A `Span` is a text with its role, which names a style. A `Panel` is given a function that builds its lines for a width.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import ClassVar, cast

from textual import on
from textual.app import ComposeResult
from textual.binding import BindingType
from textual.containers import Vertical
from textual.events import Key
from textual.screen import ModalScreen
from textual.widgets import Input

from ..actions import bindings
from . import text
from .base_app import SLOW_TYPING, BaseApp
from .panel import Panel
from .text import Span, StyledText

MAX_WRAPPED_LINES = 8
ANSWER_ACTIONS = frozenset({"yes", "no", "accept_ticked", "close_checklist"})
ANSWER_WORDS = ("yes", "no")
REACTION = 0.4
"""A short time, as a share of the typing pause.

It is long enough for the next letter of a word to arrive, and too short for anybody to read a new question.
"""


class Dialog[AnswerT](ModalScreen[AnswerT]):
    """A dialog that can be closed even while another screen covers it."""

    def __init__(self) -> None:
        super().__init__()
        self._withdrawn = False
        self._answers: list[AnswerT | None] = []
        """The result with which the dialog has to close; empty until there is one. The result itself may be None."""
        self.opens_by_itself = False
        """Whether the dialog comes from a background task, so that the user may be busy with something else."""

    def answer(self, result: AnswerT) -> None:
        """Close with a result as soon as this dialog is on top."""
        self._answers = [result]
        self._leave()

    def withdraw(self) -> None:
        """Close without an answer, and ignore what the user is still typing."""
        self._withdrawn = True
        self._answers = [None]
        if self.is_running:
            self.call_later(self._leave)

    def on_screen_resume(self) -> None:
        self._leave()

    def _leave(self) -> None:
        """Close the dialog if it has a result and is on top."""
        if self._answers and self.is_active:
            if self._withdrawn:
                cast("BaseApp", self.app).drop_typing()
            self.dismiss(self._answers.pop())


class Question[AnswerT](Dialog[AnswerT]):
    """A dialog that one key answers. A `y` or `n` counts only as a word of its own, never as a part of other text."""

    def __init__(self) -> None:
        super().__init__()
        self.takes_answers = True
        """Whether the keys that answer work yet."""
        self._word_gap = REACTION
        """The share of a typing pause for which an answer waits for a further letter."""
        self._last_text = -math.inf
        """When the last letter of other text arrived."""

    @property
    def _base_app(self) -> BaseApp:
        return cast("BaseApp", self.app)

    async def on_key(self, event: Key) -> None:
        """Stop letters and Enter before they reach the bindings, if they belong to text and are no answer."""
        if not event.is_printable and event.key != "enter":
            return
        if self._is_amid_text():
            self._last_text = time.monotonic()
            event.stop()
        elif event.is_printable and not await self._accepts(event):
            event.stop()

    def _is_amid_text(self) -> bool:
        """Whether other text was typed so recently that the next key probably continues it."""
        pauses = SLOW_TYPING if self.opens_by_itself else 1
        return time.monotonic() - self._last_text < pauses * self._base_app.typing_pause

    async def _accepts(self, event: Key) -> bool:
        """Return whether a letter may take effect: it is one of the dialog's keys, and does not begin other text.

        For a key that answers the question, this waits briefly for more letters. `y`, `yy` and `yes` count as an
        answer, but `yum` does not. If the letter is other text, the user gets a warning.
        """
        active = self.active_bindings.get(event.key)
        if active is None:  # the letter is none of the dialog's keys
            self._ignore_text()
            return False
        if active.binding.action not in ANSWER_ACTIONS:
            return True
        if not self.takes_answers:
            return False

        # Wait, and see whether more letters follow.
        app = self._base_app
        await asyncio.sleep(self._word_gap * app.typing_pause)
        rest = app.peek_typing()
        word = f"{event.character}{rest}".rstrip("\r")  # without a final Enter
        is_one_letter = len(set(word)) == 1  # also if an impatient user has repeated it
        begins_answer = any(answer.startswith(word) for answer in ANSWER_WORDS)
        if not is_one_letter and not begins_answer:
            self._ignore_text()
            return False

        if rest:
            app.drop_typing()  # otherwise the rest of `yes`, and Enter, would reach the screen below
        # Tell the app that the typing is over, so that the next question need not wait for a typing pause.
        app.finish_line()
        return True

    def _ignore_text(self) -> None:
        self._last_text = time.monotonic()
        self._base_app.warn("this question ignores typed text: wait a moment, then answer with one key")


class SecretInput(Input):
    """A masked input that never writes to the clipboard."""

    def action_copy(self) -> None:
        """Disabled."""

    def action_cut(self) -> None:
        """Disabled."""


class SecretScreen(Dialog[str | None]):
    """A dialog that asks for a password or another secret. Its result is None if the user cancels or enters nothing."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("secret")]

    def __init__(self, question: str) -> None:
        super().__init__()
        self._prompt = text.plain(question).strip().removesuffix(":")

    def compose(self) -> ComposeResult:
        with Vertical(id="box"):
            yield Panel("Authentication required", id="words")
            yield SecretInput(password=True, id="secret")

    def on_mount(self) -> None:
        buttons = format_buttons(("Enter", "submit"), (cast("BaseApp", self.app).key("decline"), "cancel"))
        self.query_one("#words", Panel).show(lambda width: [*wrap_styled(self._prompt, width), buttons])
        self.set_focus(self.query_one(SecretInput))

    @on(Input.Submitted)
    def _submitted(self, event: Input.Submitted) -> None:
        event.stop()
        box = self.query_one(SecretInput)
        secret = box.value
        box.value = ""
        if self.is_active:
            self.dismiss(secret or None)

    def action_decline(self) -> None:
        if self.is_active:
            self.query_one(SecretInput).value = ""
            self.dismiss(None)


class ConfirmScreen(Question[bool | None]):
    """A dialog that asks a yes/no question. Its result is True for yes, False for no, and None if it was withdrawn."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("confirm")]

    def __init__(self, title: str, lines: Sequence[Span], yes: str, no: str) -> None:
        """`yes` and `no` are the keys to display."""
        super().__init__()
        self._title = title
        self._lines = lines
        self._keys = format_buttons((yes, "yes"), (no, "no"))

    def compose(self) -> ComposeResult:
        with Vertical(id="box"):
            yield Panel(self._title, id="words")

    def on_mount(self) -> None:
        """Show the question. If it opens by itself, it takes no answer until the user has had time to see it."""
        reaction_time = REACTION * self._base_app.typing_pause
        if self.opens_by_itself and reaction_time:
            # Wait a whole pause for further letters. Such questions are about upgrades or reboots, so the delay is
            # harmless, and an answer by mistake is not.
            self._word_gap = 1.0
            self.takes_answers = False
            self.set_timer(reaction_time, self._offer_answers)
        self._show()

    def _offer_answers(self) -> None:
        self.takes_answers = True
        self._show()

    def _show(self) -> None:
        keys = self._keys if self.takes_answers else ()

        def build_lines(width: int) -> list[StyledText]:
            lines: list[StyledText] = []
            for content, role in self._lines:
                lines += wrap_styled(text.plain(content), width, role)
            empty_line = ()
            return [*lines, empty_line, keys]

        self.query_one("#words", Panel).show(build_lines)

    def action_yes(self) -> None:
        if self.is_active:
            self.dismiss(True)

    def action_no(self) -> None:
        if self.is_active:
            self.dismiss(False)


def format_buttons(*buttons: tuple[str, str]) -> StyledText:
    """Return a line of buttons, such as `y yes   n no`. Each is given as its key and its label."""
    spans: list[Span] = []
    for key, label in buttons:
        spans += [(key, "key"), (f" {label}", "text"), ("   ", "text")]
    return tuple(spans[:-1])


def wrap_styled(content: str, width: int, role: str = "text") -> list[StyledText]:
    """Wrap sanitised text, and truncate it after `MAX_WRAPPED_LINES`."""
    lines = text.wrap(content, max(8, width))
    if len(lines) > MAX_WRAPPED_LINES:
        lines = lines[:MAX_WRAPPED_LINES]
        lines[-1] = text.fit(lines[-1] + " …" * width, width)  # dots fill the rest of the line
    return [((line, role),) for line in lines]


class SecretPrompter:
    """Asks for secrets and confirmations, one at a time. Usable from any task on the app's loop."""

    def __init__(self, app: BaseApp) -> None:
        self._app = app
        self._lock = asyncio.Lock()

    async def ask_secret(self, question: str) -> str | None:
        """Return the secret, or None if the user entered none."""
        return await self.ask(partial(SecretScreen, question))

    async def confirm(self, title: str, lines: Sequence[Span]) -> bool:
        """Ask a yes/no question. Return whether the answer is yes."""
        create = partial(ConfirmScreen, title, lines, self._app.key("yes"), self._app.key("no"))
        return bool(await self.ask(create))

    async def ask[AnswerT](self, create: Callable[[], Dialog[AnswerT | None]]) -> AnswerT | None:
        """Open the dialog that `create` makes, once the user has stopped typing, and return its result.

        If the caller is cancelled, the dialog is withdrawn.
        """
        async with self._lock:
            await self._app.wait_for_end_of_typing()
            answer: asyncio.Future[AnswerT | None] = asyncio.get_running_loop().create_future()

            def on_answer(value: AnswerT | None) -> None:
                if not answer.done():
                    answer.set_result(value)

            screen = create()
            screen.opens_by_itself = True

            def show() -> None:
                self._app.push_screen(screen, on_answer)

            # Use the app's queue: the caller is a connection task outside Textual's context.
            self._app.call_later(show)
            try:
                return await answer
            except asyncio.CancelledError:
                screen.withdraw()
                raise


def confirm(
    app: BaseApp,
    title: str,
    lines: Sequence[text.Span],
    on_yes: Callable[[], object],
    on_no: Callable[[], object] = lambda: None,
) -> None:
    """Ask a yes/no question over the current screen."""

    def on_answer(answer: bool | None) -> None:
        if answer:
            on_yes()
        else:
            on_no()

    app.push_screen(ConfirmScreen(title, lines, app.key("yes"), app.key("no")), on_answer)
