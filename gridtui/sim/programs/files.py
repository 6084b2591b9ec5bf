"""Simulated programs for files and text. They work on the same files as the dashboard's file browser."""

from __future__ import annotations

import posixpath
import re
import stat
import time
from dataclasses import replace

from ..file_tree import (
    HOME,
    MODIFIED,
    delete_file,
    get_tree,
    is_file,
    list_below,
    list_names,
    read_attributes,
    store_file,
)
from ..large_files import find_volume
from .call import Call, NotSimulatedError, Program, ProgramError, format_size, format_table

_LEADING_NUMBER = re.compile(r"\s*(\d+(?:\.\d+)?)([KMGT]?)")
_SIZE_FACTORS = {"": 1, "K": 1 << 10, "M": 1 << 20, "G": 1 << 30, "T": 1 << 40}


def require_existing(call: Call, path: str) -> str:
    """Return the absolute form of a path. Raises ProgramError if there is no such file or directory."""
    absolute = call.resolve(path)
    tree = get_tree(call.machine)
    if absolute not in tree and not list_below(tree, absolute):
        raise ProgramError(f"{call.name}: {path}: No such file or directory")
    return absolute


def write_text(call: Call, path: str, text: str, append: bool) -> None:
    """Write to a file, as `>` and `>>` do. Raises ProgramError."""
    absolute = call.resolve(path)
    tree = get_tree(call.machine)
    if list_below(tree, absolute):
        raise ProgramError(f"{call.name}: {path}: Is a directory")
    if not list_below(tree, posixpath.dirname(absolute)):
        raise ProgramError(f"{call.name}: {path}: No such file or directory")
    old_content = tree.get(absolute, b"") if append else b""
    store_file(call.machine, absolute, old_content + text.encode(errors="replace"))


def _read_text(call: Call, paths: list[str]) -> str:
    """Return the content of these files, or the input if there are none."""
    if not paths:
        return call.stdin
    tree = get_tree(call.machine)
    text = ""
    for path in paths:
        absolute = require_existing(call, path)
        if not is_file(tree, absolute):
            raise ProgramError(f"{call.name}: {path}: Is a directory")
        text += tree[absolute].decode(errors="replace")
    return text


def _read_lines(call: Call, paths: list[str]) -> list[str]:
    return [f"{line}\n" for line in _read_text(call, paths).splitlines()]


def run_cd(call: Call) -> str:
    _, paths = call.parse()
    path = paths[0] if paths else HOME
    absolute = require_existing(call, path)
    if is_file(get_tree(call.machine), absolute):
        raise ProgramError(f"cd: {path}: Not a directory")
    call.session.directory = absolute
    return ""


def run_ls(call: Call) -> str:
    options, paths = call.parse("1aAhl")
    tree = get_tree(call.machine)
    shows_hidden = "-a" in options or "-A" in options
    listings = []
    for path in paths or ["."]:
        absolute = require_existing(call, path)
        if is_file(tree, absolute):
            listings.append(_format_listing(tree, {path: absolute}, options))
            continue
        names = [name for name in list_names(tree, absolute) if shows_hidden or not name.startswith(".")]
        heading = f"{path}:\n" if len(paths) > 1 else ""
        entries = {name: posixpath.join(absolute, name) for name in names}
        listings.append(heading + _format_listing(tree, entries, options))
    return "".join(listings)


def _format_listing(tree: dict[str, bytes], entries: dict[str, str], options: dict[str, str]) -> str:
    """Return the lines of `ls`. `entries` has the absolute path for each name that is shown."""
    if "-l" not in options:
        return "".join(f"{name}\n" for name in entries)
    date = time.strftime("%b %d %Y", time.gmtime(MODIFIED))
    rows = []
    for name, path in entries.items():
        mode, size, owner = read_attributes(tree, path)
        size_text = format_size(size) if "-h" in options else size
        rows.append((stat.filemode(mode), owner, owner, size_text, date, name))
    return format_table(rows, right_aligned=range(3, 4))


def run_du(call: Call) -> str:
    options, paths = call.parse("d:hsx", "max-depth=")
    depth = "0" if "-s" in options else options.get("-d") or options.get("--max-depth", "99")
    lines = []
    for path in paths or ["."]:
        start = require_existing(call, path)
        sizes = _sum_directories(call, start, call.parse_count(depth), is_one_volume="-x" in options)
        for below_start, size in sorted(sizes.items(), reverse=True):
            size_text = format_size(size) if "-h" in options else size // 1024
            shown_path = posixpath.join(path, below_start) if below_start else path
            lines.append(f"{size_text}\t{shown_path}\n")
    return "".join(lines)


def _sum_directories(call: Call, start: str, depth: int, is_one_volume: bool) -> dict[str, int]:
    """Return the bytes in `start` and in its directories down to `depth`, by their paths relative to `start`."""
    machine = call.machine
    tree = get_tree(machine)
    if is_file(tree, start):
        return {"": read_attributes(tree, start).size}
    sizes = {"": 0}
    for path in list_below(tree, start):
        if is_one_volume and find_volume(machine, path) != find_volume(machine, start):
            continue
        *directories, _name = path.removeprefix(start).lstrip("/").split("/")
        for level in range(min(depth, len(directories)) + 1):
            directory = "/".join(directories[:level])
            sizes[directory] = sizes.get(directory, 0) + read_attributes(tree, path).size
    return sizes


def run_touch(call: Call) -> str:
    _, paths = call.parse()
    tree = get_tree(call.machine)
    for path in paths:
        absolute = call.resolve(path)
        if absolute not in tree and not list_below(tree, absolute):
            write_text(call, path, "", append=False)
    return ""


def run_mkdir(call: Call) -> str:
    _, paths = call.parse("p")
    tree = get_tree(call.machine)
    for path in paths:
        absolute = call.resolve(path)
        if is_file(tree, absolute):
            raise ProgramError(f"mkdir: {path}: File exists")
        tree[absolute.rstrip("/") + "/"] = b""
    return ""


def run_rm(call: Call) -> str:
    options, paths = call.parse("frR")
    tree = get_tree(call.machine)
    for path in paths:
        absolute = call.resolve(path) if "-f" in options else require_existing(call, path)
        if absolute == "/":
            raise ProgramError("rm: it is dangerous to operate recursively on '/'")
        contents = list_below(tree, absolute)
        if contents and not options.keys() & {"-r", "-R"}:
            raise ProgramError(f"rm: {path}: Is a directory")
        if not contents and absolute not in tree:
            continue
        for entry in contents or [absolute]:
            delete_file(call.machine, entry)
        for emptied_directory in list_below(tree, absolute):  # `delete_file` has kept these
            del tree[emptied_directory]
        tree[posixpath.dirname(absolute).rstrip("/") + "/"] = b""
    return ""


def run_head_or_tail(call: Call) -> str:
    arguments = [re.sub(r"^-(?=\d)", "-n", argument) for argument in call.arguments]  # `-5` means `-n5`
    options, paths = replace(call, arguments=arguments).parse("n:")
    count = call.parse_count(options.get("-n", "10"))
    lines = _read_lines(call, paths)
    if call.name == "head":
        return "".join(lines[:count])
    return "".join(lines[max(0, len(lines) - count) :])


def run_grep(call: Call) -> str:
    """Search for plain text. `^` and `$` work, and with `-E` also `|`, but no other regular expressions."""
    options, operands = call.parse("cEFivw")
    if not operands:
        raise NotSimulatedError
    pattern, *paths = operands
    alternatives = pattern.split("|") if "-E" in options else [pattern]
    translate = re.escape if "-F" in options else _translate_pattern
    expression = "|".join(translate(alternative) for alternative in alternatives)
    if "-w" in options:
        expression = rf"\b(?:{expression})\b"
    search = re.compile(expression, re.IGNORECASE if "-i" in options else 0).search

    wants_match = "-v" not in options
    lines = [line for line in _read_lines(call, paths) if bool(search(line)) == wants_match]
    output = f"{len(lines)}\n" if "-c" in options else "".join(lines)
    if not lines:
        raise ProgramError(output=output)
    return output


def _translate_pattern(pattern: str) -> str:
    """Return the regular expression for a text with optional anchors. Others could keep the simulator busy for ever."""
    text = pattern.removeprefix("^").removesuffix("$")
    if any(character in text for character in "*+?[(\\"):
        raise NotSimulatedError
    start = "^" if pattern.startswith("^") else ""
    end = "$" if pattern.endswith("$") else ""
    return start + re.escape(text) + end


def run_sort(call: Call) -> str:
    options, paths = call.parse("hnr")
    lines = _read_lines(call, paths)
    is_numeric = "-h" in options or "-n" in options
    return "".join(sorted(lines, key=_read_leading_number if is_numeric else str, reverse="-r" in options))


def _read_leading_number(line: str) -> float:
    match = _LEADING_NUMBER.match(line)
    return float(match[1]) * _SIZE_FACTORS[match[2]] if match else 0.0


def run_wc(call: Call) -> str:
    options, paths = call.parse("l")
    if not options:
        raise NotSimulatedError
    return f"{len(_read_lines(call, paths))}\n"


def run_cat(call: Call) -> str:
    _, paths = call.parse()
    return _read_text(call, paths)


PROGRAMS: dict[str, Program] = {
    "cat": run_cat,
    "cd": run_cd,
    "du": run_du,
    "grep": run_grep,
    "head": run_head_or_tail,
    "ls": run_ls,
    "mkdir": run_mkdir,
    "pwd": lambda call: f"{call.session.directory}\n",
    "rm": run_rm,
    "sort": run_sort,
    "tail": run_head_or_tail,
    "touch": run_touch,
    "wc": run_wc,
}
