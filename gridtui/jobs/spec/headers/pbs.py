"""Translate the options of qsub(1B), as in OpenPBS 23 and Torque 6. `translator.py` has the shared methods."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence

from ....model import clean
from .translator import DEPENDENCY_SUFFIXES, OptionTranslator

_FLAG_LETTERS = "fhIVxXz"
"""The options that take no value."""
_DEPENDENCY_SUFFIXES = DEPENDENCY_SUFFIXES | {f"{kind}array": suffix for kind, suffix in DEPENDENCY_SUFFIXES.items()}
_TIME_PART = re.compile(r"[0-9]{1,8}(\.[0-9]+)?", re.ASCII)


class PbsTranslator(OptionTranslator):
    """Translates `#PBS` lines into job fields.

    `add_field` adds a job field at once. Options that depend on each other are collected in inherited attributes, such
    as `cpus` and `log`, from which `finish` makes fields. `mark_line` notes the current line for messages about such a
    field; the field for nodes is `where`. `ignore` reports an option without effect, and `fail` raises SpecError.
    """

    def read(self, lines: Iterable[tuple[int, Sequence[str]]]) -> None:
        """Translate all options, given as (line number, words). Raises SpecError."""
        joins_streams = False
        for line, args in lines:
            self.line = line
            for letter, value in self.iter_options(args):
                if letter == "j" and value != "n":  # such as `-j oe`, which joins standard output and error
                    joins_streams = True
                self.translate(letter, value)
        if joins_streams:
            self.log = self.log or self.error  # these are the files of `-o` and `-e`
            self.error = ""
        self.finish()

    def iter_options(self, args: Sequence[str]) -> Iterator[tuple[str, str]]:
        """Yield (letter, value) for each option. The value is attached (`-Ntest`), or is the next word."""
        words = iter(args)
        for word in words:
            letter = word[1:2]
            if not word.startswith("-") or not letter or word.startswith("--"):
                self.fail(f"invalid PBS option `{clean(word, 60)}`")
            if letter in _FLAG_LETTERS:
                yield letter, ""
                continue
            value = word[2:] or next(words, "")
            if not value:
                self.fail(f"-{letter} needs a value")
            yield letter, value

    def translate(self, letter: str, value: str) -> None:
        """Translate one option of qsub, such as `-N` with its value."""
        match letter:
            case "N":
                self.add_field("name", value)
            case "l":
                self.add_resources(value)
            case "t" | "J":
                self.add_field("array", value)
            case "o":
                self.log = self.translate_path(value)
                self.mark_line("log")
            case "e":
                self.error = self.translate_path(value)
                self.mark_line("log")  # without `-o`, this file becomes the job's log
                self.mark_line("error")
            case "W" if value.startswith("depend="):
                self.add_dependencies(value.removeprefix("depend="), _DEPENDENCY_SUFFIXES, _translate_id)
            case "v":
                self.add_variables(value, option="-v")
            case "V":
                self.add_variables("ALL", option="-V")
            case "h":
                self.add_field("hold")
            case "p":
                self.add_field("priority", _translate_priority(value))
            case "d" | "w":  # the working directory
                self.folder = value
                self.warn(f"-{letter}: the job runs in its own directory; --input sends files there")
            case "j" | "k":  # whether to join stdout and stderr, and which of them to keep
                pass  # a job always has one log with both
            case "S":  # the shell
                pass  # the `#!` line names it
            case "r":  # whether the job may run again; with gridtui it always may
                if value == "n":
                    self.ignore("-r n", name="no-requeue")  # `name` selects the hint in the warning
            case "q":
                self.ignore("-q", name="queue")
            case _:
                self.ignore(f"-{letter}")

    def add_resources(self, text: str) -> None:
        """Translate the value of `-l`, such as `nodes=1:ppn=4,walltime=2:00:00`."""
        for part in text.split(","):
            name, _, value = part.partition("=")
            if name in ("select", "nodes"):
                self.add_node_request(f"-l {name}", value)
            else:
                self.add_resource(name, value)

    def add_node_request(self, option: str, value: str) -> None:
        """Translate a request such as `1:ncpus=4:mem=8gb`: a number of nodes or a host name, and then resources."""
        if "+" in value:  # it joins requests for different nodes
            self.require_one_node(count="several", option=option)  # fails for any count but "1"

        first, *resources = value.split(":")
        if "=" in first:  # `select=ncpus=4` leaves out the number 1
            resources.insert(0, first)
        elif first.isdecimal():
            self.require_one_node(first, option)
        else:
            self.nodes = first
            self.mark_line("where")

        for resource in resources:
            name, _, amount = resource.partition("=")
            self.add_resource(name, amount)

    def add_resource(self, name: str, value: str) -> None:
        """Translate one resource of `-l`, such as `ncpus` with the value `4`."""
        match name:
            case "ncpus" | "ppn" | "procs":
                self.cpus = self.parse_count(value, f"-l {name}")
                self.mark_line("cpus")
            case "ngpus" | "gpus":
                self.gpus = self.parse_count(value.partition(":")[0], f"-l {name}", least=0)
                self.mark_line("gpus")
            case "mem" | "vmem":  # the first of them counts
                self.memory = self.memory or self.parse_size(value)
                self.mark_line("memory")
            case "pmem" | "pvmem":
                self.memory_per_cpu = self.parse_size(value)
                self.mark_line("memory")
            case "file":
                self.add_field("disk", str(self.parse_size(value)))
            case "walltime":
                self.add_time(value)
            case "host" | "vnode":
                self.nodes = value
                self.mark_line("where")
            case "mpiprocs" | "ompthreads" | "place":
                pass  # the script decides how to divide the CPUs
            case _:
                self.ignore(f"-l {name}={value}" if value else f"-l {name}")

    def add_time(self, value: str) -> None:
        """Translate a wall time: seconds, MM:SS or HH:MM:SS. Fractions are dropped."""
        parts = value.split(":")
        if len(parts) > 3 or not all(_TIME_PART.fullmatch(part) for part in parts):
            # Try gridtui's own format, such as `2h`. A bare number counts in units of 1 second. If that fails too, the
            # error's hint ends with `forms`.
            self.add_wall_time(value, bare=1, forms="PBS reads seconds, MM:SS and HH:MM:SS")
            return
        seconds = 0
        for part in parts:
            seconds = 60 * seconds + int(float(part))
        self.add_field("wall", f"{seconds}s")

    def translate_path(self, value: str) -> str:
        """Translate the log's `[host:]path`. Variables such as `$PBS_JOBID` become placeholders such as `{id}`."""
        path = re.sub(r"^[A-Za-z0-9.-]+:", "", value)  # drop the host
        for names, placeholder in (("ARRAY_INDEX|ARRAYID", "{index}"), ("JOBID", "{id}"), ("JOBNAME", "{name}")):
            variable = rf"\$(?:PBS_(?:{names})\b|\{{PBS_(?:{names})\}})"  # $PBS_NAME or ${PBS_NAME}
            path = re.sub(variable, placeholder, path)
        path = path.replace("^array_index^", "{index}")  # PBS's own placeholder
        if path.endswith("/"):
            path += "{name}.o{id}"  # the name that PBS uses in a directory
        return path


def _translate_priority(text: str) -> str:
    """Limit a number to gridtui's range of priorities. Other text stays, for the field's parser to judge."""
    if not re.fullmatch("-?[0-9]+", text):
        return text
    return str(max(-1000, min(1000, int(text))))


def _translate_id(text: str) -> str:
    """Translate a job id of PBS: `12[7].server` becomes `12.7`, and `12.server` becomes `12`. Other text stays."""
    match = re.fullmatch(r"([0-9]+)(?:\[([0-9]*)\])?(?:\..*)?", text, re.ASCII)
    if not match:
        return text
    number, index = match.groups()
    return f"{number}.{index}" if index else number
