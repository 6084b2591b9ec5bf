"""Passwords for commands: typed at the terminal or read from a file descriptor, never passed as arguments."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

import click

from ..errors import UsageError
from .base import combine_options, run

if TYPE_CHECKING:
    from ..fleet.core import FleetCore

_MAX_BYTES = 1024

sudo_options = combine_options(
    click.option("-K", "--ask-become-pass", is_flag=True, help="Ask for the sudo password, once."),
    click.option(
        "--become-password-fd",
        type=click.IntRange(0, 1 << 30),
        metavar="N",
        help="Read the sudo password from file descriptor N, one line.",
    ),
)


def require_sudo(sudo: bool, ask: bool, descriptor: int | None) -> None:
    """Raise UsageError if one of the `sudo_options` is given without `--sudo`."""
    if not sudo and (ask or descriptor is not None):
        raise UsageError("a sudo password needs --sudo")


def read_sudo_password(ask: bool, descriptor: int | None) -> str | None:
    """Read the password selected by `sudo_options`. See `read_password`."""
    return read_password("[sudo] password", ask, descriptor, option="--become-password-fd")


def read_password(name: str, ask: bool, descriptor: int | None, option: str) -> str | None:
    """Read a password from `descriptor`, or else from the terminal if `ask` is set. With neither, return None.

    Messages use `name`, such as `[sudo] password`, and `option`, which gives the descriptor. Raises UsageError.

    Call it before the event loop starts: a descriptor that the user did not open could be one of the loop's.
    """
    if descriptor is not None:
        text = _read_line(descriptor, option)
    elif ask:
        return ask_password(name, question=f"{name} for all nodes", hint=f"use {option} 3 3<FILE")
    else:
        return None
    if not text:
        raise UsageError(f"the {name} is empty")
    return text


def ask_password(name: str, question: str, hint: str) -> str:
    """Show `question` on the terminal, and read a password. `name` is what error messages call it.

    Raises UsageError if the password is empty, or with `hint` if there is no terminal.
    """
    from . import prompts

    if not prompts.has_terminal():
        raise UsageError(f"there is no terminal to ask for the {name}", hint=hint)
    text = run(prompts.read_secret(question))
    if not text:
        raise UsageError(f"the {name} is empty")
    return text


def offer_prompt(fleet: FleetCore, ask: bool = False, descriptor: int | None = None) -> str | None:
    """Tell the fleet how to get the sudo password.

    With `ask` (-K) or `descriptor` (--become-password-fd), the password is read now, and returned. Otherwise the result
    is None, and the fleet asks on the terminal, if there is one, when a node needs a password.
    """
    from ..inventory.become import SudoPrompt, answer_with
    from . import output, prompts

    async def read(question: str) -> str | None:
        output.progress("")  # clear the progress line
        return await prompts.read_secret(question)

    password = read_sudo_password(ask, descriptor)
    if password:
        # Another try would only repeat the same password.
        fleet.access.ask_sudo = SudoPrompt(answer_with(password), tries=1)
    elif prompts.has_terminal():
        fleet.access.ask_sudo = SudoPrompt(read)
    return password


def _read_line(descriptor: int, option: str) -> str:
    """Read a password, which is one line, from a file descriptor. `option` is for messages. Raises UsageError."""
    line = b""
    try:
        # Byte by byte: the rest of standard input belongs to `exec --stdin`.
        while len(line) <= _MAX_BYTES:
            byte = os.read(descriptor, 1)
            if byte in (b"", b"\n"):
                break
            line += byte
        is_standard_stream = descriptor <= 2
        if not is_standard_stream:
            os.close(descriptor)  # child processes must not inherit it
    except OSError as error:
        reason = (error.strerror or "").lower()
        raise UsageError(
            f"file descriptor {descriptor} cannot be read: {reason}", hint=f"use {option} 3 3<FILE"
        ) from None

    if len(line) > _MAX_BYTES:
        raise UsageError(f"invalid password for {option}: longer than {_MAX_BYTES} bytes")
    try:
        return line.decode().rstrip("\r")
    except UnicodeDecodeError:
        raise UsageError(f"invalid password for {option}: not UTF-8") from None
