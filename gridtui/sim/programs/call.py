"""What a simulated program gets, how it fails, and the formats that several programs share."""

from __future__ import annotations

import getopt
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from ..file_tree import HOME, resolve_path
from ..machine import Machine


class ProgramError(Exception):
    """The program fails as the real one would. `output` goes to standard output, and the message to standard error."""

    def __init__(self, message: str = "", status: int = 1, output: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.status = status
        self.output = output


class NotSimulatedError(Exception):
    """The program, or this use of it, is not simulated."""


@dataclass(slots=True)
class Session:
    """One login on a simulated node."""

    machine: Machine
    user: str
    directory: str = HOME


@dataclass(frozen=True, slots=True)
class Call:
    """One run of a program. `stdin` is the output of the previous program in a pipe."""

    session: Session
    name: str
    arguments: list[str]
    stdin: str = ""

    @property
    def machine(self) -> Machine:
        return self.session.machine

    def parse(self, letters: str = "", words: str = "") -> tuple[dict[str, str], list[str]]:
        """Return the options with their values, such as `{"-n": "5"}`, and the other arguments.

        The known options are written as for getopt: `hn:` for the `letters`, and `all lines=` for the `words`. Any
        other option raises NotSimulatedError.
        """
        try:
            options, operands = getopt.gnu_getopt(self.arguments, letters, words.split())
        except getopt.GetoptError:
            raise NotSimulatedError from None
        return dict(options), operands

    def parse_count(self, text: str) -> int:
        """Return the value of an option that is a number of lines. Raises ProgramError."""
        if not (text.isascii() and text.isdigit() and len(text) < 10):
            raise ProgramError(f"{self.name}: invalid number: {text}")
        return int(text)

    def resolve(self, path: str) -> str:
        """Return the absolute form of a path."""
        return resolve_path(path, self.session.directory)


Program = Callable[[Call], str]
"""Returns the output. Raises ProgramError or NotSimulatedError."""


def format_size(size: float) -> str:
    """Write a number of bytes as `df -h` does, such as `4.2G` or `220G`."""
    unit = ""
    for larger_unit in "KMGT":
        if size < 1024:
            break
        size /= 1024
        unit = larger_unit
    if unit and size < 10:
        return f"{size:.1f}{unit}"
    return f"{math.ceil(size)}{unit}"


def format_table(rows: Sequence[Sequence[object]], right_aligned: range = range(0)) -> str:
    """Return the rows as lines with aligned columns. `right_aligned` has the positions of the columns of numbers."""
    texts = [[str(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*texts, strict=True)]
    lines = []
    for row in texts:
        cells = []
        for position, cell in enumerate(row):
            pad = cell.rjust if position in right_aligned else cell.ljust
            cells.append(pad(widths[position]))
        lines.append("  ".join(cells).rstrip() + "\n")
    return "".join(lines)
