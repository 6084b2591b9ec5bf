"""Code shared by the Slurm and PBS translators."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import NoReturn

from ....errors import SpecError, UsageError
from ....model import amounts, clean

_HINTS = {
    "partition": "--where @GROUP chooses nodes",
    "queue": "--where @GROUP chooses nodes",
    "constraint": "--where LABEL=VALUE chooses nodes",
    "begin": "--hold holds a job until `gridtui job release`",
    "nice": "--priority N sets the priority",
    "priority": "--priority N sets the priority",
    "no-requeue": "a job whose node is lost runs again",
    "wait": "`gridtui job submit --wait` waits",
    "input": "--input sends files to the node",
    "wrap": "put the command after `--`",
    "mail-type": "--notify sends a notification when the job ends",
    "mail-user": "--notify sends a notification when the job ends",
    "exclusive": "--cpus N reserves CPUs",
}
"""Hints for options without an equivalent."""

DEPENDENCY_SUFFIXES = {"afterok": "", "afterany": ":any", "afternotok": ":failed"}
"""The kinds of dependency of both schedulers, each with what follows the id in gridtui's `--after`."""


@dataclass(frozen=True, slots=True)
class SbatchOption:
    """A request that only the engine `slurm` honours."""

    name: str
    """The long name in sbatch(1); empty if Slurm needs no option."""
    value: str
    line: int
    """The line in the script, or 0 for the command line."""
    otherwise: str | SpecError
    """The warning or error with another engine; may be empty."""


@dataclass(slots=True)
class TranslatedOptions:
    """The job fields and warnings that result from the options of a scheduler."""

    fields: list[tuple[int, str, str]] = field(default_factory=list)
    """(line, field key, unparsed value); the value is empty for a flag."""
    warnings: list[str] = field(default_factory=list)
    tasks: int = 0
    """Number of tasks requested; 0 if unspecified."""
    sbatch: list[SbatchOption] = field(default_factory=list)
    memory_per_cpu: int = 0
    """The bytes of Slurm's `--mem-per-cpu`; 0 if unspecified, or if `--mem` overrides it."""


class OptionTranslator:
    """The base class of the translators, which add what they read to `result`.

    Most options become a job field at once. Those that depend on each other are collected in attributes, and combined
    in `finish`. `file` is the script's name in messages.
    """

    def __init__(self, file: str, result: TranslatedOptions) -> None:
        self.file = file
        self.result = result
        self.line = 0
        """The number of the line that is being read, or 0 for the command line."""
        self.tasks = 0
        self.cpus = 0
        """CPUs per task."""
        self.memory = 0
        self.memory_per_cpu = 0
        self.memory_per_gpu = 0
        self.gpus = 0
        self.gpus_per_task = 0
        self.folder = ""
        """The working directory, to which the two following paths are relative."""
        self.log = ""
        """The file for standard output."""
        self.error = ""
        """The file for standard error."""
        self.nodes = ""
        """The name of the node on which the job must run."""
        self.excluded = ""
        """The names of the nodes on which it must not run, with commas between them."""
        self.lines: dict[str, int] = {}
        """The line that last set each field."""

    def add_field(self, key: str, text: str = "") -> None:
        """Add a job field with its unparsed value. It gets the line of `mark_line`, or else the current line."""
        self.result.fields.append((self.lines.get(key, self.line), key, text))

    def mark_line(self, key: str) -> None:
        """Record the current line for a field that `finish` will add."""
        self.lines[key] = self.line

    def locate(self, text: str) -> str:
        """Put the file and line before a message, unless the option is from the command line."""
        return f"{self.file}:{self.line}: {text}" if self.line else text

    def warn(self, text: str) -> None:
        self.result.warnings.append(self.locate(text))

    def ignore(self, option: str, name: str = "") -> None:
        """Warn that a header's option has no effect. For an option of the command line, raise SpecError."""
        problem = self.describe_unsupported(option, name)
        if isinstance(problem, SpecError):
            raise problem
        self.result.warnings.append(problem)

    def describe_unsupported(self, option: str, name: str = "") -> str | SpecError:
        """Describe an option without an equivalent: as a warning for a header, and as an error for the command line.

        `option` is how the user wrote it. `name` is its key in `_HINTS`, if that differs.
        """
        hint = _HINTS.get(name or option.lstrip("-"), "")
        if not self.line:
            return SpecError(f"unknown option {clean(option, 60)}", file=self.file, hint=hint)
        warning = f"{clean(option, 60)} is ignored"
        return self.locate(f"{warning}; {hint}" if hint else warning)

    def fail(self, message: str, hint: str = "") -> NoReturn:
        raise SpecError(message, file=self.file, line=self.line or None, hint=hint)

    def parse_count(self, text: str, option: str, least: int = 1) -> int:
        if not re.fullmatch(r"[0-9]{1,6}", text, re.ASCII) or int(text) < least:
            self.fail(f"invalid number `{clean(text, 40)}` for {option}")
        return int(text)

    def parse_size(self, text: str, unit: str = "") -> int:
        """Parse a size into bytes. A bare number has the unit `unit`."""
        try:
            return amounts.parse_size(f"{text}{unit}" if text[-1:].isdecimal() else text)
        except UsageError as error:
            self.fail(error.message, error.hint)

    def add_wall_time(self, text: str, bare: int, forms: str) -> None:
        """Add a wall time in gridtui's format, such as `2 days`, which the scheduler itself would reject.

        `bare` is the seconds per unit of a bare number. `forms` lists the scheduler's own formats, for the hint.
        """
        try:
            seconds = amounts.parse_positive_duration(text, bare=bare)
            self.add_field("wall", amounts.format_exact_duration(seconds))
        except UsageError as error:
            self.fail(error.message, f"{error.hint}; {forms}")

    def require_one_node(self, count: str, option: str) -> None:
        """Raise SpecError unless `count`, the number of nodes that `option` asks for, is "1"."""
        if count != "1":
            self.fail(
                f"{option} asks for {clean(count, 40)} nodes, but a batch script runs on one",
                "the option --nodes N runs a command on each of several nodes",
            )

    def add_dependencies(self, text: str, kinds: Mapping[str, str], translate_id: Callable[[str], str]) -> None:
        """Translate dependencies such as `afterok:12:13,afterany:14`.

        `kinds` is like `DEPENDENCY_SUFFIXES`. `translate_id` turns the scheduler's form of a job id into gridtui's.
        """
        for part in text.split(","):
            kind, *ids = part.split(":")
            if kind not in kinds or not ids or "?" in part:  # in Slurm, `?` means "or", which gridtui lacks
                self.fail(f"unknown dependency `{clean(part, 60)}`", f"use {', '.join(kinds)}, each with :ID")
            for id in ids:
                self.add_field("after", translate_id(id) + kinds[kind])

    def add_variables(self, text: str, option: str) -> None:
        """Translate a list of variables to export, such as `A=1,B` or `ALL`."""
        # A value may contain commas, so split only where a variable's name follows.
        for part in re.split(r",(?=[A-Za-z_]\w*(?:[=,]|$))", text):
            if part in ("NONE", "NIL"):  # Slurm's words for exporting nothing, which is what gridtui does anyway
                continue
            if part == "ALL":
                self.warn(f"{option}: local variables are not exported; use --env NAME")
            else:
                self.add_field("env", part)

    def finish(self) -> None:
        """Add the fields that were collected."""
        self._add_resources()
        self._add_log()
        if self.nodes or self.excluded:
            self.add_field("where", build_selection(self.nodes, self.excluded))

    def _add_resources(self) -> None:
        """Add the CPUs, GPUs and memory of all tasks together."""
        self.result.tasks = self.tasks
        tasks = max(1, self.tasks)
        cpus = tasks * max(1, self.cpus)
        if self.tasks or self.cpus:
            self.add_field("cpus", str(cpus))

        gpus = self.gpus or (self.gpus_per_task * tasks)
        if gpus:
            self.add_field("gpus", str(gpus))

        memory = self.memory or (self.memory_per_cpu * cpus) or (self.memory_per_gpu * gpus)
        if memory:
            self.add_field("memory", str(memory))

    def _add_log(self) -> None:
        """Add the job's one log file: that for standard output, or else that for standard error."""
        if self.error and self.error != self.log:
            self.line = self.lines["error"]  # the warning points to the line that has set that file
            self.warn("standard output and standard error go to one file")

        paths = [path for path in (self.log, self.error) if path not in ("", "/dev/null", "none")]
        if not paths:
            return
        log = paths[0]
        if self.folder and not log.startswith(("/", "~")):
            log = f"{self.folder}/{log}"
        self.add_field("log", log)


def build_selection(nodes: str, excluded: str) -> str:
    """Return gridtui's selection for `nodes`, or all nodes if that is empty, without the nodes `excluded`.

    In a selection, `@*` means all nodes, and `!` means "except": `@* ! (node1,node2)`.
    """
    included = nodes or "@*"
    if not excluded:
        return included
    if "," in excluded:
        return f"{included} ! ({excluded})"  # operators bind from left to right
    return f"{included} ! {excluded}"
