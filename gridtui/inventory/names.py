"""Validate host names, and expand and fold ranges of them.

Inventories use Ansible's *patterns* (`web[01:20].example.net:2222`; "Adding ranges of hosts" in its inventory guide).
Selections use ClusterShell's *node sets* (`web[01-20]`). To *fold* names is to write them as a node set. ClusterShell
takes 30 ms to import, so it is loaded only when needed.
"""

from __future__ import annotations

import ipaddress
import re
import shlex
import string
from collections.abc import Iterable, Iterator

from ..model import clean

MAX_HOSTS = 200_000
"""A pattern with more hosts is almost certainly a typo."""

_BRACKETED_HOST_AND_PORT = re.compile(r"\[(?P<host>.+)\]:(?P<port>[0-9]+)")
"""`[2001:db8::1]:2222`."""
_HOST_AND_PORT = re.compile(r"(?P<host>(?:[^:\[\]]|\[[^\]]*\])*):(?P<port>[0-9]+)")
"""`web[1:3]:2222`. The host has colons only inside brackets."""
_RANGE = r"\[(?:[a-z]:[a-z]|[0-9]+:[0-9]+)(?::[0-9]+)?\]"
"""`[a:f]`, `[01:20]` or `[1:20:2]`."""
_LABEL = rf"(?:\w|{_RANGE})(?:[\w-]|{_RANGE})*(?<![_-])"
"""One of the parts between the dots of a host name. It may contain ranges."""
_HOST = re.compile(rf"{_LABEL}(?:\.{_LABEL})*", re.IGNORECASE)
_HEX_RANGE = re.compile(r"\[[0-9a-f]+:[0-9a-f]+(?::[0-9]+)?\]", re.IGNORECASE)
"""A range in an IPv6 address, such as `[a:ff]`."""
_MAX_RANGE_DIGITS = 39
"""In the begin and the end of a range together."""
_SAFE_NAME = re.compile(r"[\w:][\w.:%+-]*")
_SAFE_CHARACTER = r"[\w.:%+-]"
_SSH_DESTINATION = re.compile(
    r"(?:ssh://)?"
    r"(?:(?P<user>[^:/]+)(?::.*)?@)?"
    r"(?:\[(?P<bracketed>[^\[\]]+)\]|(?P<host>[^@/]+?))"
    r"(?::(?P<port>[0-9]{1,5}))?/?"
)
"""A destination in the syntax of ssh(1): `[ssh://][USER[:PASSWORD]@]HOST[:PORT]`."""
_SSH_OPTIONS = {"-l": "ansible_user", "-p": "ansible_port", "-i": "ansible_ssh_private_key_file"}
"""Options of ssh, with the variables that replace them."""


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

    names = _expand_ranges(host) if "[" in host else [host]
    return names, port


def check_name(name: str) -> str:
    """Return `name` if it is safe in terminals, file names and the arguments of ssh and rsync. Raises PatternError."""
    if _SAFE_NAME.fullmatch(name) and not any(map(_is_foreign_digit, name)):
        return name

    shown = clean(name, 80)
    if not name:
        raise PatternError("host name is empty")
    if name[0] == "-":
        raise PatternError(f"host name `{shown}` begins with `-`: programs would read it as an option")
    if "=" in name:
        raise PatternError(f"invalid host name `{shown}`; put variables after the host name on the same line")
    character = _describe_unsafe_character(name)
    raise PatternError(f"host name `{shown}` contains {character}; only letters, digits and . _ - : % + are safe")


def _is_foreign_digit(char: str) -> bool:
    """Whether this is a digit other than 0 to 9, such as `²`."""
    return char.isdigit() and not char.isascii()


def _describe_unsafe_character(name: str) -> str:
    """Describe the character that makes a name unsafe: the character itself if it is visible, or else its code."""
    for char in name:
        if re.match(_SAFE_CHARACTER, char) and not _is_foreign_digit(char):
            continue
        is_visible = char.isprintable() and not char.isspace()
        return f"`{char}`" if is_visible else f"character U+{ord(char):04X}"
    # All characters are allowed, but the first one, such as `.`, may not begin a name.
    return f"character U+{ord(name[0]):04X}"


def mask_password(pattern: str) -> str:
    """Mask the password in `user:password@host`."""
    masked = re.sub(r":(?!//).*@", ":...@", pattern)  # the colon of `ssh://` does not begin a password
    return clean(masked, 80)


def ssh_syntax_hint(text: str, yaml: bool) -> str:
    """Return a hint on how to write `root@web1` or `web1 -p 2222` in an inventory. '' for other text.

    The hint is in the syntax of YAML if `yaml` is true, and otherwise in that of INI: `write web1 ansible_user=root`.
    """
    may_be_ssh_syntax = "@" in text or "//" in text or " -" in text
    if not may_be_ssh_syntax:
        return ""
    host, variables = _parse_ssh_syntax(text)
    if not variables or not _is_valid_pattern(host):
        return ""

    if yaml:
        pairs = ", ".join(f"{name}: {value}" for name, value in variables.items())
        return f"write {host}: {{{pairs}}}"
    assignments = " ".join(f"{name}={shlex.quote(value)}" for name, value in variables.items())
    return f"write {host} {assignments}"


def _parse_ssh_syntax(text: str) -> tuple[str, dict[str, str]]:
    """Parse arguments of ssh into a host and its variables. Both are empty unless there is exactly one destination."""
    options: dict[str, str] = {}
    destinations = []
    words = iter(text.split())
    for word in words:
        variable = _SSH_OPTIONS.get(word[:2])
        if variable:
            options[variable] = word[2:] or next(words, "")  # `-p22` or `-p 22`
        elif word != "ssh":
            destinations.append(word)

    match = _SSH_DESTINATION.fullmatch(destinations[0]) if len(destinations) == 1 else None
    if match is None:
        return "", {}
    host = match["host"] or match["bracketed"]
    port = match["port"]
    # Without brackets, the pattern takes the end of an IPv6 address for a port, such as the 1 of `::1`. Undo that.
    if port and not match["bracketed"] and _is_ipv6(f"{host}:{port}"):
        host = f"{host}:{port}"
        port = None

    variables = {"ansible_user": match["user"], "ansible_port": port, **options}
    return host, {name: value for name, value in variables.items() if value}


def _is_valid_pattern(pattern: str) -> bool:
    try:
        names, _ = expand_pattern(pattern)
        for name in names:
            check_name(name)
    except PatternError:
        return False
    return True


def _split_port(pattern: str) -> tuple[str, int | None]:
    """Split `[host]:port` or `host:port` into the host and the port.

    Like Ansible, this applies both forms, one after the other. So `[web:22]:33` gives the host `web` and the port 22.
    """
    host = pattern
    port: int | None = None
    for form in (_BRACKETED_HOST_AND_PORT, _HOST_AND_PORT):
        if match := form.fullmatch(host):
            host = match["host"]
            port = int(match["port"])
    return host, port


def _is_ipv6(host: str) -> bool:
    """Whether this is an IPv6 address, which may contain ranges but no zone (`%eth0`)."""
    if ":" not in host:
        return False
    try:
        ipaddress.IPv6Address(_HEX_RANGE.sub("0", host))
    except ValueError:
        return False
    return "%" not in host


def _expand_ranges(pattern: str) -> list[str]:
    """Expand all ranges in a pattern that has at least one: `a[1:2][x:y]` gives a1x, a1y, a2x and a2y."""
    head, rest = pattern.split("[", 1)
    if "]" not in rest:
        raise PatternError(f"`{clean(pattern, 80)}`: a bracket is not closed")
    inside, tail = rest.split("]", 1)

    tails = _expand_ranges(tail) if "[" in tail else [tail]
    middles = _expand_range(inside, pattern)
    if len(middles) * len(tails) > MAX_HOSTS:
        raise PatternError(f"`{clean(pattern, 80)}` expands to more than {MAX_HOSTS:,} hosts")
    return [f"{head}{middle}{ending}" for middle in middles for ending in tails]


def _expand_range(inside: str, pattern: str) -> list[str]:
    """Expand what is `inside` one pair of brackets, such as `01:20`, `a:f` or `1:9:2`. `pattern` is for messages."""
    shown = f"`[{clean(inside, 40)}]` in `{clean(pattern, 80)}`"
    begin, end, step = _parse_range(inside, shown)

    has_leading_zeros = begin.startswith("0") and len(begin) > 1
    if has_leading_zeros and len(begin) != len(end):
        raise PatternError(f"{shown}: with leading zeros, begin and end must have the same length")

    letters = string.ascii_letters
    if len(begin) == len(end) == 1 and begin in letters and end in letters:
        first = letters.index(begin)
        last = letters.index(end)
        if first > last:
            raise PatternError(f"{shown}: begin comes after end")
        return list(letters[first : last + 1 : step])

    digits = begin + end
    if not digits.isascii() or not digits.isdigit() or len(digits) > _MAX_RANGE_DIGITS:
        raise PatternError(f"{shown}: begin and end must both be numbers, or both single letters")
    numbers = range(int(begin), int(end) + 1, step)
    if len(numbers) > MAX_HOSTS:
        raise PatternError(f"{shown} expands to more than {MAX_HOSTS:,} hosts")
    width = len(begin) if has_leading_zeros else 0
    return [str(number).zfill(width) for number in numbers]


def _parse_range(inside: str, shown: str) -> tuple[str, str, int]:
    """Split `begin:end` or `begin:end:step`. An empty begin is 0. `shown` describes the range in messages."""
    parts = inside.split(":")
    if len(parts) == 2:
        parts.append("1")
    if len(parts) != 3:
        raise PatternError(f"invalid range {shown}: write [begin:end] or [begin:end:step]")

    begin, end, step_text = parts
    if not end:
        raise PatternError(f"{shown} has no end")
    try:
        step = int(step_text)
    except ValueError:
        step = 0  # gets the error below
    if step < 1:
        raise PatternError(f"{shown}: the step must be a whole number above 0")
    return begin or "0", end, step


_NUMBERED = re.compile(r"([A-Za-z._-]*)(\d{1,15})([A-Za-z._-]*)", re.ASCII)
"""A name with one number in it. The groups are the text before the number, the number, and the text after it."""
_FOLDABLE = re.compile(r"[\w.:+-]{1,255}", re.ASCII)
_BRACKET = re.compile(r"\[([^\[\]]*)\]")
_NODE_SET_RANGE = re.compile(
    r"\s*(?P<begin>[0-9]{1,15})(?:\s*-\s*(?P<end>[0-9]{1,15})(?:/(?P<step>[0-9]{1,6}))?)?\s*", re.ASCII
)
"""`7`, `1-20` or `1-20/2`. The brackets of a node set contain a list of these."""


class NodeSetError(ValueError):
    """An invalid node set."""


def expand_node_set(operand: str) -> list[str]:
    """Expand a node set without operators, such as `web[1-3,7]`. Wildcards stay. Raises NodeSetError."""
    if "[" not in operand and "]" not in operand:
        return [operand]
    outside = _BRACKET.sub("", operand)
    if "[" in outside or "]" in outside:
        raise NodeSetError("a bracket is not closed, or closed twice")

    # Count first, so that `node[1-999999999]` is rejected before it fills the memory.
    count = 1
    for match in _BRACKET.finditer(operand):
        follows_digit = match.start() > 0 and operand[match.start() - 1].isdigit()
        ranges = match[1].split(",")
        count *= sum(_count_range(text, follows_digit) for text in ranges)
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
    unique = list(dict.fromkeys(names))
    if len(unique) < 2:
        return "".join(unique)
    from ClusterShell.NodeSet import RESOLVER_NOGROUP, NodeSet

    # ClusterShell accepts non-ASCII digits and treats `%` and brackets specially, so such names are not folded.
    foldable = [name for name in unique if _FOLDABLE.fullmatch(name)]
    others = [name for name in unique if not _FOLDABLE.fullmatch(name)]
    if not foldable:
        return ",".join(others)
    node_set = NodeSet.fromlist(_merge_ranges(foldable), resolver=RESOLVER_NOGROUP)
    return ",".join([str(node_set), *others])


def _merge_ranges(names: Iterable[str]) -> list[str]:
    """Combine names that differ in one number: web1, web2 and web5 become `web[1-2,5-5]`.

    This only saves time. ClusterShell needs 45 ms for 5,000 names, but parses one range instantly.
    """
    numbers_by_form: dict[tuple[str, str, int], list[int]] = {}
    node_sets: list[str] = []
    for name in names:
        if match := _NUMBERED.fullmatch(name):
            before, digits, after = match.groups()
            numbers_by_form.setdefault((before, after, len(digits)), []).append(int(digits))
        else:
            node_sets.append(name)

    for (before, after, width), numbers in numbers_by_form.items():
        ranges = ",".join(f"{first:0{width}d}-{last:0{width}d}" for first, last in _find_runs(numbers))
        node_sets.append(f"{before}[{ranges}]{after}")
    return node_sets


def _find_runs(numbers: list[int]) -> Iterator[tuple[int, int]]:
    """Yield the first and the last number of each run of consecutive numbers. The list must not be empty."""
    first, *rest = sorted(numbers)
    last = first
    for number in rest:
        if number != last + 1:
            yield first, last
            first = number
        last = number
    yield first, last


def _count_range(text: str, follows_digit: bool) -> int:
    """Check a range such as `1-20/2`, and return how many numbers it has. Raises NodeSetError.

    `follows_digit` says whether there is a digit just before the range's opening bracket, as in `n1[8-9]`.
    """
    shown = text.strip()
    match = _NODE_SET_RANGE.fullmatch(text)
    if not match:
        raise NodeSetError(f"invalid range `{shown}`: write 1-20, 01-20 or 1-20/2")

    begin = match["begin"]
    end = match["end"] or begin
    step = int(match["step"] or 1)
    if step < 1:
        raise NodeSetError("the step must be above 0")
    if int(begin) > int(end):
        raise NodeSetError(f"`{shown}` counts down")
    if follows_digit and len(begin) != len(end):
        # ClusterShell would read n1[8-11] as n[18-111].
        raise NodeSetError(f"`{shown}` follows a digit, so both ends must have the same length")
    return (int(end) - int(begin)) // step + 1
