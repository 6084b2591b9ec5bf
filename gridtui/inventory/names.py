"""Validate host names, and expand and fold ranges of them.

Inventories use Ansible's patterns (`web[01:20].example.net:2222`; "Adding ranges of hosts" in its inventory guide). Selections use
ClusterShell's node sets (`web[01-20]`). ClusterShell takes 30 ms to import, so it is loaded only when needed.
"""

from __future__ import annotations

import ipaddress
import re
import shlex
import string
from collections.abc import Iterable

from ..model import clean

MAX_HOSTS = 200_000
"""A pattern with more hosts is almost certainly a typo."""

_BRACKETED_PORT = re.compile(r"\[(.+)\]:([0-9]+)")
_PORT = re.compile(r"((?:[^:\[\]]|\[[^\]]*\])*):([0-9]+)")
_RANGE = r"\[(?:[a-z]:[a-z]|[0-9]+:[0-9]+)(?::[0-9]+)?\]"
_LABEL = rf"(?:\w|{_RANGE})(?:[\w-]|{_RANGE})*(?<![_-])"
_HOST = re.compile(rf"{_LABEL}(?:\.{_LABEL})*", re.IGNORECASE)
_HEX_RANGE = re.compile(r"\[[0-9a-f]+:[0-9a-f]+(?::[0-9]+)?\]", re.IGNORECASE)
_NAME = re.compile(r"[\w:][\w.:%+-]*")
_TARGET = re.compile(
    r"(?:ssh://)?(?:(?P<user>[^:/]+)(?::.*)?@)?(?:\[(?P<bracketed>[^\[\]]+)\]|(?P<host>[^@/]+?))(?::(?P<port>[0-9]{1,5}))?/?"
)
"""A destination in the syntax of ssh(1)."""
_OPTIONS = {"-l": "ansible_user", "-p": "ansible_port", "-i": "ansible_ssh_private_key_file"}


class PatternError(ValueError):
    """An invalid host pattern or name."""


def expand_pattern(pattern: str) -> tuple[list[str], int | None]:
    """Return the host names and the port of an inventory pattern. Raises PatternError.

    As in Ansible, a port is split off only if the rest looks like a host, and a descending range is empty.
    """
    host, port = _split_port(pattern)
    if not (_HOST.fullmatch(host) or _is_ipv6(host)):
        host = pattern
        port = None
    if port is not None and not 0 < port < 65536:
        raise PatternError(f"port {port} is not between 1 and 65535")
    return _expand_ranges(host) if "[" in host else [host], port


def check_name(name: str) -> str:
    """Return `name` if it is safe in terminals, file names and the command lines of ssh and rsync. Raises PatternError."""
    if _NAME.fullmatch(name) and not any(char.isdigit() and not char.isascii() for char in name):
        return name
    shown = clean(name, 80)
    if not name:
        raise PatternError("host name is empty")
    if name[0] == "-":
        raise PatternError(f"host name `{shown}` begins with `-`: programs would read it as an option")
    if "=" in name:
        raise PatternError(f"invalid host name `{shown}`; put variables after the host name on the same line")
    bad = next(
        (char for char in name if not re.match(r"[\w.:%+-]", char) or (char.isdigit() and not char.isascii())), ""
    )
    what = f"`{bad}`" if bad.isprintable() and not bad.isspace() and bad else f"character U+{ord(bad or name[0]):04X}"
    raise PatternError(f"host name `{shown}` contains {what}; only letters, digits and . _ - : % + are safe")


def mask_password(pattern: str) -> str:
    """Mask the password in `user:password@host`."""
    return clean(re.sub(r":(?!//).*@", ":...@", pattern), 80)


def ssh_syntax_hint(text: str, yaml: bool) -> str:
    """Return a hint that translates ssh syntax (`root@web1`, `web1 -p 2222`) into inventory syntax, or '' for other text."""
    if not ("@" in text or "//" in text or " -" in text):
        return ""
    words = iter(text.split())
    options: dict[str, str] = {}
    targets = []
    for word in words:
        if word[:2] in _OPTIONS:
            options[_OPTIONS[word[:2]]] = word[2:] or next(words, "")
        elif word != "ssh":
            targets.append(word)
    match = _TARGET.fullmatch(targets[0]) if len(targets) == 1 else None
    if match is None:
        return ""
    host = match["host"] or match["bracketed"]
    port = match["port"]
    if match["host"] and _is_ipv6(f"{host}:{port}"):  # `::1` has no port
        host = f"{host}:{port}"
        port = None
    variables = {"ansible_user": match["user"], "ansible_port": port, **options}
    variables = {name: value for name, value in variables.items() if value}
    try:
        for name in expand_pattern(host)[0]:
            check_name(name)
    except PatternError:
        return ""
    if not variables:
        return ""
    if yaml:
        return f"write {host}: {{{', '.join(f'{name}: {value}' for name, value in variables.items())}}}"
    return " ".join(["write", host, *(f"{name}={shlex.quote(value)}" for name, value in variables.items())])


def _split_port(pattern: str) -> tuple[str, int | None]:
    port: int | None = None
    for shape in (_BRACKETED_PORT, _PORT):
        if match := shape.fullmatch(pattern):
            pattern = match[1]
            port = int(match[2])
    return pattern, port


def _is_ipv6(host: str) -> bool:
    if ":" not in host:
        return False
    try:
        ipaddress.IPv6Address(_HEX_RANGE.sub("0", host))
    except ValueError:
        return False
    return "%" not in host


def _expand_ranges(pattern: str) -> list[str]:
    head, rest = pattern.split("[", 1)
    if "]" not in rest:
        raise PatternError(f"`{clean(pattern, 80)}`: a bracket is not closed")
    inside, tail = rest.split("]", 1)
    tails = _expand_ranges(tail) if "[" in tail else [tail]
    middles = _expand_range(inside, pattern)
    if len(middles) * len(tails) > MAX_HOSTS:
        raise PatternError(f"`{clean(pattern, 80)}` expands to more than {MAX_HOSTS:,} hosts")
    return [f"{head}{middle}{tail}" for middle in middles for tail in tails]


def _expand_range(inside: str, pattern: str) -> list[str]:
    shown = f"`[{clean(inside, 40)}]` in `{clean(pattern, 80)}`"
    bounds = inside.split(":")
    if len(bounds) not in (2, 3):
        raise PatternError(f"invalid range {shown}: write [begin:end] or [begin:end:step]")
    begin = bounds[0] or "0"
    end = bounds[1]
    if not end:
        raise PatternError(f"{shown} has no end")
    try:
        step = int(bounds[2]) if len(bounds) == 3 else 1
    except ValueError:
        step = 0
    if step < 1:
        raise PatternError(f"{shown}: the step must be a whole number above 0")
    width = 0
    if begin[0] == "0" and len(begin) > 1:
        width = len(begin)
        if width != len(end):
            raise PatternError(f"{shown}: with leading zeros, begin and end must have the same length")
    letters = string.ascii_letters
    if len(begin) == len(end) == 1 and begin in letters and end in letters:
        if letters.index(begin) > letters.index(end):
            raise PatternError(f"{shown}: begin comes after end")
        return list(letters[letters.index(begin) : letters.index(end) + 1 : step])
    if not (begin.isascii() and begin.isdigit() and end.isascii() and end.isdigit() and len(begin + end) < 40):
        raise PatternError(f"{shown}: begin and end must both be numbers, or both single letters")
    numbers = range(int(begin), int(end) + 1, step)
    if len(numbers) > MAX_HOSTS:
        raise PatternError(f"{shown} expands to more than {MAX_HOSTS:,} hosts")
    return [str(number).zfill(width) for number in numbers]


_NUMBERED = re.compile(r"([A-Za-z._-]*)(\d{1,15})([A-Za-z._-]*)", re.ASCII)
"""A name with one number in it."""
_FOLDABLE = re.compile(r"[\w.:+-]{1,255}", re.ASCII)
_BRACKET = re.compile(r"\[([^\[\]]*)\]")
_PIECE = re.compile(r"\s*([0-9]{1,15})(?:\s*-\s*([0-9]{1,15})(?:/([0-9]{1,6}))?)?\s*", re.ASCII)


class NodeSetError(ValueError):
    """An invalid node set."""


def expand_node_set(operand: str) -> list[str]:
    """Expand a node set without operators, keeping wildcards. Counts first, to reject `node[1-999999999]`. Raises NodeSetError."""
    if "[" not in operand and "]" not in operand:
        return [operand]
    outside = _BRACKET.sub("", operand)
    if "[" in outside or "]" in outside:
        raise NodeSetError("a bracket is not closed, or closed twice")
    count = 1
    for match in _BRACKET.finditer(operand):
        glued = match.start() > 0 and operand[match.start() - 1].isdigit()
        count *= sum(_count(piece, glued) for piece in match[1].split(","))
        if count > MAX_HOSTS:
            raise NodeSetError(f"expands to more than {MAX_HOSTS:,} nodes")
    if count == 0:
        raise NodeSetError("the range is empty")
    from ClusterShell.NodeSet import RESOLVER_NOGROUP, NodeSet, NodeSetException

    try:
        return [str(name) for name in NodeSet(operand, resolver=RESOLVER_NOGROUP)]
    except NodeSetException as error:
        raise NodeSetError(str(error)) from None


def fold(names: Iterable[str]) -> str:
    """Fold names into a node set such as `node[01-20],web3`. Returns '' for no names."""
    known = list(dict.fromkeys(names))
    if len(known) < 2:
        return "".join(known)
    from ClusterShell.NodeSet import RESOLVER_NOGROUP, NodeSet

    # ClusterShell accepts non-ASCII digits and treats `%` and brackets specially, so such names are not folded.
    plain = [name for name in known if _FOLDABLE.fullmatch(name)]
    odd = [name for name in known if not _FOLDABLE.fullmatch(name)]
    folded = [str(NodeSet.fromlist(_merge_ranges(plain), resolver=RESOLVER_NOGROUP))] if plain else []
    return ",".join([*folded, *odd])


def _merge_ranges(names: Iterable[str]) -> list[str]:
    """Combine names that differ in one number: ClusterShell needs 45 ms for 5,000 names, but parses one range instantly."""
    stems: dict[tuple[str, str, int], list[int]] = {}
    others: list[str] = []
    for name in names:
        if match := _NUMBERED.fullmatch(name):
            stems.setdefault((match[1], match[3], len(match[2])), []).append(int(match[2]))
        else:
            others.append(name)
    for (before, after, width), numbers in stems.items():
        numbers.sort()
        starts = [at for at in range(1, len(numbers)) if numbers[at] != numbers[at - 1] + 1]
        ends = zip([0, *starts], [*starts, len(numbers)], strict=True)
        ranges = (f"{numbers[first]:0{width}d}-{numbers[end - 1]:0{width}d}" for first, end in ends)
        others.append(f"{before}[{','.join(ranges)}]{after}")
    return others


def _count(piece: str, glued: bool) -> int:
    match = _PIECE.fullmatch(piece)
    if not match:
        raise NodeSetError(f"invalid range `{piece.strip()}`: write 1-20, 01-20 or 1-20/2")
    begin = match[1]
    end = match[2] or match[1]
    step = int(match[3] or 1)
    if step < 1:
        raise NodeSetError("the step must be above 0")
    if int(begin) > int(end):
        raise NodeSetError(f"`{piece.strip()}` counts down")
    if glued and len(begin) != len(end):
        # ClusterShell would read n1[8-11] as n[18-111].
        raise NodeSetError(f"`{piece.strip()}` follows a digit, so both ends must have the same length")
    return (int(end) - int(begin)) // step + 1
