"""Options of sbatch(1), Slurm 24.05."""

from __future__ import annotations

import getpass
import re
from collections.abc import Iterator, Sequence

from ....errors import SpecError
from ....model import clean
from .translator import OptionTranslator, SbatchOption


def _parse_table(text: str) -> dict[str, str]:
    """Parse `key=value` words; the value is optional."""
    return {key: value for key, _, value in (word.partition("=") for word in text.split())}


_LETTERS = _parse_table(
    "a=array A=account b=begin c=cpus-per-task C=constraint d=dependency D=chdir e=error F=nodefile G=gpus i=input"
    " J=job-name L=licenses m=distribution M=clusters n=ntasks N=nodes o=output p=partition q=qos S=core-spec t=time"
    " w=nodelist x=exclude"
)
"""Short options that take a value."""
_FLAGS = _parse_table("H=hold h=help I=immediate k=no-kill O=overcommit Q=quiet s=oversubscribe v=verbose W=wait")
"""Short options without a value."""
_LONG_FLAGS = {
    *_FLAGS.values(),
    *_parse_table(
        "contiguous exclusive get-user-env ignore-pbs nice no-requeue parsable propagate reboot requeue spread-job"
    ),
    *_parse_table("test-only use-min-nodes"),
}
"""Long options with an optional `=VALUE`."""
_VALUES = {
    *_LETTERS.values(),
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
_ALIASES = {"workdir": "chdir", "tasks-per-node": "ntasks-per-node"}


def takes_value(option: str) -> bool | None:
    """Return whether a Slurm option, or `-l` of PBS, takes a value; None for other options."""
    if option in ("-l", *(f"-{letter}" for letter in _LETTERS)) or option[2:] in _VALUES:
        return True
    return False if option[2:] in _LONG_FLAGS or option[1:] in _FLAGS else None


class SlurmTranslator(OptionTranslator):
    def read(self, lines: Sequence[tuple[int, Sequence[str]]]) -> None:
        self.given: dict[str, str] = {}
        for self.line, args in lines:
            for option, name, value in self.iter_options(args):
                self.given[name] = value
                self.translate(option, name, value)
        self.pass_on_resources()
        if self.memory_per_cpu and not self.memory:
            self.result.memory_per_cpu = self.memory_per_cpu
            self.pass_on("mem-per-cpu", f"{self.memory_per_cpu >> 20}M")
        self.finish()

    def pass_on_resources(self) -> None:
        """Give Slurm the options as they were written. On one node, a number of GPUs means the same in each spelling."""
        names = ["ntasks", "ntasks-per-node", "nodelist", "exclude"]
        if self.given.get("nodes", "1") != "1":
            names += ["gpus", "gpus-per-node", "gpus-per-task"]
        for name in names:
            if name in self.given:
                self.pass_on(name, self.given[name])
        if self.memory_per_gpu and not (self.memory or self.memory_per_cpu):
            self.pass_on("mem-per-gpu", f"{self.memory_per_gpu >> 20}M")

    def pass_on(self, name: str, value: str, otherwise: str | SpecError = "") -> None:
        self.result.sbatch.append(SbatchOption(name, value, self.line, otherwise))

    def iter_options(self, args: Sequence[str]) -> Iterator[tuple[str, str, str]]:
        """Yield (option as written, long name, value), as getopt_long(3) parses them."""
        rest = list(args)
        while rest:
            word = rest.pop(0)
            option, equals, value = word.partition("=")
            if word.startswith("--"):
                name = _ALIASES.get(option[2:], option[2:])
                # For an unknown option, guess from the next word whether it has a value.
                if not equals and (name in _VALUES or (name not in _LONG_FLAGS and rest and rest[0][:1] != "-")):
                    value = self.pop_value(rest, option)
                yield option, name, value
            elif word[1:2] in _LETTERS and word.startswith("-"):
                yield word[:2], _LETTERS[word[1]], word[2:] or self.pop_value(rest, word)
            elif word[1:] and word.startswith("-") and set(word[1:]) <= _FLAGS.keys():
                yield from ((f"-{letter}", _FLAGS[letter], "") for letter in word[1:])
            else:
                self.fail(f"invalid Slurm option `{clean(word, 60)}`")

    def pop_value(self, rest: list[str], option: str) -> str:
        if not rest:
            self.fail(f"{clean(option, 60)} needs a value")
        return rest.pop(0)

    def translate(self, option: str, name: str, value: str) -> None:
        match name:
            case "array" | "job-name":
                self.add_field({"array": "array", "job-name": "name"}[name], value)
            case "cpus-per-task":
                self.cpus = self.parse_count(value, option)
                self.mark_line("cpus")
            case "ntasks" | "ntasks-per-node":
                self.tasks = max(self.tasks, self.parse_count(value, option))
                self.mark_line("cpus")
            case "nodes" if value.isdecimal() and not self.line:
                self.add_field("nodes", value)
            case "nodes":
                try:
                    self.require_one_node(value.partition("-")[0], option)
                except SpecError as error:  # such a script runs once, and expects srun
                    self.pass_on(name, value, error)
            case "mem":
                self.memory = self.parse_size(value, "M")
                self.mark_line("memory")
                if not self.memory:
                    text = "--mem=0 is ignored: a job cannot reserve a whole node; --memory SIZE reserves memory"
                    self.pass_on(name, "0", self.locate(text))
            case "mem-per-cpu":
                self.memory_per_cpu = self.parse_size(value, "M")
                self.mark_line("memory")
            case "mem-per-gpu":
                self.memory_per_gpu = self.parse_size(value, "M")
                self.mark_line("memory")
            case "gpus" | "gpus-per-node":
                self.gpus = self.parse_gpus(value, option)
            case "gpus-per-task":
                self.gpus_per_task = self.parse_gpus(value, option)
            case "gres":
                self.add_gres(value, option)
            case "time":
                self.add_time(value)
            case "output":
                self.log = self.translate_path(value)
                self.mark_line("log")
            case "error" if option == "-e" and "=" in value and not self.line:
                self.fail("unknown option -e", f"--env {clean(value, 60)} sets a variable")  # as in docker
            case "error":
                self.error = self.translate_path(value)
                self.mark_line("log")
                self.mark_line("error")
            case "dependency":
                kinds = {"afterok": "", "afterany": ":any", "afternotok": ":failed"}
                self.add_dependencies(value, kinds, lambda id: id.replace("_", "."))
            case "chdir":
                self.folder = value
                self.warn(f"{option}: the job runs in its own directory; --input sends files there")
            case "export":
                self.add_variables(value, option)
            case "nodelist":
                if re.search(r"[,\[]", value):
                    self.fail(
                        f"{option} asks for several nodes by name",
                        f"--where '{clean(value, 60)}' chooses one of them",
                    )
                self.nodes = value
                self.mark_line("where")
            case "exclude":
                self.excluded = value
                self.mark_line("where")
            case "licenses":
                self.pass_on(name, value)
                for part in value.split(","):
                    licence, _, count = part.partition(":")
                    self.add_field("licences", f"{licence.partition('@')[0]}={count or 1}")
            case "tmp":
                self.add_field("disk", str(self.parse_size(value, "M")))
            case "hold":
                self.add_field("hold")
            case _ if name in _NOT_PASSED:
                self.ignore(option, name)
            case _:
                self.pass_on(name, value, self.describe_unsupported(option, name))

    def parse_gpus(self, value: str, option: str) -> int:
        """Parse `2`, `a100:2` or `a100` into a count."""
        self.mark_line("gpus")
        kind, _, count = value.rpartition(":")
        if not count.isdecimal():
            kind = value
            count = "1"
        if kind:
            text = f"the GPU type is ignored; use --where 'gpu.name~{clean(kind, 40)}'"
            self.pass_on("gres", f"gpu:{kind}", self.locate(text))
        return self.parse_count(count, option, 0)

    def add_gres(self, value: str, option: str) -> None:
        for part in value.split(","):
            kind, _, rest = re.sub(r"\(.*", "", part).removeprefix("gres/").removeprefix("gres:").partition(":")
            if kind == "gpu":
                self.gpus = self.parse_gpus(rest or "1", option)
            elif part != "none":
                self.pass_on("gres", part, self.describe_unsupported(f"{option}={part}"))

    def add_time(self, value: str) -> None:
        """Translate minutes, M:S, H:M:S, D-H, D-H:M or D-H:M:S. 0 means unlimited."""
        if value.lower() in ("unlimited", "infinite"):
            return
        match = re.fullmatch(r"(?:([0-9]{1,4})-)?([0-9]{1,7})(?::([0-9]{1,6}))?(?::([0-9]{1,6}))?", value, re.ASCII)
        if not match:
            self.add_wall_time(value, 60, "Slurm reads minutes, MM:SS, HH:MM:SS and D-HH:MM:SS")
            return
        days, *parts = match.groups()
        if days is None and parts[2] is None:
            parts = ["0", *parts[:2]]  # minutes, or minutes and seconds
        hours, minutes, seconds = (int(part or 0) for part in parts)
        wall = ((int(days or 0) * 24 + hours) * 60 + minutes) * 60 + seconds
        if wall:
            self.add_field("wall", f"{wall}s")

    def translate_path(self, value: str) -> str:
        """Translate the placeholders in a file name."""
        names = {"j": "{id}", "J": "{id}", "A": "{number}", "a": "{index}", "x": "{name}", "%": "%", "s": "batch"}
        names |= dict.fromkeys("ntr", "0")

        def placeholder(match: re.Match[str]) -> str:
            if match[1] or match[2] not in {*names, "u"}:
                self.warn(f"`{match[0]}` in the file name is replaced with {names.get(match[2], 'an empty string')}")
            return getpass.getuser() if match[2] == "u" else names.get(match[2], "")

        return value.replace("\\", "") if "\\" in value else re.sub(r"%([0-9]*)([A-Za-z%])", placeholder, value)
