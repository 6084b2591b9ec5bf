"""Translate Slurm and PBS options, from `#SBATCH` and `#PBS` lines or the command line, into job fields.

An option without an equivalent causes a warning, or an error if ignoring it would change the meaning of the job. For
options of sbatch, `Submission.for_engine` decides that once the engine is known.

A translator is created with the script's name and a `TranslatedOptions`, to which its method `read` adds.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from ...._base.compat import install_aliases
from ....errors import SpecError
from .. import script
from .pbs import PbsTranslator
from .slurm import SlurmTranslator, takes_value
from .translator import SbatchOption, TranslatedOptions

__all__ = ["TranslatedOptions", "count_tasks", "find_schedulers", "parse_arguments", "parse_headers", "takes_value"]

_UNSUPPORTED_MARKS = ("#BSUB", "#$", "#COBALT", "#OAR", "#MSUB")


def find_schedulers(text: str) -> frozenset[str]:
    """Return which of `#SBATCH` and `#PBS` a script uses."""
    return frozenset(mark for mark in ("#SBATCH", "#PBS") if any(script.iter_header_lines(text, mark)))


def parse_headers(text: str, file: str) -> TranslatedOptions:
    """Translate the headers of a script. `file` is its name in messages. Raises SpecError."""
    result = TranslatedOptions()
    slurm_lines = _split_headers(text, "#SBATCH", file)
    if slurm_lines:  # if a script has both kinds of header, we assume that they say the same, and read only these
        SlurmTranslator(file, result).read(slurm_lines)
        if result.tasks > 1:
            _warn_of_srun(text, file, result)
    else:
        PbsTranslator(file, result).read(_split_headers(text, "#PBS", file))

    if find_schedulers(text) and not script.normalise_text(text).startswith("#!"):
        result.warnings.append(
            f"{file}:1: the script runs with /bin/sh because its first line does not start with `#!`"
        )
    for mark in _UNSUPPORTED_MARKS:
        first_header = next(script.iter_header_lines(text, mark), None)
        if first_header:
            line, _rest = first_header
            result.warnings.append(f"{file}:{line}: `{mark}` lines are ignored; write `{script.MARK}` lines")
    return result


def _split_headers(text: str, mark: str, file: str) -> list[tuple[int, list[str]]]:
    """Return (line number, words) for each header line that starts with `mark`. Raises SpecError."""
    return [(line, script.split_header_line(rest, file, line)) for line, rest in script.iter_header_lines(text, mark)]


def _warn_of_srun(text: str, file: str, result: TranslatedOptions) -> None:
    """If the script calls srun, add a warning that is shown unless the job runs under Slurm."""
    if match := re.search(r"^[ \t]*srun\b", text, re.MULTILINE):
        line = text.count("\n", 0, match.start()) + 1
        warning = f"{file}:{line}: without Slurm, srun can start only one task; write `srun -n 1`"
        # The engine is not known yet, so the warning is stored as an option of sbatch. Slurm needs no option here, so
        # the name is empty. With any other engine, the user sees the text in `otherwise`.
        result.sbatch.append(SbatchOption(name="", value="", line=line, otherwise=warning))


def count_tasks(text: str) -> int:
    """Return the number of tasks that a Slurm script requests; 0 if unspecified or invalid."""
    try:
        return parse_headers(text, "").tasks
    except SpecError:
        return 0


def read_memory_per_cpu(text: str) -> int:
    """Return the bytes of a Slurm script's `--mem-per-cpu`; 0 if unspecified or invalid."""
    try:
        return parse_headers(text, "").memory_per_cpu
    except SpecError:
        return 0


def parse_arguments(args: Sequence[str]) -> TranslatedOptions:
    """Translate options of sbatch, or the option `-l` of PBS, from the command line.

    Raises UsageError, also for an option that no engine honours.
    """
    result = TranslatedOptions()
    lines = [(0, args)]  # the line number 0 stands for the command line
    if args[:1] == ["-l"]:
        PbsTranslator(file="", result=result).read(lines)
    else:
        SlurmTranslator(file="", result=result).read(lines)
    return result


install_aliases(__name__)
