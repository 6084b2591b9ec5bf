"""Textual's app, adapted to fast typists and slow terminals.

Textual rewrites whole lines and blocks when the terminal is behind, which also blocks keys, timers and connections.
This app passes its frames to `TerminalPainter` instead. That needs private parts of Textual, so versions of Textual
that were not tested get Textual's own driver.

An input event has "settled" when all its effects are complete, for example when the prompt that it opens has the focus.
Later input waits in a queue until then. A "field" is a text input, and a "question" is a dialog that asks the user.

In Textual, every widget, screen and app is a "message pump" with its own queue. An input event reaches the app twice:
first from the terminal, and again when it bubbles up from the widget. The second time, its `is_forwarded` is true.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import math
import re
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import takewhile
from typing import TYPE_CHECKING, Any, cast

from rich.console import RenderableType
from textual.actions import ActionParseResult
from textual.app import App, ScreenStackError
from textual.css.query import NoMatches
from textual.dom import DOMNode
from textual.events import Click, Event, Key, MouseDown, MouseScrollDown, MouseScrollUp, MouseUp, Paste, Resize
from textual.geometry import Size
from textual.message_pump import MessagePump
from textual.screen import ModalScreen, Screen
from textual.widget import Widget
from textual.widgets import Input
from textual.worker import Worker, WorkerFailed
from textual.worker_manager import WorkerManager

from ..._base.libraries import is_tested
from ..._base.terminals import in_browser, is_like_xterm
from ..actions import actions_for
from . import themes
from .exit_guard import ExitGuard
from .keys import build_keymap, format_key, list_keys
from .text import plain

if TYPE_CHECKING:
    from .driver import TerminalDriver
    from .painter import TerminalPainter

TYPING_PAUSE = 1.0
"""Seconds without a key after which input is assumed to be meant for the current screen."""
SLOW_TYPING = 3
"""A slow typist needs up to this many pauses to find the next key."""
LETTER_GAP = 0.5
"""Two letters belong to one word if they are closer than this share of a typing pause."""
PROMPT_PATIENCE = 15
"""For up to this many typing pauses, a slow node's request for a password is waited for."""
HABIT_PATIENCE = 4
"""For this many typing pauses after a question, users may begin to type a password that is not needed."""
POLL_INTERVAL = 0.05
"""Seconds between looks at whether the user is still typing."""
SETTLE_TIMEOUT = 5.0
"""The longest time in seconds that a key waits for the previous one to take effect."""
_LEFT_BUTTON = 1
_LINE_CONTINUATION = re.compile(r"\\(\r\n?|\n)")
"""A backslash at the end of a line, with which a shell command continues on the next line."""


class _Workers(WorkerManager):
    """Textual's list of workers, extended to close the coroutine of each worker that it removes."""

    def _remove_worker(self, worker: Worker[Any]) -> None:
        super()._remove_worker(worker)
        if inspect.iscoroutine(worker._work):
            worker._work.close()  # if it was cancelled before its start, Python would warn that it was never awaited


class BaseApp(App[int]):
    """A Textual app that handles keys strictly in order.

    Textual sends a key to the focused widget and checks the bindings only when it bubbles back. By then it has sent the
    next key, so text typed right after opening a prompt would run shortcuts. Here each key waits until the previous one
    has taken effect.
    """

    guard: ExitGuard | None = None
    """Terminates the program if the event loop hangs."""

    def __init__(self, keys: Mapping[str, str], custom: tuple[object, ...] = ()) -> None:
        """Create the app. Raises SettingsError if the user's keys are invalid.

        `keys` maps action names to the user's keys, and `custom` has the keys of custom commands.
        """
        self.keys = build_keymap(keys, custom)
        self.cursor_keys: set[str] = set()
        """Keys that only move a cursor."""
        for action in actions_for("list"):  # the actions that every scrolling list has
            self.cursor_keys.update(list_keys(action.name, self.keys))

        self.in_browser = in_browser()
        self._is_tested = is_tested("textual")
        """Whether this version of Textual was tested, so that its private parts may be used."""
        self._has_own_driver = self._is_tested and not self.in_browser
        super().__init__(driver_class=_load_driver() if self._has_own_driver else None)
        if self._is_tested:
            self._workers = _Workers(self)
        for theme in themes.THEMES:
            self.register_theme(theme)

        self._queued: deque[Event] = deque()
        """Pending keys, clicks and pastes."""
        self._settling: asyncio.Task[None] | None = None
        """The task that waits until the last event has taken effect, if there is one."""
        self.prompting = False
        """Whether the current action is expected to open a prompt."""
        self._last_key = -TYPING_PAUSE
        """When the last key arrived, on the monotonic clock."""
        self._last_letter = -math.inf
        """When the last key was pressed, if it was a letter."""
        self.continues_word = False
        """Whether the current key is a letter that closely follows another one."""
        self._dropping = False
        """Whether typed text is ignored until the next pause."""
        self._password_due_until = -math.inf
        """Until when a prompt for a password may be about to open, on the monotonic clock."""
        self._is_line_finished = True
        """Whether the last input was one that nothing has to follow: Enter, a click or an answer."""
        self._field: Input | None = None
        """The field that the user has opened or typed in, and has neither submitted nor left."""
        self._clicked_button: tuple[int, str] | None = None
        """The identity of the screen and the key that the user has last clicked."""

    def key(self, name: str) -> str:
        """The first key of an action, formatted for display."""
        first_key, *_ = list_keys(name, self.keys)
        return format_key(first_key)

    def refresh_css(self, animate: bool = True) -> None:
        if self.screen_stack:
            super().refresh_css(animate)
        else:  # nothing is styled yet; Textual would parse all stylesheets twice
            self.stylesheet.set_variables(self.get_css_variables())

    @property
    def read_only(self) -> bool:
        """Whether actions that change nodes are disabled."""
        return False

    @property
    def theme_names(self) -> list[str]:
        """Our themes, then Textual's."""
        return list(dict.fromkeys([*themes.CYCLE, *self.available_themes]))

    def notify(self, message: str, **options: Any) -> None:
        """Show a toast as plain text, because messages quote nodes and users."""
        sanitised = "\n".join(map(plain, message.split("\n")))
        super().notify(sanitised, **{**options, "markup": False})

    def warn(self, problem: object) -> None:
        self.notify(str(problem), severity="warning")

    @property
    def is_busy(self) -> bool:
        """Whether Ctrl-C has an operation to stop."""
        return False

    def take_line(self, pasted: str) -> str:
        """Return pasted text as one line.

        If it has several lines, warn and return an empty string, because a part of a script can do harm.
        """
        joined = _LINE_CONTINUATION.sub("", pasted)
        lines = [line for line in joined.splitlines() if line.strip()]
        if not lines:
            return ""
        if len(lines) > 1:
            self.warn(f"dropped all {len(lines)} pasted lines: this input takes one; join commands with `&&`")
            return ""
        return lines[0].replace("\t", " ")

    # ---- terminal ----

    @property
    def terminal_driver(self) -> TerminalDriver | None:
        """Our terminal driver; None if one of Textual's drivers is in use."""
        if not self._has_own_driver or self.is_headless:
            return None
        return cast("TerminalDriver | None", self._driver)

    @property
    def suspended(self) -> bool:
        """Whether another program has the terminal."""
        return bool(self.terminal_driver and self.terminal_driver.suspended)

    @property
    def can_suspend(self) -> bool:
        return self._driver is not None and self._driver.can_suspend

    @property
    def exiting(self) -> bool:
        return self._exit

    def set_title(self, title: str) -> None:
        if self.terminal_driver and supports_title_stack():
            self.terminal_driver.set_title(title)

    @property
    def _painter(self) -> TerminalPainter | None:
        return self.terminal_driver.painter if self.terminal_driver else None

    def _display(self, screen: Screen[object], renderable: RenderableType | None) -> None:
        """Replace Textual's output of a frame by the painter's, if there is a painter."""
        if self._painter is None or not self._painter.is_frame(renderable):
            super()._display(screen, renderable)
        elif self.is_running and not self._batch_count:  # within `batch_update`, nothing is shown
            cursor = screen.outer_size.clamp_offset(self.cursor_position)
            can_synchronise = self._sync_available  # whether the terminal can show a whole frame at once
            self._painter.show(renderable, cursor, can_synchronise)

    def action_redraw(self) -> None:
        if self._painter is not None:
            self._painter.redraw()

    def _register_child(self, parent: DOMNode, child: Widget, before: int | None, after: int | None) -> None:
        """Textual calls this for each new widget. For a screen, work around two problems with its size."""
        if isinstance(child, Screen) and self._is_tested:
            # After each layout, a screen sends itself its size. If two sizes are pending, as when a window is dragged,
            # the screen alternates between them forever and blocks the event loop. So wrap Textual's method for the
            # layout in `_resized`, which skips an outdated size.
            lay_out = partial(type(child)._screen_resized, child)  # Textual's own method, bound to this screen
            child._screen_resized = partial(self._resized, child, lay_out)  # type: ignore[method-assign]

            # Set the CSS classes for the size now. Textual would set them after the first paint, and then paint again.
            _add_size_class(child, self.size.width, child.HORIZONTAL_BREAKPOINTS)
            _add_size_class(child, self.size.height, child.VERTICAL_BREAKPOINTS)
        super()._register_child(parent, child, before, after)

    def _resized(self, screen: Screen[object], lay_out: Callable[[Size], None], size: Size) -> None:
        """Lay out a screen for a new size, but only if the terminal still has that size."""
        if size == self.size:
            lay_out(size)
        else:
            # Textual has already given the screen the CSS classes for the outdated size. A new event corrects them.
            screen.post_message(Resize(self.size, self.size))

    def bell(self) -> None:
        """Ring the terminal's bell, unless the terminal is behind with its output."""
        if not (self.terminal_driver and self.terminal_driver.behind):
            super().bell()

    # ---- input ----

    @property
    def typing_pause(self) -> float:
        return TYPING_PAUSE

    @property
    def _is_editing(self) -> bool:
        """Whether the user is in the middle of a line in a field."""
        return self._field is not None and self._field is self.focused

    @property
    def _is_typing(self) -> bool:
        """Whether more keys can be expected for the current screen or field."""
        if self._queued or self._settling is not None or self._is_editing:
            return True
        has_paused = time.monotonic() - self._last_key >= TYPING_PAUSE
        if has_paused:
            return False
        if self._dropping:
            return True  # ignored keys are typing too, and only a pause ends them
        return not self._is_line_finished

    async def wait_for_end_of_typing(self) -> None:
        """Wait until a question can open without taking keys from something else. If a field holds it up, say so."""
        has_notified = False
        while self._is_typing:
            if self._is_editing and not has_notified:
                self.notify("a question is waiting: it opens when you finish or leave this line")
                has_notified = True
            await asyncio.sleep(POLL_INTERVAL)

    def finish_line(self) -> None:
        """Note that the current key was an answer, so that the next question can open at once."""
        self._is_line_finished = True

    def peek_typing(self) -> str:
        """Return the text that was typed after the current key. Enter is a carriage return."""
        keys = takewhile(_is_text, self._queued)
        return "".join(key.character or "" for key in keys if isinstance(key, Key))

    def drop_typing(self, drop: bool = True) -> None:
        """Ignore typing until the next pause, because its prompt did not open or has closed.

        With `drop=False`, accept typing again.
        """
        if drop:
            self._queued = deque(event for event in self._queued if not _is_text(event))
            self._last_key = time.monotonic()
        else:
            # If the key that opened the prompt has not settled yet, `_settle` would find no prompt and drop typing.
            self.prompting = False
        self._dropping = drop

    @contextlib.contextmanager
    def expect_password(self) -> Iterator[None]:
        """Ignore text outside prompts during the context, in which a node may ask for a password.

        Users type it from habit before the prompt opens. As shortcuts, it could open a shell and be run there.
        """
        deadline = time.monotonic() + PROMPT_PATIENCE * TYPING_PAUSE
        self._password_due_until = deadline
        try:
            yield
        finally:
            if self._password_due_until == deadline:  # otherwise a later context has taken over
                self._password_due_until = -math.inf

    def expect_needless_password(self) -> None:
        """Like `expect_password`, for a moment. No prompt will open, because the password is still known."""
        self._password_due_until = time.monotonic() + HABIT_PATIENCE * TYPING_PAUSE

    def _hold_back_password(self, event: Event) -> None:
        """Begin to ignore text that may be a password. Any other key shows that the user has moved on."""
        if not _is_text(event):
            self._password_due_until = -math.inf
        elif not self._dropping:
            self._dropping = True
            self.warn("typing is ignored: it may be a password that nothing has asked for; an arrow key ends that")

    def _should_drop(self, event: Event) -> bool:
        """Note the time of a key or paste, and return whether it is text that has to be ignored."""
        now = time.monotonic()
        pause = now - self._last_key
        self._last_key = now
        if pause >= TYPING_PAUSE:
            self._dropping = False
        if self._has_lost_field():
            # The user may not have noticed, and go on typing the line. Its letters must not run as shortcuts.
            self._field = None
            self._dropping = pause < SLOW_TYPING * TYPING_PAUSE
        if now < self._password_due_until and not self._has_open_prompt():
            self._hold_back_password(event)
        return self._dropping and _is_text(event)

    def _has_lost_field(self) -> bool:
        """Whether something that the user did not do, such as a page that has loaded, took the focus from a field."""
        return self._field is not None and self.app_focus and not isinstance(self.focused, Input)

    def _note_field(self) -> None:
        """Remember the focused field while the user's line in it is unfinished."""
        focused = self.focused
        if isinstance(focused, Input) and not self._is_line_finished:
            self._field = focused
        else:
            self._field = None

    def _note_letter(self, event: Event) -> None:
        """Set `continues_word` for an event. A letter that moves the cursor is no part of a word."""
        is_letter = isinstance(event, Key) and event.key not in self.cursor_keys and (event.character or "").isalpha()
        self.continues_word = is_letter and event.time - self._last_letter < LETTER_GAP * TYPING_PAUSE
        self._last_letter = event.time if is_letter else -math.inf

    async def on_event(self, event: Event) -> None:
        """Deliver, queue or drop the user's input. All other events go straight to Textual."""
        if isinstance(event, Resize):
            self.action_redraw()  # also for the same size: the window may have been smaller meanwhile
        elif self._painter is not None and isinstance(event, Key | Paste | MouseUp | MouseScrollDown | MouseScrollUp):
            self._painter.note_input()  # so that the next changes are painted as urgent

        is_new_input = isinstance(event, Key | Paste | MouseDown | MouseUp) and not event.is_forwarded
        if not is_new_input:
            if isinstance(event, Key):
                # The key has bubbled up, and Textual now looks for its binding on a screen that may be new.
                await self._wait_for_mount()
            await super().on_event(event)
        elif isinstance(event, Key | Paste) and self._should_drop(event):
            event.stop()
        elif self._settling is not None or self._queued:
            self._queued.append(event)
        else:
            await self._deliver(event)

    async def _wait_for_mount(self) -> None:
        """Wait until the current screen has its widgets."""
        if self._is_tested:
            await cast("Any", self.screen)._mounted_event.wait()

    async def _deliver(self, event: Event) -> None:
        """Pass a key, click or paste to Textual. If it may move the focus, later input waits until it has settled.

        In a field, Ctrl-C clears the text unless it has an operation to stop, and a paste is limited to one line.
        """
        await self._wait_for_mount()
        if isinstance(event, MouseDown) and self._hits_removed_widget(event):
            return
        self._is_line_finished = _finishes_line(event)
        self._note_field()
        self._note_letter(event)

        target = self.focused or self.screen
        if isinstance(target, Input):
            is_ctrl_c = isinstance(event, Key) and event.key == "ctrl+c"
            if is_ctrl_c and target.value and not self.is_busy:
                target.clear()
                return
            if isinstance(event, Paste):
                event.text = self.take_line(event.text)

        await super().on_event(event)
        if self._is_tested:
            self._start_settling(event, target)
        elif not _is_text(event):
            # With an untested Textual, input is not settled. But as in `_start_settling`, the field is forgotten,
            # because the user may be leaving it on purpose.
            self._field = None

    def _hits_removed_widget(self, event: MouseDown) -> bool:
        """Whether a click is on a widget that is already removed. Textual would fail to select its text.

        A removed widget, such as a clicked toast, stays in the layout until the next frame.
        """
        widget, _ = self.screen.get_widget_and_offset_at(event.x, event.y)
        return widget is not None and not widget.is_attached

    def _start_settling(self, event: Event, target: Widget) -> None:
        """Make later input wait for the effects of a key or a click. `target` had the focus before the event."""
        if isinstance(event, Key):
            moves_cursor = event.key in self.cursor_keys and not isinstance(target, Input)
            # The key was forwarded to a widget, unless one of the app's priority bindings has taken it.
            if event.is_forwarded and (moves_cursor or target.check_consume_key(event.key, event.character)):
                return  # cursor keys and typed characters do not change where the next key goes
        elif isinstance(event, MouseUp):
            target = self._mouse_down_widget or target  # a click goes to the widget on which the button was pressed
        else:
            return  # a paste, or the first half of a click
        # With this key or click, the user may leave the field on purpose. `_has_lost_field` must not count that.
        self._field = None
        self._settling = asyncio.create_task(self._settle(target))

    async def _settle(self, target: Widget) -> None:
        """Wait until the effects of an event are complete, then continue with the next one."""
        with contextlib.suppress(TimeoutError, ScreenStackError):
            async with asyncio.timeout(SETTLE_TIMEOUT):
                await _drain_ancestors(target)
                await self._wait_for_steady_focus()
            if self.prompting and not self._has_open_prompt():
                self.drop_typing()  # what was typed for the missing prompt would run as shortcuts
            self._note_field()
        self.prompting = False
        self._settling = None
        self.call_later(self._deliver_queued)

    async def _wait_for_steady_focus(self) -> None:
        """Let the focused widget handle its messages, and repeat that until the screen and the focus stay the same."""
        before: object = None
        now = (self.screen, self.focused)
        while now != before and not self._exit:
            before = now
            await self._wait_for_mount()
            await _drain_ancestors(self.focused or self.screen)
            now = (self.screen, self.focused)

    def _has_open_prompt(self) -> bool:
        return isinstance(self.focused, Input) or isinstance(self.screen, ModalScreen)

    async def _deliver_queued(self) -> None:
        while self._queued and self._settling is None:
            await self._deliver(self._queued.popleft())

    async def on_click(self, event: Click) -> None:
        """If a key or its label is clicked anywhere on the screen, do what that key does."""
        clicked_key = event.style.meta.get(themes.CLICKED_KEY)
        if not clicked_key or event.button != _LEFT_BUTTON:
            return
        # The first half of a double click may have changed the screen. The second must not press what is there now.
        button = (id(self.screen), clicked_key)
        if event.chain > 1 and button != self._clicked_button:
            return
        self._clicked_button = button
        for key, active in self.screen.active_bindings.items():
            if format_key(key) == clicked_key:
                await self.run_action(active.binding.action, active.node)
                return

    async def run_action(
        self,
        action: str | ActionParseResult,
        default_namespace: DOMNode | None = None,
        namespaces: Mapping[str, DOMNode] | None = None,
    ) -> bool:
        """Run an action, and return whether it was handled."""
        if self._exit:
            return True  # keys typed after quitting would reach screens whose widgets are being removed
        return await super().run_action(action, default_namespace, namespaces)

    def _handle_exception(self, error: Exception) -> None:
        """End the app because of an error, unless the error only means that a widget or screen has gone.

        Messages and workers can outlive their screen, or arrive during shutdown. Their lookups then fail.
        """
        is_ending = self._exit or not self.is_running
        cause = error.error if isinstance(error, WorkerFailed) else error
        if isinstance(cause, (NoMatches, IndexError, ScreenStackError)):
            if is_ending:
                return
            if self._is_tested and any(map(_is_closing, _find_owners(cause))):
                return
        super()._handle_exception(error)


def _load_driver() -> type[TerminalDriver]:
    from .driver import TerminalDriver

    return TerminalDriver


def _add_size_class(screen: Screen[object], cells: int, breakpoints: list[tuple[int, str]] | None) -> None:
    """Add the CSS class of the largest breakpoint that a width or height reaches. A breakpoint is (cells, class)."""
    reached = [name for minimum, name in sorted(breakpoints or ()) if cells >= minimum]
    largest = reached[-1:]  # empty if none is reached
    screen.add_class(*largest, update=False)


def _is_text(event: Event) -> bool:
    """Whether an event is a part of typing a line, as opposed to a click or a key such as Escape."""
    if isinstance(event, Key):
        return event.is_printable or event.key in ("enter", "backspace", "tab")
    return isinstance(event, Paste)


def _finishes_line(event: Event) -> bool:
    """Whether no more typing has to follow an event. That is so after Enter and after a click."""
    if isinstance(event, Key):
        return event.key == "enter"
    return not isinstance(event, Paste)


async def _drain_ancestors(widget: Widget) -> None:
    """Wait until a widget and its ancestors have handled their pending messages, innermost first."""
    for pump in widget.ancestors_with_self:
        await _drain(pump)


async def _drain(pump: MessagePump) -> None:
    """Wait until a widget, a screen or the app has handled the messages that are in its queue now."""
    handled = asyncio.Event()
    is_scheduled = pump.call_later(handled.set)
    if not is_scheduled:  # the pump is closing
        return

    waiting = asyncio.ensure_future(handled.wait())
    tasks: list[asyncio.Task[Any]] = [waiting]
    if pump._task:
        tasks.append(pump._task)  # a pump that closes meanwhile never runs the callback
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    waiting.cancel()


def _find_owners(error: BaseException) -> Iterator[object]:
    """Yield the objects whose code may have raised an error: the active widget, and `self` of each stack frame.

    The active widget is not enough. After-refresh callbacks are run by the top screen, which may not be their owner.
    """
    from textual._context import active_message_pump

    yield active_message_pump.get(None)
    trace = error.__traceback__
    while trace is not None:
        yield trace.tb_frame.f_locals.get("self")
        trace = trace.tb_next


def _is_closing(pump: object) -> bool:
    """Whether an object is a widget that is removed, or that is being removed alone or with an ancestor."""
    if not isinstance(pump, Widget):
        return False
    if not pump.is_attached:
        return True
    return any(node._pruning or node._closing for node in pump.ancestors_with_self)


def supports_title_stack() -> bool:
    """Whether the terminal can restore its previous title (XTWINOPS 22 and 23)."""
    return is_like_xterm()
