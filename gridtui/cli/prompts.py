"""Confirmation, password and passphrase prompts on the controlling terminal. Input is never stored or logged.

Prompts open /dev/tty, so standard input stays available to the command. They use no thread, so Ctrl-C takes effect at
once.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import termios
from typing import Any

from .._base.fanout import Stop
from ..fleet import SecretPrompt

_TERMINAL = "/dev/tty"
_MAX_BYTES = 1024
_LOCAL_MODES = 3
"""The position of the flags that include ECHO, in the list that `termios.tcgetattr` returns."""


def has_terminal() -> bool:
    """Whether prompting is possible: standard error is a terminal and the process has a controlling terminal."""
    if not sys.stderr.isatty():
        return False
    try:
        os.close(os.open(_TERMINAL, os.O_RDWR | os.O_NOCTTY))
    except OSError:
        return False
    return True


def confirm(question: str) -> bool:
    """Ask a yes/no question. The default is no."""
    return _read_answer(f"{question} [y/N] ").lower() in (b"y", b"yes")


def confirm_by_typing(question: str, word: str) -> bool:
    """Confirm a dangerous action by having the user type `word`."""
    return _read_answer(f"{question}\nType {word} to continue: ") == word.encode(errors="surrogateescape")


def _read_answer(prompt: str) -> bytes:
    """Show the prompt on the terminal, and block until a line is typed. Return it without surrounding spaces."""
    handle = os.open(_TERMINAL, os.O_RDWR | os.O_NOCTTY)
    try:
        os.write(handle, prompt.encode(errors="surrogateescape"))
        return os.read(handle, _MAX_BYTES).strip()
    finally:
        os.close(handle)


async def confirm_in_run(question: str, stop: Stop) -> bool:
    """Like `confirm`, but without blocking the event loop.

    During a run, Ctrl-C does not raise, but sends a request to `stop`. Such a request answers no.
    """
    reading = asyncio.ensure_future(read_secret(f"{question} [y/N]", echo=True))  # `echo` shows what is typed
    stop.listen(reading.cancel)
    try:
        await asyncio.wait([reading])  # a plain `await` would raise if `stop` cancels the reading
    finally:
        reading.cancel()  # the reading still runs if our own task was cancelled
    if reading.cancelled():
        return False
    answer = reading.result() or ""
    return answer.strip().lower() in ("y", "yes")


async def read_secret(question: str, *, echo: bool = False) -> str | None:
    """Read a line, by default without echo, without blocking the event loop.

    Return None for empty input or a closed terminal.
    """
    from .progress import ProgressBoard

    try:
        with ProgressBoard.paused():  # a redraw would overwrite the prompt
            return await _read_line(question, echo)
    except OSError, termios.error:
        return None


async def _read_line(question: str, echo: bool) -> str | None:
    """Show the question on the terminal, and wait for a line. Return None if it is empty."""
    handle = os.open(_TERMINAL, os.O_RDWR | os.O_NOCTTY)
    loop = asyncio.get_running_loop()
    answer: asyncio.Future[bytes] = loop.create_future()

    def on_readable() -> None:
        loop.remove_reader(handle)
        if not answer.done():
            try:
                answer.set_result(os.read(handle, _MAX_BYTES))
            except OSError as error:  # the loop would only log it, and the caller would wait forever
                answer.set_exception(error)

    # A question with a visible answer has its own ending, such as `[y/N]`. One for a secret ends with a single colon.
    prompt = f"{question} " if echo else question.rstrip(": ") + ": "
    try:
        old_modes = _prepare_terminal(handle, echo)
        try:
            os.write(handle, prompt.encode(errors="surrogateescape"))
            loop.add_reader(handle, on_readable)
            line = await answer
        finally:
            loop.remove_reader(handle)
            with contextlib.suppress(termios.error):
                termios.tcsetattr(handle, termios.TCSAFLUSH, old_modes)
            # Move to a new line, unless the terminal has done so by echoing the Enter key.
            was_newline_echoed = echo and answer.done() and not answer.cancelled()
            if not was_newline_echoed:
                os.write(handle, b"\n")
    finally:
        os.close(handle)
    return line.decode("utf-8", "replace").rstrip("\r\n") or None


def _prepare_terminal(handle: int, echo: bool) -> list[Any]:
    """Discard what was typed ahead, and turn the echo off unless `echo` is set. Return the previous modes."""
    old_modes = termios.tcgetattr(handle)
    modes = list(old_modes)
    if not echo:
        modes[_LOCAL_MODES] &= ~termios.ECHO
    termios.tcsetattr(handle, termios.TCSAFLUSH, modes)
    return old_modes


def passphrase_prompt(timeout: float | None = None) -> SecretPrompt | None:
    """Return a callback that asks for the passphrase of an SSH key. Concurrent calls take turns.

    The callback returns None if there is no answer within `timeout` seconds. Without a terminal there is no callback,
    and logins then skip encrypted keys.
    """
    if not (sys.stdin.isatty() and has_terminal()):
        return None
    lock = asyncio.Lock()

    async def ask(question: str) -> str | None:
        async with lock:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    return await read_secret(question)
            return None

    return ask
