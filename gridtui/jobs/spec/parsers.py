"""Parse and format single field values: numbers, names, labels, variables, paths, mounts, sandbox levels.

Invalid input raises UsageError. Local paths are made absolute. Durations and sizes are in `gridtui.model.amounts`.

`clean(text, limit)` replaces unprintable characters and cuts the text at the limit. So `clean(text, limit) == text`
tests that a text is printable and not too long.
"""

from __future__ import annotations

import difflib
import os
import re
import shlex
from collections.abc import Collection, Mapping
from pathlib import Path, PurePosixPath

from ...errors import UsageError
from ...model import amounts, clean
from ..model import VARIABLE_NAME, Hours, Input, Mount, SandboxLevel, Verification
from . import script

_NAME = re.compile(r"[^\s/.~-][^/]{0,99}")
"""Up to 100 characters without `/`. The first is no white space, `.`, `~` or `-`."""
_LABEL = re.compile(r"[A-Za-z_][A-Za-z0-9_./-]{0,62}", re.ASCII)
"""The name of a label or licence, such as `team` or `example.org/stage`."""
_ENGINE_OPTION = re.compile(r"\+?\w[\w./-]{0,399}", re.ASCII)
"""The name of an engine option, such as `partition` or HTCondor's `+ProjectName`."""
_GPU_FRACTION = re.compile(r"0?\.(0[1-9]|[1-9][0-9]?)[0-9]?")
"""From 0.01 to 0.999, with up to three decimals. The leading zero is optional."""
_GPU_ID = re.compile(r"(amd|[1-9]?[0-9]:)?[1-9]?[0-9]")
"""Matches `0`, `amd0` and `1:3`."""
_PLACEHOLDERS = ("id", "number", "index", "name")
_NOT_TEXT = re.compile("[\0\udc80-\udcff]")
"""NUL, or a byte that could not be decoded."""
MAX_REQUIREMENTS_BYTES = 4_000_000
MAX_SECONDS = 10 * 365 * 86400
"""Ten years. A longer duration is a typo."""


def parse_hours(text: str) -> Hours:
    """Parse a daily period such as `22:00-06:00`."""
    return Hours(*amounts.parse_hours(text))


def parse_cpus(text: str) -> float:
    """Parse a positive number of CPUs with up to three decimals: `4` or `0.5`."""
    match = re.fullmatch(r"[0-9]{1,5}|[0-9]{0,5}\.[0-9]{1,3}", text.strip(), re.ASCII)
    if not match or not float(match[0]):
        raise UsageError(f"invalid number of CPUs {quote_input(text)}", hint="try `4`, or `0.5` for half of one")
    return float(match[0])


def parse_gpus(text: str) -> float:
    """Parse a whole number of GPUs, or a part of one: `2` or `0.25`."""
    if "." not in text:
        return parse_integer(text, minimum=0, maximum=1024)
    if not _GPU_FRACTION.fullmatch(text.strip()):
        raise UsageError(
            f"invalid number of GPUs {quote_input(text)}", hint="try `2`, or a part of one from `0.01` to `0.99`"
        )
    return float(text)


def parse_gpu_ids(text: str) -> str:
    """Check a list of GPUs such as `0, 2`, and return it without spaces and duplicates."""
    ids = [part.strip() for part in text.split(",")]
    if not all(_GPU_ID.fullmatch(id) for id in ids):
        raise UsageError(
            f"invalid GPU {quote_input(text)}", hint="use the column GPU of `gridtui gpus`: `0,2`, `amd0` or `1:3`"
        )
    return ",".join(dict.fromkeys(ids))


def parse_verification(text: str) -> Verification:
    """Parse `2` (two results must agree) or `2/3` (in at most three runs)."""
    match = re.fullmatch(r"([0-9]{1,3})(?:\s*/\s*([1-9][0-9]{0,2}))?", text.strip(), re.ASCII)
    if not match:
        raise UsageError(f"invalid verification {quote_input(text)}", hint="try `2` or `2/3`")
    quorum, runs = match.groups()
    return Verification(quorum=int(quorum), runs=int(runs or 0))  # 0 stands for the default


def format_verification(rule: Verification) -> str:
    return f"{rule.quorum}/{rule.runs}" if rule.runs else str(rule.quorum)


def parse_percentage(text: str) -> float:
    """Parse `10%` into 0.1."""
    match = re.fullmatch(r"([0-9]{1,3}(?:\.[0-9]{1,3})?) ?%", text.strip(), re.ASCII)
    if not match or not 0 < float(match[1]) <= 100:
        raise UsageError(f"invalid percentage {quote_input(text)}", hint="try `10%`")
    return float(match[1]) / 100


def parse_load(text: str) -> float:
    """Parse a load per core, such as `0.3`."""
    match = re.fullmatch(r"[0-9]{1,4}(?:\.[0-9]{1,3})?", text.strip(), re.ASCII)
    if not match:
        raise UsageError(f"invalid load {quote_input(text)}", hint="try `0.3`: the load per core")
    return float(match[0])


def parse_integer(text: str, minimum: int, maximum: int) -> int:
    text = text.strip()
    if not re.fullmatch(r"[+-]?[0-9]{1,9}", text, re.ASCII) or not minimum <= int(text) <= maximum:
        raise UsageError(f"invalid number {quote_input(text)}: write a whole number from {minimum} to {maximum}")
    return int(text)


def parse_name(text: str) -> str:
    """Parse a job name. It becomes part of directory names, so it must not contain `/` or start with a dot."""
    text = text.strip()
    if not _NAME.fullmatch(text) or clean(text) != text:
        raise UsageError(
            f"invalid job name {quote_input(text)}",
            hint="use up to 100 printable characters, without `/` and not starting with `.`, `-` or `~`",
        )
    return text


_SHELL_PREFIXES = frozenset(
    ("!", "do", "then", "else", "if", "elif", "while", "until", "time", "exec", "env", "nice", "nohup")
)
"""Words that stand before the program of a shell command."""
_SETUP_COMMANDS = frozenset(
    (
        "case",
        "cd",
        "conda",
        "done",
        "esac",
        "export",
        "fi",
        "for",
        "module",
        "set",
        "source",
        "test",
        "trap",
        "true",
        "ulimit",
        "umask",
    )
)
"""First words of shell commands that only prepare the real work."""
_SETUP_SYMBOLS = re.compile(r"[.:[]+")
"""The same for the commands `.`, `:`, `[` and `[[`."""
_ASSIGNMENT_OR_REDIRECTION = re.compile(
    r"""
      (?<![\w-]) \w+ =                 # NAME=, but not --option=
      (?: "[^"]*" | '[^']*'            # its value has quoted text,
        | \$\(+ [^)]* \)+              # substitutions such as $(date),
        | [^\s;&|]                     # and plain characters
      )*
    | \d* [<>]+ &? \s* [^\s;&|]*       # > out.txt or 2>&1
    """,
    re.VERBOSE,
)
_COMMAND_SEPARATOR = re.compile(r"[;&|(){}`\n]")
_INTERPRETER_AND_SCRIPT = re.compile(r"(\S*/)?(python[0-9.]*|bash|sh|Rscript|julia|node|perl) \S+\.\w+")
"""Matches `python3 train.py` and `/bin/sh run.sh`."""


def suggest_name(text: str) -> str:
    """Derive a job name from a script or command; empty if that name would be invalid."""
    try:
        return parse_name(PurePosixPath(text).name)
    except UsageError:
        return ""


def suggest_command_name(command: str) -> str:
    """Derive a job name from the first real program in shell text: `train.py` for `cd src; N=4 python3 train.py`."""
    text = _ASSIGNMENT_OR_REDIRECTION.sub(" ", command[:1000])
    first_program = ""  # the fallback, if all commands are only preparations
    for simple_command in _COMMAND_SEPARATOR.split(text):
        words = [word.strip("\"'") for word in simple_command.split() if word not in _SHELL_PREFIXES]
        if not words:
            continue
        program = words[0]
        if program in _SETUP_COMMANDS or _SETUP_SYMBOLS.fullmatch(program):
            first_program = first_program or program
        elif _INTERPRETER_AND_SCRIPT.fullmatch(" ".join(words[:2])):
            return suggest_name(words[1])
        else:
            return suggest_name(program)
    return suggest_name(first_program)


def parse_label(text: str) -> tuple[str, str]:
    """Parse `KEY=VALUE`."""
    key, equals, value = text.partition("=")
    if not equals:
        raise UsageError(f"invalid label {quote_input(text)}", hint="write KEY=VALUE")
    return check_label(key.strip(), value)


def check_label(key: str, value: str) -> tuple[str, str]:
    """Return the name and value of a label unchanged, or raise UsageError if one is invalid."""
    if not _LABEL.fullmatch(key):
        raise UsageError(
            f"invalid label name {quote_input(key)}",
            hint="use letters, digits, `_`, `.`, `-` and `/`, starting with a letter",
        )
    if len(value) > 256 or clean(value) != value:
        raise UsageError(f"invalid value for label {key}: use up to 256 printable characters")
    return key, value


def parse_variable(text: str, environ: Mapping[str, str]) -> tuple[str, str]:
    """Parse `NAME=VALUE`, or `NAME` with the value from `environ`."""
    key, equals, value = text.partition("=")
    if equals:
        return check_variable(key, value)
    key, _ = check_variable(key, value="")  # an invalid name is reported before a missing variable
    if key not in environ:
        raise UsageError(f"the variable {key} is not set on this machine", hint=f"write {key}=VALUE")
    return check_variable(key, environ[key])


def check_variable(key: str, value: str) -> tuple[str, str]:
    """Return the name and value of an environment variable unchanged, or raise UsageError if a job cannot get it."""
    if not VARIABLE_NAME.fullmatch(key):
        raise UsageError(f"invalid variable name {quote_input(key)}")
    if key.startswith("GRIDTUI_"):
        raise UsageError(f"cannot set {key}", hint="names that start with GRIDTUI_ are reserved")
    if "\0" in value:
        raise UsageError(f"the variable {key} contains a NUL character")
    return key, value


def parse_licence(text: str) -> tuple[str, int]:
    """Parse `NAME=N`, or `NAME` for one unit."""
    key, _, count = text.partition("=")
    if not _LABEL.fullmatch(key.strip()):
        raise UsageError(f"invalid licence {quote_input(text)}", hint="write NAME or NAME=2")
    return key.strip(), parse_integer(count or "1", minimum=1, maximum=1_000_000)


def parse_engine(text: str, what: str = "engine") -> str:
    """Parse the name of an engine. Only the syntax is checked, because plug-ins add names.

    `what` is how the error calls the text.
    """
    if not re.fullmatch(r"\w[\w.-]{0,62}", text.strip(), re.ASCII):
        raise UsageError(f"invalid {what} {quote_input(text)}", hint="try ssh, slurm, htcondor or kubernetes")
    return text.strip()


def parse_engine_option(text: str) -> tuple[str, str]:
    """Parse `KEY=VALUE`, or `KEY` for an empty value."""
    key, _, value = text.partition("=")
    return check_engine_option(key.strip(), value)


def check_engine_option(key: str, value: str) -> tuple[str, str]:
    """Return the name and value of an engine option unchanged, or raise UsageError if one is invalid."""
    if not _ENGINE_OPTION.fullmatch(key):
        raise UsageError(
            f"invalid engine option {quote_input(key)}", hint="write KEY=VALUE or KEY, without leading dashes"
        )
    if len(value) > 4096 or clean(value, limit=4096) != value:
        raise UsageError(f"invalid value for engine option {key}: use up to 4,096 printable characters")
    return key, value


def quote_argument(text: str, parameters: Collection[str]) -> str:
    """Quote a script argument for the node's shell, which expands only `$GRIDTUI_*` and grid parameters in it.

    For example, with the parameter `lr`, `rate $lr` becomes `'rate '"${lr}"`.
    """
    if not text:
        return "''"
    names = "|".join(["GRIDTUI_[A-Z]+", *parameters])
    variable = re.compile(rf"\$(?:({names})\b|\{{({names})\}})")  # $NAME or ${NAME}

    quoted = ""
    position = 0
    for match in variable.finditer(text):
        if match.start() > position:
            quoted += shlex.quote(text[position : match.start()])
        name = match[1] or match[2]
        quoted += '"${' + name + '}"'
        position = match.end()
    if position < len(text):
        quoted += shlex.quote(text[position:])
    return quoted


def parse_input(text: str, folder: Path) -> Input:
    """Parse `PATH` or `PATH:NAME`, where NAME is what the file is called in the job's directory.

    The path is relative to `folder`, and need not exist yet.
    """
    path, colon, inside = text.rpartition(":")
    if not colon:
        path = text
        inside = ""
    if not path:
        raise UsageError(f"invalid input {quote_input(text)}", hint="write PATH or PATH:NAME")
    source = make_absolute(path, folder)
    return Input(str(source), _parse_relative_path(inside or source.name, what="input name"))


def read_requirements(text: str, folder: Path) -> str:
    """Return the Python requirements in the file named `text`: a requirements.txt, uv.lock or pyproject.toml."""
    path = make_absolute(text, folder)
    if path.name in ("uv.lock", "pyproject.toml") and path.is_file():
        from ..workspaces.uv import export_requirements

        return export_requirements(path)
    requirements = script.decode_text(script.read_option_file(path, MAX_REQUIREMENTS_BYTES, what="the requirements"))
    if _NOT_TEXT.search(requirements):
        raise UsageError(f"cannot read the requirements {quote_input(text)}: it is not UTF-8")
    return requirements


def parse_pattern(text: str) -> str:
    """Check and normalise a pattern for files in the job's directory, such as `out/**/*.png` (`staging.patterns`)."""
    parts = _parse_relative_path(text, what="output pattern").split("/")
    if any("**" in part and part != "**" for part in parts):
        raise UsageError(f"invalid output pattern {quote_input(text)}", hint="`**` must stand alone between slashes")
    return "/".join(parts)


def _parse_relative_path(text: str, what: str) -> str:
    """Check and normalise a path inside the job directory. `what` is how the error calls the path."""
    parts = PurePosixPath(text).parts
    is_inside = bool(parts) and not text.startswith(("/", "~")) and ".." not in parts
    is_printable = clean(text) == text
    if not is_inside or not is_printable or len(text) > 1000:
        raise UsageError(
            f"invalid {what} {quote_input(text)}",
            hint="use a printable path relative to the job directory, without `..`",
        )
    return str(PurePosixPath(*parts))


def parse_destination(text: str, folder: Path, what: str = "directory") -> str:
    """Parse the path of `--into` or `--log` and check its placeholders, such as `{id}`.

    `what` is "directory" or "file", for the error message.
    """
    if not text.strip() or clean(text, 4097) != text:
        raise UsageError(f"invalid output {what} {quote_input(text)}")
    path = make_absolute(text, folder)
    # Braces in the name of an existing directory are no placeholders.
    new_part = path.relative_to(_find_existing_directory(path))
    for placeholder in re.findall(r"\{([^{}]*)\}", str(new_part)):
        if placeholder not in _PLACEHOLDERS:
            near = difflib.get_close_matches(placeholder, _PLACEHOLDERS, n=1)
            hint = f"did you mean {{{near[0]}}}?" if near else "choose from {id}, {number}, {index} and {name}"
            raise UsageError(f"unknown placeholder `{{{clean(placeholder, 40)}}}`", hint=hint)
    return str(path)


def _find_existing_directory(path: Path) -> Path:
    """Return the longest beginning of an absolute path that is a directory."""
    for candidate in (path, *path.parents):
        if os.path.isdir(candidate):
            return candidate
    return Path(path.anchor)


def parse_mount(text: str) -> Mount:
    """Parse `PATH[:INSIDE][:rw]`: a node's directory, where it appears in the sandbox, and whether it is writable.

    The mount's `inside` is empty if it is the same as the path.
    """
    path, *rest = text.split(":")
    writable = False
    if rest and rest[-1] in ("rw", "ro"):
        writable = rest.pop() == "rw"
    inside = rest.pop() if rest else ""
    if rest or not _is_mount_path(path) or not _is_mount_path(inside or path):
        raise UsageError(
            f"invalid mount {quote_input(text)}",
            hint="write PATH, PATH:INSIDE or PATH:INSIDE:rw with absolute paths",
        )
    return Mount(path, inside="" if inside == path else inside, writable=writable)


def _is_mount_path(path: str) -> bool:
    """Whether a path is absolute, printable and without `..`."""
    return path.startswith("/") and ".." not in PurePosixPath(path).parts and clean(path) == path


def format_mount(mount: Mount) -> str:
    """Format a mount as `PATH[:INSIDE][:rw]`."""
    parts = [mount.path]
    if mount.inside:
        parts.append(mount.inside)
    if mount.writable:
        parts.append("rw")
    return ":".join(parts)


def parse_sandbox(text: str) -> tuple[SandboxLevel, SandboxLevel]:
    """Parse a choice of sandboxes into the weakest and the strongest level that it allows.

    The forms are `bwrap` (exactly that), `bwrap+` (that or stronger), `plain-bwrap` (a range) and `any`.
    """
    word = text.strip().lower()
    if word == "any":
        return SandboxLevel.PLAIN, SandboxLevel.CONTAINER
    first, dash, last = word.partition("-")
    least = _parse_level(first.removesuffix("+"), text)
    if dash:
        most = _parse_level(last, text)
        if most < least or first.endswith("+"):
            raise UsageError(
                f"invalid sandbox range {quote_input(text)}", hint="write plain-bwrap: the weaker one first"
            )
        return least, most
    if word.endswith("+"):
        return least, SandboxLevel.CONTAINER
    return least, least


def _parse_level(word: str, text: str) -> SandboxLevel:
    """Return the sandbox level named `word`. `text` is the user's whole input, for the error message."""
    levels = {level.word: level for level in SandboxLevel}
    if word not in levels:
        near = difflib.get_close_matches(word, levels, n=1)
        if near:
            hint = f"did you mean {near[0]}?"
        else:
            choices = ", ".join(levels)
            hint = f"choose from {choices}; `bwrap+` means bwrap or stronger"
        raise UsageError(f"unknown sandbox level {quote_input(text)}", hint=hint)
    return levels[word]


def format_sandbox(least: SandboxLevel, most: SandboxLevel) -> str:
    """Format the weakest and the strongest level as `parse_sandbox` reads them. PLAIN to CONTAINER are all levels."""
    if (least, most) == (SandboxLevel.PLAIN, SandboxLevel.CONTAINER):
        return "any"
    if most is SandboxLevel.CONTAINER:
        return f"{least.word}+"
    return least.word if least is most else f"{least.word}-{most.word}"


def make_absolute(text: str, folder: Path) -> Path:
    """Make a path absolute from `folder`, resolving `~` and `..`."""
    try:
        path = folder / Path(text).expanduser()
    except RuntimeError:
        raise UsageError(f"unknown home directory in {quote_input(text)}") from None
    # Only the file system can resolve `..`: `link/..` is not the directory that contains the link.
    return path.resolve() if ".." in path.parts else Path(os.path.normpath(path))


def quote_input(text: str) -> str:
    """Quote user input for a message."""
    return f"`{clean(text, 60)}`"


def format_hours(value: Hours) -> str:
    """Format a daily period as `22:00-06:00`. `value` has minutes since midnight."""
    return "-".join(f"{minute // 60:02}:{minute % 60:02}" for minute in (value.begin, value.end))
