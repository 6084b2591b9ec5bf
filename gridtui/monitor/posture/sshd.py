"""Parse sshd's settings from `sshd -T` or, without root, from its files.

`sections` is the output of scan.sh, split by the names of its sections. `sshd -T` prints one `keyword value` per line.
In sshd_config(5) the first value of a keyword wins, `Include` is expanded in place, and `Match` blocks apply only to
some logins. A block's criteria are the text after `Match`. Options on sshd's command line override the files.
"""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from types import MappingProxyType

from ...model import Unsupported, clean
from .scan import NEEDS_ROOT, NOT_REPORTED, MatchBlock, NotApplicable, Sshd

KEYWORDS = (
    "port",
    "listenaddress",
    "permitrootlogin",
    "pubkeyauthentication",
    "passwordauthentication",
    "kbdinteractiveauthentication",
    "usepam",
    "permitemptypasswords",
    "authenticationmethods",
    "permituserenvironment",
    "strictmodes",
    "maxauthtries",
    "logingracetime",
    "x11forwarding",
    "allowtcpforwarding",
    "allowagentforwarding",
    "gatewayports",
    "permittunnel",
    "allowusers",
    "allowgroups",
    "denyusers",
    "denygroups",
    "authorizedkeysfile",
    "authorizedkeyscommand",
    "trustedusercakeys",
    "hostbasedauthentication",
    "ciphers",
    "macs",
    "kexalgorithms",
    "hostkeyalgorithms",
)
"""The keywords that are checked or tracked for drift."""

_DEFAULTS = {
    "permitrootlogin": "prohibit-password",
    "pubkeyauthentication": "yes",
    "passwordauthentication": "yes",
    "kbdinteractiveauthentication": "yes",
    "usepam": "no",
    "permitemptypasswords": "no",
    "authenticationmethods": "any",
    "permituserenvironment": "no",
    "strictmodes": "yes",
    "maxauthtries": "6",
    "x11forwarding": "no",
    "allowusers": "",
    "allowgroups": "",
    "hostbasedauthentication": "no",
}
"""Defaults of sshd_config(5), unchanged since OpenSSH 7.0. Default algorithms vary by version and stay unknown."""

_ALIASES = {
    "challengeresponseauthentication": "kbdinteractiveauthentication",
    "keyboardinteractiveauthentication": "kbdinteractiveauthentication",
    "skeyauthentication": "kbdinteractiveauthentication",
    "dsaauthentication": "pubkeyauthentication",
}
_LISTS = frozenset({"port", "listenaddress", "allowusers", "allowgroups", "denyusers", "denygroups"})
"""Keywords whose repeated values accumulate."""
_SWITCHES = frozenset(
    {
        "permitrootlogin",
        "pubkeyauthentication",
        "passwordauthentication",
        "kbdinteractiveauthentication",
        "usepam",
        "permitemptypasswords",
        "strictmodes",
        "hostbasedauthentication",
        "x11forwarding",
        "allowtcpforwarding",
        "allowagentforwarding",
        "gatewayports",
        "permittunnel",
    }
)
"""Keywords whose value is one of a few words, such as `yes`, in any case."""
_ALGORITHMS = frozenset({"ciphers", "macs", "kexalgorithms", "hostkeyalgorithms"})
# `Keyword value` or `Keyword=value`.
_SETTING = re.compile(r"(?P<keyword>[A-Za-z0-9]{1,40})(?:[ \t]*=[ \t]*|[ \t]+)(?P<value>.{1,2000})")
_MAX_INCLUDE_DEPTH = 8
_MAX_LINES = 4000


def parse_settings(sections: Mapping[str, bytes]) -> Sshd | Unsupported | NotApplicable:
    """Return sshd's settings. They come from `sshd -T` if that has worked, and otherwise from its files."""
    if "sshd.none" in sections:
        return NotApplicable("no sshd")
    if "sshd.effective" in sections:  # the output of `sshd -T` for the scan's own login
        lines = sections["sshd.effective"].split(b"\n")
        settings = _collect_settings(_parse_lines(lines))
        if "passwordauthentication" not in settings:  # `sshd -T` always prints it
            return Unsupported("malformed: sshd -T")
        # sshd -T omits unset lists.
        settings = {"allowusers": "", "allowgroups": "", **settings}
        return Sshd(MappingProxyType(settings), effective=True, other_logins=_parse_match_blocks(sections), error="")
    if "sshd.files" in sections:
        return _parse_settings_from_files(sections)
    return NOT_REPORTED


def _parse_lines(lines: list[bytes]) -> Iterator[tuple[str, str]]:
    """Yield the keyword and the value of each valid line. Keywords are in lower case, and aliases are resolved."""
    for line in lines[:_MAX_LINES]:
        text = clean(line.strip().replace(b"\t", b" "), 2100)
        if match := _SETTING.fullmatch(text):
            keyword = match["keyword"].lower()
            value = match["value"].strip()
            if keyword != "include":  # that may have several paths, each with its own quotes
                value = value.strip('"')
            yield _ALIASES.get(keyword, keyword), value


def _collect_settings(pairs: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Return the value of each of the `KEYWORDS` among the pairs. The first value wins, except that lists add up."""
    settings: dict[str, str] = {}
    for keyword, value in pairs:
        if keyword not in KEYWORDS:
            continue
        if keyword not in settings:
            # sshd accepts `Yes`, and `sshd -T` prints `yes`.
            settings[keyword] = value.lower() if keyword in _SWITCHES else value
        elif keyword in _LISTS:
            settings[keyword] += f" {value}"
    if settings.get("permitrootlogin") == "without-password":  # deprecated alias
        settings["permitrootlogin"] = "prohibit-password"
    return settings


class _ConfigTree:
    """sshd's configuration files. `walk` reads them in the order of sshd, and fills the attributes as it goes."""

    def __init__(self, files: Mapping[str, list[bytes] | None]) -> None:
        self.files = files
        """The lines of each file by its path, or None if the file is unreadable."""
        self.uncertain: set[str] = set()
        """The keywords whose value may depend on the login."""
        self.incomplete = False
        """Whether a file that applies to all logins was unreadable. Then only the values set before it are certain."""
        self.blocks: dict[str, list[tuple[str, str]]] = {}
        """The keywords and values of each `Match` block, by its criteria."""
        self._lines_left = _MAX_LINES

    def walk(self, path: str, depth: int = 0, outer_criteria: str = "") -> Iterator[tuple[str, str]]:
        """Yield the keywords and values that a file and its includes set for all logins. The others go to `blocks`.

        `depth` counts the `Include` lines that have led to this file. `outer_criteria` are those of the `Match` block
        that includes it, or '' if there is none.
        """
        lines = self.files.get(path)
        if lines is None or depth > _MAX_INCLUDE_DEPTH:
            self._mark_unreadable(outer_criteria)
            return

        criteria = outer_criteria
        for keyword, value in _parse_lines(lines):
            self._lines_left -= 1
            if self._lines_left < 0:
                self.incomplete = True
                return

            if keyword == "match" and value.lower() == "all":
                criteria = outer_criteria  # `Match all` ends a block
            elif keyword == "match":
                criteria = f"{outer_criteria} {value}".strip()
            elif keyword == "include":
                for pattern in re.findall(r'"[^"]+"|[^\s"]+', value):
                    yield from self._include(pattern.strip('"'), depth, criteria)
            elif criteria:
                self.uncertain.add(keyword)  # overrides the global value for matching logins
                self.blocks.setdefault(criteria, []).append((keyword, value))
            elif not self.incomplete:  # otherwise, an unreadable file may have set the keyword first
                yield keyword, value

    def _include(self, pattern: str, depth: int, criteria: str) -> Iterator[tuple[str, str]]:
        """Walk the files that match the pattern of an `Include` line, in alphabetical order."""
        absolute_pattern = pattern if pattern.startswith("/") else f"/etc/ssh/{pattern}"
        paths = sorted(path for path in self.files if fnmatch.fnmatchcase(path, absolute_pattern))
        if not paths and not absolute_pattern.startswith("/etc/ssh/sshd_config.d/"):
            self._mark_unreadable(criteria)  # the login may be unable to list this folder
        for path in paths:
            yield from self.walk(path, depth + 1, criteria)

    def _mark_unreadable(self, criteria: str) -> None:
        """Note that an included file is unknown. In a `Match` block, it could set any keyword for some logins."""
        if criteria:
            self.uncertain |= set(KEYWORDS)
        else:
            self.incomplete = True


def _split_files(text: bytes) -> dict[str, list[bytes] | None]:
    """Split the section `sshd.files` into the lines of each file. An unreadable file has None in place of its lines.

    A file begins with `file PATH`. Then comes `unreadable`, or its content with a space before each line.
    """
    files: dict[str, list[bytes] | None] = {}
    path = ""
    for line in text.split(b"\n")[:_MAX_LINES]:
        if line.startswith(b"file "):
            path = clean(line.removeprefix(b"file "), 256)
            files.setdefault(path, [])
        elif line == b"unreadable":
            files[path] = None
        elif line.startswith(b" "):
            content = files.get(path)
            if content is not None:
                content.append(line)
    return files


def _walk_files(sections: Mapping[str, bytes]) -> tuple[_ConfigTree, dict[str, str]] | None:
    """Read sshd's options and files in its own order. Return None if the main file is unreadable.

    Otherwise, return the tree, which then knows the `Match` blocks, and the settings outside of these blocks. The
    settings include sshd's defaults, unless an unreadable file may have changed them.
    """
    files = _split_files(sections.get("sshd.files", b""))
    main_file = next(iter(files), "")  # the scan sends it first
    if not main_file or files[main_file] is None:
        return None

    tree = _ConfigTree(files)
    # scan.sh writes the command-line options as lines of sshd_config. They come first, so their values win.
    options = _parse_lines(sections.get("sshd.options", b"").split(b"\n"))
    settings = _collect_settings(chain(options, tree.walk(main_file)))
    if not tree.incomplete:
        for keyword, default in _DEFAULTS.items():
            settings.setdefault(keyword, default)
    return tree, settings


def _parse_match_blocks(sections: Mapping[str, bytes]) -> tuple[MatchBlock, ...] | None:
    """Return the `Match` blocks of the files, or None if the main file is unreadable.

    If there are any, a block without criteria comes first. It has the global values of the keywords that they set.
    """
    walked = _walk_files(sections)
    if walked is None:
        return None
    tree, settings = walked
    if not tree.blocks:
        return ()

    global_values = {keyword: value for keyword, value in settings.items() if keyword in tree.uncertain}
    blocks = [_make_block("", global_values)]
    for criteria, pairs in tree.blocks.items():
        blocks.append(_make_block(criteria, _collect_settings(pairs)))
    return tuple(blocks)


def _make_block(criteria: str, settings: Mapping[str, str]) -> MatchBlock:
    # sshd accepts `Yes`, and `sshd -T` prints `yes`.
    lower_case = {keyword: value.lower() for keyword, value in settings.items()}
    return MatchBlock(clean(criteria, 200), MappingProxyType(lower_case))


def _parse_settings_from_files(sections: Mapping[str, bytes]) -> Sshd | Unsupported:
    """Return those settings that the files determine for certain, and for all logins."""
    walked = _walk_files(sections)
    if walked is None:
        return NEEDS_ROOT
    tree, settings = walked

    certain = {}
    for keyword, value in settings.items():
        # A list that begins with `+`, `-` or `^` modifies sshd's built-in list, which is unknown.
        modifies_default = keyword in _ALGORITHMS and value[:1] in "+-^"
        if keyword not in tree.uncertain and not modifies_default:
            certain[keyword] = value
    error = clean(sections.get("sshd.error", b"").strip(), 200)
    return Sshd(MappingProxyType(certain), effective=False, error=error)
