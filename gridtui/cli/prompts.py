"""Confirmation, password and passphrase prompts on the controlling terminal. Input is never stored or logged.

Prompts open /dev/tty, so standard input stays available to the command. They use no thread, so Ctrl-C takes effect at once.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import termios

from .._base.cancellation import time_limit
from .._base.fanout import Stop
from ..fleet import SecretPrompt

_TERMINAL = "/dev/tty"
_MAX_BYTES = 1024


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
    handle = os.open(_TERMINAL, os.O_RDWR | os.O_NOCTTY)
    try:
        os.write(handle, prompt.encode(errors="surrogateescape"))
        return os.read(handle, _MAX_BYTES).strip()
    finally:
        os.close(handle)


async def confirm_in_run(question: str, stop: Stop) -> bool:
    """Like `confirm`, while a run handles Ctrl-C. A stop request answers no."""
    reading = asyncio.ensure_future(read_secret(f"{question} [y/N]", echo=True))
    stop.listen(reading.cancel)
    try:
        await asyncio.wait([reading])
    finally:
        reading.cancel()
    return not reading.cancelled() and (reading.result() or "").strip().lower() in ("y", "yes")


async def read_secret(question: str, *, echo: bool = False) -> str | None:
    """Read a line, by default without echo, without blocking the event loop. Return None for empty input or a closed terminal."""
    from .progress import ProgressBoard

    try:
        with ProgressBoard.paused():  # a redraw would overwrite the prompt
            return await _read_line(question, echo)
    except (OSError, termios.error):
        return None


async def _read_line(question: str, echo: bool) -> str | None:
    handle = os.open(_TERMINAL, os.O_RDWR | os.O_NOCTTY)
    loop = asyncio.get_running_loop()
    ready: asyncio.Future[bytes] = loop.create_future()

    def read() -> None:
        loop.remove_reader(handle)
        if not ready.done():
            try:
                ready.set_result(os.read(handle, _MAX_BYTES))
            except OSError as error:  # the loop would only log it, and the caller would wait forever
                ready.set_exception(error)

    try:
        before = termios.tcgetattr(handle)
        modes = [*before]
        if not echo:
            modes[3] &= ~termios.ECHO
        termios.tcsetattr(handle, termios.TCSAFLUSH, modes)
        try:
            prompt = f"{question} " if echo else f"{question.rstrip(': ')}: "
            os.write(handle, prompt.encode(errors="surrogateescape"))
            loop.add_reader(handle, read)
            line = await ready
        finally:
            loop.remove_reader(handle)
            with contextlib.suppress(termios.error):
                termios.tcsetattr(handle, termios.TCSAFLUSH, before)
            if not (echo and ready.done() and not ready.cancelled()):
                os.write(handle, b"\n")
    finally:
        os.close(handle)
    return line.decode("utf-8", "replace").rstrip("\r\n") or None


def passphrase_prompt(timeout: float | None = None) -> SecretPrompt | None:
    """Return a callback that asks for one passphrase at a time. Without a terminal return None, which skips encrypted keys."""
    if not (sys.stdin.isatty() and has_terminal()):
        return None
    lock = asyncio.Lock()

    async def ask(question: str) -> str | None:
        async with lock:
            with contextlib.suppress(TimeoutError):
                async with time_limit(timeout):
                    return await read_secret(question)
            return None

    return ask
