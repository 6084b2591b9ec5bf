"""Options of qsub(1B), OpenPBS 23 and Torque 6."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from ....model import clean
from .translator import OptionTranslator


class PbsTranslator(OptionTranslator):
    def read(self, lines: Iterable[tuple[int, Sequence[str]]]) -> None:
        joined = False
        for self.line, args in lines:
            rest = iter(args)
            for word in rest:
                letter = word[1:2]
                if not word.startswith("-") or not letter or word.startswith("--"):
                    self.fail(f"invalid PBS option `{clean(word, 60)}`")
                if letter in "fhIVxXz":
                    value = ""
                elif not (value := word[2:] or next(rest, "")):
                    self.fail(f"-{letter} needs a value")
                joined = joined or (letter == "j" and value != "n")
                self.translate(letter, value)
        if joined:
            self.log = self.log or self.error
            self.error = ""
        self.finish()

    def translate(self, letter: str, value: str) -> None:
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
                self.mark_line("log")
                self.mark_line("error")
            case "W" if value.startswith("depend="):
                kinds = {"afterok": "", "afterany": ":any", "afternotok": ":failed"}
                kinds |= {f"{kind}array": how for kind, how in kinds.items()}
                self.add_dependencies(value.removeprefix("depend="), kinds, _translate_id)
            case "v":
                self.add_variables(value, "-v")
            case "V":
                self.add_variables("ALL", "-V")
            case "h":
                self.add_field("hold")
            case "p":
                self.add_field(
                    "priority", str(max(-1000, min(1000, int(value)))) if re.fullmatch("-?[0-9]+", value) else value
                )
            case "d" | "w":
                self.folder = value
                self.warn(f"-{letter}: the job runs in its own directory; --input sends files there")
            case "j" | "S" | "k":
                pass  # stdout and stderr are always joined, and the `#!` line names the shell
            case "r":
                if value == "n":
                    self.ignore("-r n", "no-requeue")
            case "q":
                self.ignore("-q", "queue")
            case _:
                self.ignore(f"-{letter}")

    def add_resources(self, text: str) -> None:
        for part in text.split(","):
            name, _, value = part.partition("=")
            if name in ("select", "nodes"):
                chunk, *details = value.split(":")
                if "+" in value:
                    self.require_one_node("several", f"-l {name}")
                if "=" in chunk:  # `select=ncpus=4` is one chunk
                    details = [chunk, *details]
                elif chunk.isdecimal():
                    self.require_one_node(chunk, f"-l {name}")
                else:
                    self.nodes = chunk
                    self.mark_line("where")
                for detail in details:
                    self.add_resource(*detail.partition("=")[::2])
            else:
                self.add_resource(name, value)

    def add_resource(self, name: str, value: str) -> None:
        match name:
            case "ncpus" | "ppn" | "procs":
                self.cpus = self.parse_count(value, f"-l {name}")
                self.mark_line("cpus")
            case "ngpus" | "gpus":
                self.gpus = self.parse_count(value.partition(":")[0], f"-l {name}", 0)
                self.mark_line("gpus")
            case "mem" | "vmem":
                self.memory = self.memory or self.parse_size(value)
                self.mark_line("memory")
            case "pmem" | "pvmem":
                self.memory_per_cpu = self.parse_size(value)
                self.mark_line("memory")
            case "file":
                self.add_field("disk", str(self.parse_size(value)))
            case "walltime":
                parts = value.split(":")
                if len(parts) > 3 or not all(
                    re.fullmatch(r"[0-9]{1,8}(\.[0-9]+)?", other, re.ASCII) for other in parts
                ):
                    self.add_wall_time(value, 1, "PBS reads seconds, MM:SS and HH:MM:SS")
                    return
                seconds = 0
                for part in parts:
                    seconds = 60 * seconds + int(float(part))
                self.add_field("wall", f"{seconds}s")
            case "host" | "vnode":
                self.nodes = value
                self.mark_line("where")
            case "mpiprocs" | "ompthreads" | "place":
                pass  # the script decides how to divide the CPUs
            case _:
                self.ignore(f"-l {name}{f'={value}' if value else ''}")

    def translate_path(self, value: str) -> str:
        """Translate `[host:]path`, which may be a directory."""
        value = re.sub(r"^[A-Za-z0-9.-]+:", "", value)
        for names, placeholder in (("ARRAY_INDEX|ARRAYID", "index"), ("JOBID", "id"), ("JOBNAME", "name")):
            value = re.sub(rf"\$(?:PBS_(?:{names})\b|\{{PBS_(?:{names})\}})", f"{{{placeholder}}}", value)
        value = value.replace("^array_index^", "{index}")
        return f"{value}{{name}}.o{{id}}" if value.endswith("/") else value


def _translate_id(text: str) -> str:
    """`12[7].server` is 12.7."""
    match = re.fullmatch(r"([0-9]+)(?:\[([0-9]*)\])?(?:\..*)?", text, re.ASCII)
    return text if not match else f"{match[1]}.{match[2]}" if match[2] else match[1]
