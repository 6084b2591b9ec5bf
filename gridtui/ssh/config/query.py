"""Query OpenSSH (`ssh -G`) for a node's effective options.

A query costs 5 ms of CPU. Hosts with the same configuration share one result, which is cached in the state directory.
"""

from __future__ import annotations

import asyncio
import contextlib
import getpass
import hashlib
import json
import os
import pwd
import re
import shlex
import shutil
import signal
import stat
import threading
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from ..._base import store
from ..._base.platform import open_unnamed_file
from ...errors import Evidence, ResolveError, StateError
from ...model import Node, clean
from ...settings import SshSettings
from . import files
from .files import ConfigFiles, HostConfig, Line

Options = Mapping[str, tuple[str, ...]]
"""Keywords in lower case to their values, as `ssh -G` prints them: `hostname`, `user`, `port`, and all that differs from OpenSSH's defaults."""

PORT = 22

TIMEOUT = 20.0
"""Seconds per query: `Match exec` runs commands."""
_SLOW = 0.5
"""Seconds after which a query no longer counts towards the concurrency limit."""
_MAX_CONCURRENT = 8
_threads = ThreadPoolExecutor(128, "ssh_config")
"""A separate executor, because `Match exec` commands would block asyncio's."""
_slots = threading.BoundedSemaphore(_MAX_CONCURRENT)
_ALWAYS_PRINTED = ("hostname", "user", "port")
_RENAMED = {"pubkeyacceptedkeytypes": "pubkeyacceptedalgorithms"}
"""Keywords printed by OpenSSH before 8.5."""
_FILE = "ssh-config.jsonl"
_MAX_CACHE_BYTES = 8 << 20
"""A larger cache file is discarded."""
_NOT_STORED = frozenset({"proxycommand", "knownhostscommand", "localcommand", "remotecommand", "setenv"})
"""Results with these options are not written to disk, because they may contain secrets."""


@dataclass(frozen=True, slots=True)
class ConfigQuery:
    """A node and the configuration lines that apply to it."""

    node: Node
    file: tuple[str, ...]
    """The `-F` arguments; empty for the default files."""
    host_config: HostConfig
    files: ConfigFiles

    @property
    def shared_key(self) -> str:
        """The cache key for all hosts with the same lines."""
        return _digest((self.host_config.lines, sorted(self.host_config.own)))

    @property
    def own_key(self) -> str:
        """The cache key for this host only."""
        node = self.node
        own = sorted(self.host_config.own.items())
        return _digest((self.host_config.lines, own, node.address, node.user, node.port))


def build_query(node: Node, settings: SshSettings, *, fresh: bool = False) -> ConfigQuery:
    """Collect a node's configuration lines without running ssh. `fresh` checks the files for changes now. Raises ResolveError."""
    file = config_file_args(node, settings)
    paths = [Path(name) for name in file[1:] if name != "none"] if file else [_user_file(), files.SYSTEM]
    config_files = files.read(paths, fresh=fresh)
    return ConfigQuery(
        node, file, config_files.host_config(node.address, _user_and_port(node), _inventory_lines(node)), config_files
    )


def find_cached(query: ConfigQuery) -> Options | None:
    """Return the result if it is available without running ssh."""
    host_config = query.host_config
    if not host_config.host_specific and all(keyword in host_config.own for keyword, _ in host_config.lines):
        return _adapt_result({"user": (local_user(),), "port": (str(PORT),)}, query)  # no line needs OpenSSH
    results = _load_cache()
    if not host_config.host_specific and (result := results.get(query.shared_key)):
        return _adapt_result(result, query)
    return results.get(query.own_key)


def run_query(query: ConfigQuery, stop: threading.Event | None = None) -> Options:
    """Run `ssh -G`, blocking until it finishes or `stop` is set. Raises ResolveError with the file and line of an error."""
    node = query.node
    host_config = query.host_config
    if node.is_login_encrypted:
        return _run_encrypted_query(query, stop)
    result = query_options(node.address, [*query.file, *inventory_args(node)], stop)
    if (
        host_config.cacheable and query.files.is_unchanged()
    ):  # if the files changed, the result does not match the cache key
        same = not host_config.host_specific and _adapt_result(result, query) == result
        _store_result(query.shared_key if same else query.own_key, result)
    return result


async def run_query_async(query: ConfigQuery) -> Options:
    """Run a query in a thread. Cancelling it terminates `Match exec` commands."""
    stop = threading.Event()
    try:
        return await asyncio.get_running_loop().run_in_executor(_threads, run_query, query, stop)
    finally:
        stop.set()


def _run_encrypted_query(query: ConfigQuery, stop: threading.Event | None) -> Options:
    """Run a query without exposing encrypted values in the process list or the state directory."""
    node = query.node
    host = "vault" if "address" in node.encrypted else node.address
    lines = "".join(f"{keyword} {value}\n" for keyword, value in query.host_config.lines if value)
    result = _adapt_result(query_options(host, ["-F", "/dev/stdin"], stop, lines), query)
    _load_cache()[query.own_key if query.host_config.host_specific else query.shared_key] = result
    return result


def options(node: Node, settings: SshSettings) -> Options:
    """Return a node's effective options. Blocks while `ssh -G` runs. Raises ResolveError."""
    query = build_query(node, settings)
    return find_cached(query) or run_query(query)


def inventory_args(node: Node) -> list[str]:
    """Return the ssh arguments for the inventory's values, which override the files."""
    argv = ["-p", str(node.port)] if node.port else []
    if node.user:
        argv += ["-l", node.user]
    return [*argv, *(part for name, value in _inventory_lines(node) for part in ("-o", f"{name}={value}"))]


def config_file_args(node: Node, settings: SshSettings) -> tuple[str, ...]:
    """Return the `-F` arguments from the settings or the inventory; empty for the default files. Raises ResolveError."""
    file = settings.config or node.ssh_options.get("config", "")
    if file:
        path = file if file == "none" else str(Path(file).expanduser())
        if path != "none" and not os.path.exists(path):
            raise ResolveError(f"{path}: no such ssh_config", hint="see `ssh.config` in the settings")
        return "-F", path
    own = _user_file()
    if not has_other_home():
        return ()
    # OpenSSH ignores HOME, and does not check the owner of a file passed with -F.
    try:
        seen = own.stat()
    except OSError:
        return ("-F", str(files.SYSTEM)) if files.SYSTEM.exists() else ()
    if seen.st_uid not in (0, os.getuid()) or seen.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        raise ResolveError(
            f"{own}: not trusted because other users can write to it", hint=f"fix: chmod 600 {shlex.quote(str(own))}"
        )
    return "-F", str(own)


def quote_path(path: str | Path) -> str:
    """Quote a path as an ssh_config(5) value, escaping `%`."""
    text = str(path).replace("%", "%%").replace("\\", "\\\\").replace('"', '\\"')
    return f'"{text}"'


def query_options(
    host: str, arguments: list[str], stop: threading.Event | None = None, text: str = ""
) -> dict[str, tuple[str, ...]]:
    """Return `hostname`, `user`, `port` and all non-default options from `ssh -G`. `text` is its input. Raises ResolveError."""
    defaults = _defaults()
    effective = _run([*arguments, "--", host], stop, text)
    return {key: value for key, value in effective.items() if value != defaults.get(key) or key in _ALWAYS_PRINTED}


def query_control_path(node: Node, settings: SshSettings, template: str = "") -> str:
    """Return the node's ControlPath, or `template`, as ssh expands it; '' if there is none. Blocks. Raises ResolveError."""
    query = build_query(node, settings)
    if node.is_login_encrypted or not (template or any(name == "controlpath" for name, _ in query.host_config.lines)):
        return ""
    first = ["-o", f"ControlPath={template}"] if template else []
    effective = _run([*query.file, *first, *inventory_args(node), "--", node.address], dropped=())
    return effective.get("controlpath", ("",))[0]


def list_default_ciphers() -> list[str]:
    """Return those of OpenSSH without any configuration, in its order. Blocks. Raises ResolveError."""
    return ",".join(_defaults().get("ciphers", ())).split(",")


def has_other_home() -> bool:
    """Whether HOME differs from the home directory that OpenSSH uses."""
    return not _is_home(os.path.expanduser("~"))


def _inventory_lines(node: Node) -> list[Line]:
    # Not -i, which silently accepts a missing file. As in Ansible, `%` starts a token.
    argv = [("identityfile", quote_path(node.identity).replace("%%", "%"))] if node.identity else []
    return argv + [
        (name, value)
        for name, value in node.ssh_options.items()
        if name.isalnum() and name not in ("host", "match", "include", "config") and not re.search("[\r\n]", value)
    ]


def _user_and_port(node: Node) -> dict[str, str]:
    return {key: str(value) for key, value in (("user", node.user), ("port", node.port)) if value}


def _adapt_result(result: Options, query: ConfigQuery) -> Options:
    """Adapt one host's result to another host with the same lines."""
    own = query.host_config.own
    moved = {**result, **{key: (value,) for key, value in own.items()}}
    if "hostname" in own:
        moved["hostname"] = (own["hostname"].replace("%h", query.node.address).lower(),)
    return moved


@cache
def _defaults() -> dict[str, tuple[str, ...]]:
    results = _load_cache()
    key = _digest("defaults")
    if key not in results:
        _store_result(key, _run(["-F", "none", "--", "defaults"]))
    return dict(results[key])


def _run(
    arguments: list[str],
    stop: threading.Event | None = None,
    text: str = "",
    dropped: tuple[str, ...] = ("host", "controlpath"),  # these differ for every host
) -> dict[str, tuple[str, ...]]:
    try:
        status, output, errors = _communicate(["ssh", "-G", "-T", *arguments], stop or threading.Event(), text)
    except FileNotFoundError:
        raise ResolveError(
            "only OpenSSH can read ssh_config, and ssh is not installed", hint="install the package openssh-client"
        ) from None
    except TimeoutError:
        raise ResolveError(f"ssh_config: timed out after {TIMEOUT:g} s", hint="see `Match exec` there") from None
    except (
        OSError,
        ValueError,
    ) as error:  # out of memory or descriptors, or an argument that is too long or contains NUL
        raise ResolveError(f"cannot run ssh: {getattr(error, 'strerror', None) or error}") from None
    if status:
        raise _parse_error(errors, arguments)
    effective: dict[str, tuple[str, ...]] = {}
    for line in output.decode("utf-8", "surrogateescape").split("\n"):
        key, _, value = line.partition(" ")
        key = _RENAMED.get(key.lower(), key.lower())
        if key and key not in dropped:
            effective[key] = (*effective.get(key, ()), value)
    missing = [key for key in _ALWAYS_PRINTED if key not in effective]
    if missing:
        raise ResolveError(
            f"cannot read ssh_config: `ssh -G` did not print {', '.join(missing)}",
            hint="check that `ssh -V` names OpenSSH",
        )
    return effective


def _communicate(argv: list[str], stop: threading.Event, text: str) -> tuple[int, bytes, bytes]:
    """Return a command's exit status, stdout and stderr; kill its process group on timeout. Raises OSError, ValueError, TimeoutError."""
    import subprocess  # takes 10 ms to import; not needed if all results are cached

    with (
        contextlib.ExitStack() as turn,
        open_unnamed_file() as given,
        open_unnamed_file() as errors,
    ):
        given.write(text.encode("utf-8", "surrogateescape"))
        given.seek(0)
        turn.enter_context(_slots)
        if stop.is_set():
            raise TimeoutError
        until = time.monotonic() + TIMEOUT
        # No pipe for stderr: a background process from `Match exec` would keep it open.
        with subprocess.Popen(
            argv, stdin=given, stdout=subprocess.PIPE, stderr=errors, start_new_session=True
        ) as process:
            try:
                while True:
                    try:
                        output, _ = process.communicate(timeout=_SLOW)
                        errors.seek(0)
                        return process.returncode, output, errors.read()
                    except subprocess.TimeoutExpired:
                        turn.close()
                        if stop.is_set() or time.monotonic() > until:
                            raise TimeoutError from None
            finally:
                if process.returncode is None:
                    os.killpg(process.pid, signal.SIGKILL)


def _parse_error(stderr: bytes, arguments: list[str]) -> ResolveError:
    """Translate OpenSSH's `FILE line N: REASON`. Its last line is only an error count."""
    lines = [text for line in stderr.split(b"\n") if (text := clean(line.strip(), 300))]
    first = next(iter(lines), "ssh_config: ssh failed without a message")
    evidence = Evidence(command=" ".join(["ssh", "-G", *arguments]), stderr=" ⏎ ".join(lines[-5:]))
    if match := re.match(r"(.+?):? line ([0-9]+): (.*)", " ".join(lines[-2:-1]) or first):
        place = "SSH options of the inventory" if match[1] == "command-line" else f"{match[1]}:{match[2]}"
        return ResolveError(f"{place}: {match[3]}", evidence=evidence)
    if match := re.match(r"Bad owner or permissions on (.*)", first):
        return ResolveError(
            f"{match[1]}: not trusted because other users can write to it",
            hint=f"fix: chmod 600 {shlex.quote(match[1])}",
            evidence=evidence,
        )
    return ResolveError(f"ssh_config: {first}", evidence=evidence)


_results: dict[str, Options] = {}
_loaded: tuple[str | None, ...] = ()
"""The environment values that located the state directory when the cache was loaded."""


def _load_cache() -> dict[str, Options]:
    """Return the cached results, including those of earlier runs."""
    global _loaded
    where = (os.environ.get("XDG_STATE_HOME"), os.environ.get("HOME"))
    if _loaded != where:
        _loaded = where
        _results.clear()
        lines: list[str] = []
        with contextlib.suppress(OSError, StateError):
            file = store.ensure_state_dir() / _FILE
            if file.stat().st_size > _MAX_CACHE_BYTES:
                file.unlink()
            lines = file.read_text("utf-8", "surrogateescape").split("\n")
        for line in lines:
            with contextlib.suppress(ValueError, AttributeError, TypeError):  # skip incomplete or incompatible lines
                key, values = json.loads(line)
                _results[key] = {name: tuple(value) for name, value in values.items()}
    return _results


def _store_result(key: str, result: Options) -> None:
    _load_cache()[key] = result
    if not _NOT_STORED.isdisjoint(result):
        return
    line = json.dumps([key, result], separators=(",", ":")) + "\n"
    with contextlib.suppress(OSError, StateError):  # the next run queries again
        handle = os.open(store.ensure_state_dir() / _FILE, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            os.write(handle, line.encode())  # a single write is safe with concurrent writers
        finally:
            os.close(handle)


def _digest(content: object) -> str:
    return hashlib.sha256(f"{_program()}{content!r}".encode("utf-8", "surrogateescape")).hexdigest()[:32]


@cache
def _program() -> tuple[object, ...]:
    """Identify the ssh binary, because another version may give different results."""
    path = shutil.which("ssh")
    if not path:
        return ()
    seen = os.stat(path)
    return path, seen.st_mtime_ns, seen.st_size


@cache
def local_user() -> str:
    """The default login name. As in OpenSSH, the password database takes precedence over USER. Raises ResolveError."""
    try:
        return pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        pass
    try:
        return getpass.getuser()
    except (KeyError, OSError):
        raise ResolveError("the local user has no name", hint="set ansible_user, or USER") from None


@cache
def _is_home(folder: str) -> bool:
    return os.path.realpath(folder) == os.path.realpath(files.home())


def _user_file() -> Path:
    return _file_in(os.path.expanduser("~"))


@cache
def _file_in(folder: str) -> Path:
    return Path(folder, ".ssh", "config")
