"""Translate the options of sbatch(1), as in Slurm 24.05. `translator.py` has the shared methods.

An option that no job field can express is "passed on": it takes effect only if the job runs under Slurm.
"""

from __future__ import annotations

import getpass
import re
from collections.abc import Iterator, Sequence

from ....errors import SpecError
from ....model import clean
from .translator import DEPENDENCY_SUFFIXES, OptionTranslator, SbatchOption


def _parse_table(text: str) -> dict[str, str]:
    """Parse `key=value` words; the value is optional."""
    table = {}
    for word in text.split():
        key, _, value = word.partition("=")
        table[key] = value
    return table


_SHORT_WITH_VALUE = _parse_table(
    "a=array A=account b=begin c=cpus-per-task C=constraint d=dependency D=chdir e=error F=nodefile G=gpus i=input"
    " J=job-name L=licenses m=distribution M=clusters n=ntasks N=nodes o=output p=partition q=qos S=core-spec t=time"
    " w=nodelist x=exclude"
)
"""The short options that take a value, each with its long name."""
_SHORT_FLAGS = _parse_table("H=hold h=help I=immediate k=no-kill O=overcommit Q=quiet s=oversubscribe v=verbose W=wait")
"""The short options without a value, each with its long name."""
_LONG_FLAGS = {
    *_SHORT_FLAGS.values(),
    *_parse_table(
        "contiguous exclusive get-user-env ignore-pbs nice no-requeue parsable propagate reboot requeue spread-job"
    ),
    *_parse_table("test-only use-min-nodes"),
}
"""Long options with an optional `=VALUE`."""
_LONG_WITH_VALUE = {
    *_SHORT_WITH_VALUE.values(),
    *_parse_table(
        "export gpus-per-node gpus-per-task gres mail-type mail-user mem mem-per-cpu mem-per-gpu ntasks-per-node"
    ),
    *_parse_table("priority reservation signal tasks-per-node tmp workdir wrap"),
    *_parse_table("comment cores-per-socket cpu-freq deadline gpu-bind gpu-freq gres-flags hint mem-bind mincpus"),
    *_parse_table("prefer sockets-per-node switches threads-per-core time-min wckey"),
}
"""Long options that have a value."""
_NOT_PASSED = _parse_table("help ignore-pbs input open-mode parsable quiet test-only verbose wait wrap")
"""Options about sbatch itself and the job's streams, which gridtui controls with every engine."""
_MIB = 2**20
_ALIASES = {"workdir": "chdir", "tasks-per-node": "ntasks-per-node"}
_TIME = re.compile(r"(?:([0-9]{1,4})-)?([0-9]{1,7})(?::([0-9]{1,6}))?(?::([0-9]{1,6}))?", re.ASCII)
"""Optional days with a dash, and then one to three numbers with colons: `2-12:30`."""
_PLACEHOLDERS = {
    "j": "{id}",
    "J": "{id}",
    "A": "{number}",
    "a": "{index}",
    "x": "{name}",
    "%": "%",
    "s": "batch",
    "n": "0",
    "t": "0",
    "r": "0",
}
"""What replaces Slurm's `%j` and the like in a file name."""


def takes_value(option: str) -> bool | None:
    """Return whether an option of sbatch, such as `-c` or `--mem`, takes a value. Return None for an unknown option.

    `-l` of PBS is known too, because the command line accepts it.
    """
    letter = option[1:]  # `c` for `-c`; for a long option, this matches no table
    long_name = option[2:]  # `mem` for `--mem`; empty for a short option
    is_short_with_value = option.startswith("-") and letter in _SHORT_WITH_VALUE
    if option == "-l" or is_short_with_value or long_name in _LONG_WITH_VALUE:
        return True
    if long_name in _LONG_FLAGS or letter in _SHORT_FLAGS:
        return False
    return None


class SlurmTranslator(OptionTranslator):
    """Translates `#SBATCH` lines, or the same options on the command line, into job fields.

    `add_field` adds a job field at once. Options that depend on each other are collected in inherited attributes, such
    as `cpus` and `log`, from which `finish` makes fields. `mark_line` notes the current line for messages about such a
    field; the field for nodes is `where`. `ignore` reports an option without effect, and `fail` raises SpecError.

    `line` is the number of the current line, or 0 for the command line. `locate` puts it before a message.
    """

    def read(self, lines: Sequence[tuple[int, Sequence[str]]]) -> None:
        """Translate all options, given as (line number, words). Raises SpecError."""
        self.given: dict[str, str] = {}
        """The last value of each option, by its long name."""
        for line, args in lines:
            self.line = line
            for option, name, value in self.iter_options(args):
                self.given[name] = value
                self.translate(option, name, value)
        self.pass_on_resources()
        self.pass_on_memory()
        self.finish()

    def pass_on_resources(self) -> None:
        """Pass on the options for tasks, nodes and GPUs as they were written, although they also became job fields.

        On one node, all options for a number of GPUs mean the same, so there the job field is enough.
        """
        names = ["ntasks", "ntasks-per-node", "nodelist", "exclude"]
        if self.given.get("nodes", "1") != "1":
            names += ["gpus", "gpus-per-node", "gpus-per-task"]
        for name in names:
            if name in self.given:
                self.pass_on(name, self.given[name])

    def pass_on_memory(self) -> None:
        """Pass on `--mem-per-cpu`, or else `--mem-per-gpu`. `--mem` overrides both, and needs only its job field."""
        if self.memory:
            return
        if self.memory_per_cpu:
            self.result.memory_per_cpu = self.memory_per_cpu  # gridtui's own runner then sets SLURM_MEM_PER_CPU
            self.pass_on("mem-per-cpu", f"{self.memory_per_cpu // _MIB}M")
        elif self.memory_per_gpu:
            self.pass_on("mem-per-gpu", f"{self.memory_per_gpu // _MIB}M")

    def pass_on(self, name: str, value: str, otherwise: str | SpecError = "") -> None:
        """Keep an option for Slurm. `otherwise` is the warning or error if the job runs with another engine."""
        self.result.sbatch.append(SbatchOption(name, value, self.line, otherwise))

    def iter_options(self, args: Sequence[str]) -> Iterator[tuple[str, str, str]]:
        """Yield (option as written, long name, value), as getopt_long(3) parses them."""
        rest = list(args)
        while rest:
            word = rest.pop(0)
            letters = word[1:] if word.startswith("-") else ""
            if word.startswith("--"):
                yield self.read_long_option(word, rest)
            elif letters[:1] in _SHORT_WITH_VALUE:  # `-c4` or `-c 4`
                letter = letters[0]
                value = letters[1:] or self.pop_value(rest, word)
                yield f"-{letter}", _SHORT_WITH_VALUE[letter], value
            elif letters and all(letter in _SHORT_FLAGS for letter in letters):  # `-H` or `-HQ`
                for letter in letters:
                    yield f"-{letter}", _SHORT_FLAGS[letter], ""
            else:
                self.fail(f"invalid Slurm option `{clean(word, 60)}`")

    def read_long_option(self, word: str, rest: list[str]) -> tuple[str, str, str]:
        """Return (option as written, long name, value) for a word such as `--mem=4G`.

        Without `=`, the value may be the next word, which is then removed from `rest`.
        """
        option, equals, value = word.partition("=")
        name = _ALIASES.get(option[2:], option[2:])
        if equals:
            return option, name, value

        # For an unknown option, guess from the next word whether it has a value.
        seems_to_have_value = name not in _LONG_FLAGS and bool(rest) and not rest[0].startswith("-")
        if name in _LONG_WITH_VALUE or seems_to_have_value:
            value = self.pop_value(rest, option)
        return option, name, value

    def pop_value(self, rest: list[str], option: str) -> str:
        """Remove the next word from `rest`, and return it as the value of `option`."""
        if not rest:
            self.fail(f"{clean(option, 60)} needs a value")
        return rest.pop(0)

    def translate(self, option: str, name: str, value: str) -> None:
        """Translate one option. `option` is how the user wrote it, and `name` is its long name."""
        match name:
            case "job-name":
                self.add_field("name", value)
            case "array":
                self.add_field("array", value)
            case "hold":
                self.add_field("hold")
            case "time":
                self.add_time(value)
            case "tmp":
                self.add_field("disk", str(self.parse_size(value, unit="M")))
            case "cpus-per-task":
                self.cpus = self.parse_count(value, option)
                self.mark_line("cpus")
            case "ntasks" | "ntasks-per-node":
                self.tasks = max(self.tasks, self.parse_count(value, option))
                self.mark_line("cpus")
            case "mem" | "mem-per-cpu" | "mem-per-gpu":
                self.set_memory(name, value)
            case "gpus" | "gpus-per-node":
                self.gpus = self.parse_gpus(value, option)
            case "gpus-per-task":
                self.gpus_per_task = self.parse_gpus(value, option)
            case "gres":
                self.add_gres(value, option)
            case "licenses":
                self.add_licences(value)
            case "nodes":
                self.add_node_count(value, option)
            case "nodelist":
                self.set_node(value, option)
            case "exclude":
                self.excluded = value
                self.mark_line("where")
            case "output":
                self.log = self.translate_path(value)
                self.mark_line("log")
            case "error":
                self.set_error_file(value, option)
            case "chdir":
                self.folder = value
                self.warn(f"{option}: the job runs in its own directory; --input sends files there")
            case "export":
                self.add_variables(value, option)
            case "dependency":  # Slurm writes an array element as `12_7`, and gridtui as `12.7`
                self.add_dependencies(value, DEPENDENCY_SUFFIXES, lambda id: id.replace("_", "."))
            case _ if name in _NOT_PASSED:
                self.ignore(option, name)
            case _:
                self.pass_on(name, value, otherwise=self.describe_unsupported(option, name))

    def set_memory(self, name: str, value: str) -> None:
        """Translate `--mem`, `--mem-per-cpu` or `--mem-per-gpu`. A bare number means megabytes."""
        size = self.parse_size(value, unit="M")
        self.mark_line("memory")
        if name == "mem-per-cpu":
            self.memory_per_cpu = size
        elif name == "mem-per-gpu":
            self.memory_per_gpu = size
        else:
            self.memory = size
            if size == 0:  # in Slurm, this asks for all memory of the node
                text = "--mem=0 is ignored: a job cannot reserve a whole node; --memory SIZE reserves memory"
                self.pass_on(name, "0", otherwise=self.locate(text))

    def add_licences(self, value: str) -> None:
        """Translate a list of `NAME[@SERVER][:COUNT]`."""
        self.pass_on("licenses", value)
        for part in value.split(","):
            licence, _, count = part.partition(":")
            name = licence.partition("@")[0]
            count = count or "1"
            self.add_field("licences", f"{name}={count}")

    def add_node_count(self, value: str, option: str) -> None:
        """Translate `--nodes MIN[-MAX]`. A plain number on the command line is gridtui's own option `--nodes`."""
        is_on_command_line = not self.line
        if is_on_command_line and value.isdecimal():
            self.add_field("nodes", value)
            return
        minimum = value.partition("-")[0]
        try:
            self.require_one_node(minimum, option)
        except SpecError as error:
            # A script for several nodes runs on the first node, and reaches the others with srun. Slurm can do that,
            # so the error is kept, and is raised only if the job gets another engine.
            self.pass_on("nodes", value, otherwise=error)

    def set_node(self, value: str, option: str) -> None:
        """Translate `--nodelist`, which must name a single node."""
        if "," in value or "[" in value:
            self.fail(f"{option} asks for several nodes by name", f"--where '{clean(value, 60)}' chooses one of them")
        self.nodes = value
        self.mark_line("where")

    def set_error_file(self, value: str, option: str) -> None:
        """Translate `--error`. On the command line, `-e NAME=VALUE` is probably meant as in docker, and is refused."""
        is_on_command_line = not self.line
        if is_on_command_line and option == "-e" and "=" in value:
            self.fail("unknown option -e", f"--env {clean(value, 60)} sets a variable")
        self.error = self.translate_path(value)
        self.mark_line("log")  # without `--output`, this file becomes the job's log
        self.mark_line("error")  # for the warning that both streams go to one file

    def parse_gpus(self, value: str, option: str) -> int:
        """Return the number of GPUs in `2`, `a100:2` or `a100`. A type such as `a100` is passed on."""
        self.mark_line("gpus")
        kind, _, count = value.rpartition(":")
        if not count.isdecimal():
            kind = value
            count = "1"
        if kind:
            text = f"the GPU type is ignored; use --where 'gpu.name~{clean(kind, 40)}'"
            self.pass_on("gres", f"gpu:{kind}", otherwise=self.locate(text))
        return self.parse_count(count, option, least=0)

    def add_gres(self, value: str, option: str) -> None:
        """Translate a list of generic resources such as `gpu:a100:2`. Kinds other than `gpu` are passed on."""
        for part in value.split(","):
            resource = re.sub(r"\(.*", "", part)  # drop a suffix such as `(S:0)`
            resource = resource.removeprefix("gres/").removeprefix("gres:")
            kind, _, rest = resource.partition(":")
            if kind == "gpu":
                self.gpus = self.parse_gpus(rest or "1", option)
            elif part != "none":
                self.pass_on("gres", part, otherwise=self.describe_unsupported(f"{option}={part}"))

    def add_time(self, value: str) -> None:
        """Translate minutes, M:S, H:M:S, D-H, D-H:M or D-H:M:S. 0 means unlimited."""
        if value.lower() in ("unlimited", "infinite"):
            return
        match = _TIME.fullmatch(value)
        if not match:
            # Try gridtui's own format, such as `2h`. `bare=60` makes a number without a unit count minutes.
            self.add_wall_time(value, bare=60, forms="Slurm reads minutes, MM:SS, HH:MM:SS and D-HH:MM:SS")
            return

        # In `1-2:30` and `2:30:00`, the `first` number is 2 hours. In `2:30` and `2`, it is 2 minutes.
        days, first, second, third = (int(group or 0) for group in match.groups())
        starts_with_hours = "-" in value or value.count(":") == 2
        if starts_with_hours:
            hours_in_all = days * 24 + first
            wall = hours_in_all * 3600 + second * 60 + third
        else:
            wall = first * 60 + second
        if wall:
            self.add_field("wall", f"{wall}s")

    def translate_path(self, value: str) -> str:
        """Translate the placeholders in a file name: `%x-%j.out` becomes `{name}-{id}.out`."""
        if "\\" in value:  # in sbatch, a backslash turns all placeholders off
            return value.replace("\\", "")
        return re.sub(r"%([0-9]*)([A-Za-z%])", self.translate_placeholder, value)

    def translate_placeholder(self, match: re.Match[str]) -> str:
        """Return the replacement for a placeholder such as `%4j`. Warn if it has a width, or an unknown letter."""
        width, letter = match.groups()
        if letter == "u":
            return getpass.getuser()  # Slurm pads only numbers, so a width means nothing here
        if width or letter not in _PLACEHOLDERS:
            replacement = _PLACEHOLDERS.get(letter, "an empty string")
            self.warn(f"`{match[0]}` in the file name is replaced with {replacement}")
        return _PLACEHOLDERS.get(letter, "")
