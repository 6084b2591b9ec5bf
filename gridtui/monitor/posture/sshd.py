"""Parse sshd's settings from `sshd -T` or, without root, from its files.

`sshd -T` prints one `keyword value` per line. In sshd_config(5) the first value of a keyword wins, `Include` is expanded in place, and
`Match` blocks apply only to some logins. Command-line options override the files.
"""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Iterator, Mapping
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
_ALGORITHMS = frozenset({"ciphers", "macs", "kexalgorithms", "hostkeyalgorithms"})
_LINE = re.compile(r"([A-Za-z0-9]{1,40})(?:[ \t]*=[ \t]*|[ \t]+)(.{1,2000})")
_DEPTH = 8
_LINES = 4000


def read(sections: Mapping[str, bytes]) -> Sshd | Unsupported | NotApplicable:
    if "sshd.none" in sections:
        return NotApplicable("no sshd")
    if "sshd.effective" in sections:
        settings = dict(_merge(_pairs(sections["sshd.effective"].split(b"\n"))))
        if "passwordauthentication" not in settings:
            return Unsupported("malformed: sshd -T")
        # sshd -T omits unset lists.
        settings = {"allowusers": "", "allowgroups": "", **settings}
        return Sshd(MappingProxyType(settings), True, _read_match_blocks(sections))
    if "sshd.files" in sections:
        return _files(sections["sshd.files"], sections.get("sshd.options", b""))
    return NOT_REPORTED


def _pairs(lines: list[bytes]) -> Iterator[tuple[str, str]]:
    for line in lines[:_LINES]:
        match = _LINE.fullmatch(clean(line.strip().replace(b"\t", b" "), 2100))
        if match:
            name = match[1].lower()
            yield _ALIASES.get(name, name), match[2].strip().strip('"')


def _merge(pairs: Iterator[tuple[str, str]]) -> dict[str, str]:
    settings: dict[str, str] = {}
    for name, value in pairs:
        if name in KEYWORDS:
            if name not in settings:
                settings[name] = value
            elif name in _LISTS:
                settings[name] = f"{settings[name]} {value}"
    if settings.get("permitrootlogin") == "without-password":  # deprecated alias
        settings["permitrootlogin"] = "prohibit-password"
    return settings


class _ConfigTree:
    """Walks the configuration files as sshd does. `uncertain` collects keywords that are unknown or depend on the login."""

    def __init__(self, files: Mapping[str, list[bytes] | None]) -> None:
        self.files = files
        self.uncertain: set[str] = set()
        self.incomplete = False
        """An unconditionally included file was unreadable, so only the values set before it are certain."""
        self.blocks: dict[str, list[tuple[str, str]]] = {}
        """The keywords and values of each `Match` block, by its criteria."""
        self._left = _LINES

    def walk(self, path: str, depth: int = 0, conditional: str = "") -> Iterator[tuple[str, str]]:
        """Yield the global settings. `conditional` has the criteria of the block that includes this file."""
        rows = self.files.get(path)
        if rows is None or depth > _DEPTH:
            self._mark_unreadable(conditional)
            return
        within = conditional
        for name, value in _pairs(rows):
            self._left -= 1
            if self._left < 0:
                self._mark_unreadable("")
                return
            if name == "match":
                within = conditional if value.lower() == "all" else f"{conditional} {value}".strip()
            elif name == "include":
                for pattern in value.split():
                    yield from self._include(pattern.strip('"'), depth, within)
            elif not within:
                if not self.incomplete:
                    yield name, value
            else:
                self.uncertain.add(name)  # overrides the global value for matching logins
                self.blocks.setdefault(within, []).append((name, value))

    def _include(self, pattern: str, depth: int, within: str) -> Iterator[tuple[str, str]]:
        full = pattern if pattern.startswith("/") else f"/etc/ssh/{pattern}"
        paths = sorted(path for path in self.files if fnmatch.fnmatchcase(path, full))
        if not paths and not full.startswith("/etc/ssh/sshd_config.d/"):
            self._mark_unreadable(within)  # the scan does not read this location
        for path in paths:
            yield from self.walk(path, depth + 1, within)

    def _mark_unreadable(self, conditional: str) -> None:
        if conditional:
            self.uncertain |= set(KEYWORDS)
        else:
            self.incomplete = True


def _walk_files(text: bytes, options: bytes) -> tuple[_ConfigTree, dict[str, str]] | None:
    """Return the walked tree and the global settings; None if the main file is unreadable."""
    files: dict[str, list[bytes] | None] = {}
    path = ""
    for line in text.split(b"\n")[:_LINES]:
        if line.startswith(b"file "):
            path = clean(line[5:], 256)
            files.setdefault(path, [])
        elif line == b"unreadable":
            files[path] = None
        elif line.startswith(b" ") and (rows := files.get(path)) is not None:
            rows.append(line)
    main = next(iter(files), "")
    if not main or files[main] is None:
        return None
    tree = _ConfigTree(files)
    settings = _merge(chain(_pairs(options.split(b"\n")), tree.walk(main)))
    for name, value in _DEFAULTS.items():
        if name not in settings and not tree.incomplete:
            settings[name] = value
    return tree, settings


def _read_match_blocks(sections: Mapping[str, bytes]) -> tuple[MatchBlock, ...] | None:
    walked = _walk_files(sections.get("sshd.files", b""), sections.get("sshd.options", b""))
    if walked is None:
        return None
    tree, settings = walked
    if not tree.blocks:
        return ()
    outside = {name: value for name, value in settings.items() if name in tree.uncertain}
    blocks = {"": outside} | {criteria: _merge(iter(pairs)) for criteria, pairs in tree.blocks.items()}
    # sshd accepts `Yes`, and `sshd -T` prints `yes`.
    return tuple(
        MatchBlock(clean(criteria, 200), MappingProxyType({name: value.lower() for name, value in values.items()}))
        for criteria, values in blocks.items()
    )


def _files(text: bytes, options: bytes) -> Sshd | Unsupported:
    walked = _walk_files(text, options)
    if walked is None:
        return NEEDS_ROOT
    tree, settings = walked
    for name in tuple(settings):
        # `+`, `-` and `^` modify sshd's built-in list, which is unknown.
        if name in tree.uncertain or (name in _ALGORITHMS and settings[name][:1] in "+-^"):
            del settings[name]
    return Sshd(MappingProxyType(settings), False)
