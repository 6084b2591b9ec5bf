"""Ask OpenSSH (`ssh -G`) for the options that apply to a node.

A query costs 5 ms of CPU. So hosts to which the same lines of ssh_config apply share one result, which is cached in
gridtui's state directory. `files` finds those lines. It keeps a host's `hostname`, `user` and `port` apart as its `own`
values, and calls a host `host_specific` if its result cannot be shared. A result is not `cacheable` at all if it may
depend on a command or on the network.

The "inventory" is gridtui's list of nodes. Its values override ssh_config, and may be encrypted with Ansible Vault.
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
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from ..._base import store
from ..._base.platform import open_unnamed_file
from ...errors import Evidence, ResolveError, StateError
from ...model import Node, clean
from ...settings import SshSettings
from . import files
from .files import ConfigFiles, HostConfig, Line

if TYPE_CHECKING:
    from subprocess import Popen

Options = Mapping[str, tuple[str, ...]]
"""The values of each keyword, in lower case, as `ssh -G` prints them.

It has `hostname`, `user` and `port`, and all options that differ from OpenSSH's defaults.
"""

PORT = 22

TIMEOUT = 20.0
"""Seconds that a query may take. It can be slow, because `Match exec` runs commands."""
_SLOW_SECONDS = 0.5
"""Seconds after which a query no longer counts towards the concurrency limit."""
_MAX_CONCURRENT = 8
_threads = ThreadPoolExecutor(128, "ssh_config")
"""A separate executor, because `Match exec` commands would block asyncio's."""
_slots = threading.BoundedSemaphore(_MAX_CONCURRENT)
_ALWAYS_PRINTED = ("hostname", "user", "port")
_RENAMED = {"pubkeyacceptedkeytypes": "pubkeyacceptedalgorithms"}
"""The keywords that OpenSSH printed before 8.5, and their present names."""
_CACHE_FILE = "ssh-config.jsonl"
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
        own_keywords = sorted(self.host_config.own)
        return _digest((self.host_config.lines, own_keywords))

    @property
    def own_key(self) -> str:
        """The cache key for this host only."""
        node = self.node
        own = sorted(self.host_config.own.items())
        return _digest((self.host_config.lines, own, node.address, node.user, node.port))


def build_query(node: Node, settings: SshSettings, *, fresh: bool = False) -> ConfigQuery:
    """Collect a node's configuration lines, without running ssh. Raises ResolveError.

    With `fresh`, the files are checked for changes now, even if the last check was a moment ago.
    """
    file_args = config_file_args(node, settings)
    config_files = files.read(_list_config_paths(file_args), fresh=fresh)
    host_config = config_files.host_config(node.address, _get_user_and_port(node), _list_inventory_lines(node))
    return ConfigQuery(node, file_args, host_config, config_files)


def _list_config_paths(file_args: tuple[str, ...]) -> list[Path]:
    """Return the files that ssh reads when it gets these arguments, which are empty or `-F FILE`."""
    if not file_args:
        return [_get_user_config(), files.SYSTEM]
    _, name = file_args
    return [] if name == "none" else [Path(name)]


def find_cached(query: ConfigQuery) -> Options | None:
    """Return the result if it is available without running ssh, or else None."""
    host_config = query.host_config
    if host_config.host_specific:
        return _load_cache().get(query.own_key)

    # If the lines only set `hostname`, `user` and `port`, whose values we have read ourselves, ssh is not needed.
    has_only_own_values = all(keyword in host_config.own for keyword, _ in host_config.lines)
    if has_only_own_values:
        defaults = {"user": (local_user(),), "port": (str(PORT),)}
        return _adapt_result(defaults, query)

    results = _load_cache()
    shared_result = results.get(query.shared_key)
    if shared_result:
        return _adapt_result(shared_result, query)
    return results.get(query.own_key)  # `run_query` may have found that this host's result cannot be shared


def run_query(query: ConfigQuery, stop: threading.Event | None = None) -> Options:
    """Run `ssh -G` and cache its result. Blocks until it finishes or `stop` is set.

    Raises ResolveError, which names the file and line of an error in ssh_config.
    """
    node = query.node
    if node.is_login_encrypted:
        return _run_encrypted_query(query, stop)

    result = query_options(node.address, [*query.file, *inventory_args(node)], stop)

    # If the files have changed meanwhile, the result does not match the cache key.
    if query.host_config.cacheable and query.files.is_unchanged():
        # Share the result only if OpenSSH agrees with what we have read as this host's name, user and port.
        can_share = not query.host_config.host_specific and _adapt_result(result, query) == result
        key = query.shared_key if can_share else query.own_key
        _store_result(key, result)
    return result


async def run_query_async(query: ConfigQuery) -> Options:
    """Run a query in a thread. Cancelling it terminates `Match exec` commands."""
    stop = threading.Event()
    try:
        return await asyncio.get_running_loop().run_in_executor(_threads, run_query, query, stop)
    finally:
        stop.set()


def _run_encrypted_query(query: ConfigQuery, stop: threading.Event | None) -> Options:
    """Run a query without exposing encrypted values in the process list or the state directory.

    ssh reads the node's lines from its standard input, and gets a placeholder instead of an encrypted address. The real
    `hostname`, `user` and `port` are put into the result afterwards.
    """
    node = query.node
    host = "vault" if "address" in node.encrypted else node.address
    # `Port 2222` has become the line ("port", ""), because its value is kept in `own`. Leave out such lines.
    config_text = "".join(f"{keyword} {value}\n" for keyword, value in query.host_config.lines if value)
    general_result = query_options(host, ["-F", "/dev/stdin"], stop, text=config_text)
    result = _adapt_result(general_result, query)

    key = query.own_key if query.host_config.host_specific else query.shared_key
    _load_cache()[key] = result  # only in memory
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
    for name, value in _list_inventory_lines(node):
        argv += ["-o", f"{name}={value}"]
    return argv


def config_file_args(node: Node, settings: SshSettings) -> tuple[str, ...]:
    """Return the arguments `-F FILE` that select the ssh_config; empty for the default files. Raises ResolveError."""
    configured = settings.config or node.ssh_options.get("config", "")
    if configured:
        path = str(Path(configured).expanduser())
        # With `-F none`, ssh reads no file.
        if path != "none" and not os.path.exists(path):
            raise ResolveError(f"{path}: no such ssh_config", hint="see `ssh.config` in the settings")
        return "-F", path

    user_config = _get_user_config()
    if not has_other_home():
        return ()

    # HOME is not the account's home directory. ssh ignores HOME, so we must name the file that it is to read.
    try:
        info = user_config.stat()
    except OSError:
        # HOME has no .ssh/config. Name the system's file, so that ssh does not read the account's .ssh/config.
        return ("-F", str(files.SYSTEM)) if files.SYSTEM.exists() else ()

    # ssh does not check who can write to a file that is named with -F, so we check that here.
    has_other_owner = info.st_uid not in (0, os.getuid())
    if has_other_owner or info.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        raise _untrusted_error(str(user_config))
    return "-F", str(user_config)


def _untrusted_error(path: str, evidence: Evidence | None = None) -> ResolveError:
    return ResolveError(
        f"{path}: not trusted because other users can write to it",
        hint=f"fix: chmod 600 {shlex.quote(path)}",
        evidence=evidence,
    )


def quote_path(path: str | Path) -> str:
    """Quote a path as an ssh_config(5) value, escaping `%`."""
    text = str(path).replace("%", "%%").replace("\\", "\\\\").replace('"', '\\"')
    return f'"{text}"'


def query_options(
    host: str, arguments: list[str], stop: threading.Event | None = None, text: str = ""
) -> dict[str, tuple[str, ...]]:
    """Run `ssh -G`, and return `hostname`, `user`, `port` and all options that are not OpenSSH's defaults.

    `text` is the standard input of ssh. Setting `stop` ends it. Raises ResolveError.
    """
    defaults = _query_defaults()
    effective = _run([*arguments, "--", host], stop, text)
    return {key: value for key, value in effective.items() if value != defaults.get(key) or key in _ALWAYS_PRINTED}


def query_control_path(node: Node, settings: SshSettings, template: str = "") -> str:
    """Return the node's ControlPath as ssh expands it, or "" if there is none. Blocks. Raises ResolveError.

    A `template` is used instead of the ControlPath in ssh_config.
    """
    query = build_query(node, settings)
    if node.is_login_encrypted:  # the arguments of ssh would show it
        return ""
    is_configured = any(keyword == "controlpath" for keyword, _ in query.host_config.lines)
    if not template and not is_configured:
        return ""

    template_args = ["-o", f"ControlPath={template}"] if template else []
    effective = _run([*query.file, *template_args, *inventory_args(node), "--", node.address], dropped=())
    return effective.get("controlpath", ("",))[0]


def list_default_ciphers() -> list[str]:
    """Return the ciphers that OpenSSH uses without any configuration, in its order. Blocks. Raises ResolveError."""
    return ",".join(_query_defaults().get("ciphers", ())).split(",")


def has_other_home() -> bool:
    """Whether HOME differs from the home directory that OpenSSH uses."""
    return not _is_home(os.path.expanduser("~"))


def _list_inventory_lines(node: Node) -> list[Line]:
    """Return the node's key file and SSH options from the inventory, as lines of ssh_config."""
    lines = []
    if node.identity:
        # As in Ansible, the path may have tokens such as `%h`. So undo the escaping of `%` by `quote_path`.
        quoted_path = quote_path(node.identity).replace("%%", "%")
        lines.append(("identityfile", quoted_path))  # the argument -i would silently accept a missing file

    for name, value in node.ssh_options.items():
        # Host, Match and Include structure a file, and are no options. `config` stands for the argument -F.
        is_option = name.isalnum() and name not in ("host", "match", "include", "config")
        is_one_line = "\r" not in value and "\n" not in value
        if is_option and is_one_line:
            lines.append((name, value))
    return lines


def _get_user_and_port(node: Node) -> dict[str, str]:
    """Return the node's `user` and `port`, as far as the inventory sets them."""
    values = {}
    if node.user:
        values["user"] = str(node.user)
    if node.port:
        values["port"] = str(node.port)
    return values


def _adapt_result(result: Options, query: ConfigQuery) -> Options:
    """Return another host's result with the `hostname`, `user` and `port` of the query's host."""
    own = query.host_config.own
    adapted = dict(result)
    for keyword, value in own.items():
        adapted[keyword] = (value,)
    if "hostname" in own:
        hostname = own["hostname"].replace("%h", query.node.address)
        adapted["hostname"] = (hostname.lower(),)
    return adapted


@cache
def _query_defaults() -> dict[str, tuple[str, ...]]:
    """Return the options of OpenSSH without any configuration."""
    results = _load_cache()
    key = _digest("defaults")
    if key not in results:
        defaults = _run(["-F", "none", "--", "defaults"])  # any host name would do
        _store_result(key, defaults)  # adds them to `results`, which is the cache itself
    return dict(results[key])


def _run(
    arguments: list[str],
    stop: threading.Event | None = None,
    text: str = "",
    dropped: tuple[str, ...] = ("host", "controlpath"),  # these differ for every host
) -> dict[str, tuple[str, ...]]:
    """Run `ssh -G` with `text` as its input. Return all options but the `dropped` ones. Raises ResolveError."""
    try:
        status, output, errors = _communicate(["ssh", "-G", "-T", *arguments], stop or threading.Event(), text)
    except FileNotFoundError:
        raise ResolveError(
            "only OpenSSH can read ssh_config, and ssh is not installed", hint="install the package openssh-client"
        ) from None
    except TimeoutError:
        raise ResolveError(f"ssh_config: timed out after {TIMEOUT:g} s", hint="see `Match exec` there") from None
    except (OSError, ValueError) as error:
        # We are out of memory or descriptors, or an argument is too long or contains NUL.
        reason = getattr(error, "strerror", None) or error
        raise ResolveError(f"cannot run ssh: {reason}") from None

    if status:
        raise _parse_error(errors, arguments)
    return _parse_options(output, dropped)


def _parse_options(output: bytes, dropped: tuple[str, ...]) -> dict[str, tuple[str, ...]]:
    """Parse the lines `keyword value` that `ssh -G` prints. A keyword may be repeated. Raises ResolveError."""
    effective: dict[str, tuple[str, ...]] = {}
    for line in output.decode("utf-8", "surrogateescape").split("\n"):
        keyword, _, value = line.partition(" ")
        keyword = keyword.lower()
        keyword = _RENAMED.get(keyword, keyword)
        if keyword and keyword not in dropped:
            earlier_values = effective.get(keyword, ())
            effective[keyword] = (*earlier_values, value)

    missing = ", ".join(keyword for keyword in _ALWAYS_PRINTED if keyword not in effective)
    if missing:
        raise ResolveError(
            f"cannot read ssh_config: `ssh -G` did not print {missing}", hint="check that `ssh -V` names OpenSSH"
        )
    return effective


def _communicate(argv: list[str], stop: threading.Event, text: str) -> tuple[int, bytes, bytes]:
    """Run a command with `text` as its input, and return its exit status, stdout and stderr.

    After `TIMEOUT`, or when `stop` is set, this kills its process group and raises TimeoutError. Also raises OSError
    and ValueError.
    """
    import subprocess  # takes 10 ms to import; not needed if all results are cached

    # stderr is a file. We would never see the end of a pipe if a background process from `Match exec` kept it open.
    with contextlib.ExitStack() as slot, open_unnamed_file() as stdin, open_unnamed_file() as stderr:
        stdin.write(text.encode("utf-8", "surrogateescape"))
        stdin.seek(0)

        # Only a few queries run at once. A slow one gives its slot back early, through `on_slow`.
        slot.enter_context(_slots)
        if stop.is_set():  # the caller may have given up while we waited for the slot
            raise TimeoutError
        deadline = time.monotonic() + TIMEOUT

        process = subprocess.Popen(argv, stdin=stdin, stdout=subprocess.PIPE, stderr=stderr, start_new_session=True)
        with process:
            try:
                output = _wait_for_output(process, stop, deadline, on_slow=slot.close)
            finally:
                if process.returncode is None:
                    os.killpg(process.pid, signal.SIGKILL)

        stderr.seek(0)
        return process.returncode, output, stderr.read()


def _wait_for_output(
    process: Popen[bytes], stop: threading.Event, deadline: float, on_slow: Callable[[], None]
) -> bytes:
    """Return a process's standard output when it has ended. Calls `on_slow` every `_SLOW_SECONDS` until then.

    Raises TimeoutError if `stop` is set, or if the monotonic clock passes `deadline`.
    """
    from subprocess import TimeoutExpired

    while True:
        try:
            output, _ = process.communicate(timeout=_SLOW_SECONDS)
            return output
        except TimeoutExpired:
            on_slow()
            if stop.is_set() or time.monotonic() > deadline:
                raise TimeoutError from None


def _parse_error(stderr: bytes, arguments: list[str]) -> ResolveError:
    """Translate the messages of a failed `ssh -G` into an error that names the place in ssh_config, if possible."""
    cleaned = (clean(line.strip(), 300) for line in stderr.split(b"\n"))
    lines = [line for line in cleaned if line]
    evidence = Evidence(command=" ".join(["ssh", "-G", *arguments]), stderr=" ⏎ ".join(lines[-5:]))
    first_line = lines[0] if lines else "ssh_config: ssh failed without a message"

    # After a message `FILE line N: REASON`, ssh prints one more line that only counts the errors.
    message = lines[-2] if len(lines) > 1 else first_line
    if match := re.match(r"(.+?):? line ([0-9]+): (.*)", message):
        file, line_number, reason = match.groups()
        # ssh calls its -o arguments `command-line`. We pass the inventory's options in those.
        place = "SSH options of the inventory" if file == "command-line" else f"{file}:{line_number}"
        return ResolveError(f"{place}: {reason}", evidence=evidence)

    if match := re.match(r"Bad owner or permissions on (.*)", first_line):
        return _untrusted_error(match[1], evidence)
    return ResolveError(f"ssh_config: {first_line}", evidence=evidence)


_results: dict[str, Options] = {}
_cache_location: tuple[str | None, ...] = ()
"""The environment values that located the state directory when the cache was loaded."""


def _load_cache() -> dict[str, Options]:
    """Return the cached results by their key, including those of earlier runs.

    The file is read once, and again only if the state directory has moved.
    """
    global _cache_location
    location = (os.environ.get("XDG_STATE_HOME"), os.environ.get("HOME"))
    if _cache_location == location:
        return _results

    _cache_location = location
    _results.clear()
    for line in _read_cache_lines():
        with contextlib.suppress(ValueError, AttributeError, TypeError):  # skip incomplete or incompatible lines
            key, result = json.loads(line)
            _results[key] = {keyword: tuple(values) for keyword, values in result.items()}
    return _results


def _read_cache_lines() -> list[str]:
    """Return the lines of the cache file, or none if it cannot be read. A file that has grown too large is removed."""
    try:
        file = store.ensure_state_dir() / _CACHE_FILE
        if file.stat().st_size > _MAX_CACHE_BYTES:
            file.unlink()  # the read below then fails, which gives no lines
        return file.read_text("utf-8", "surrogateescape").split("\n")
    except OSError, StateError:
        return []


def _store_result(key: str, result: Options) -> None:
    """Cache a result in memory, and also in the cache file unless it may contain secrets."""
    _load_cache()[key] = result
    may_have_secrets = not _NOT_STORED.isdisjoint(result)
    if may_have_secrets:
        return

    line = json.dumps([key, result], separators=(",", ":")) + "\n"
    with contextlib.suppress(OSError, StateError):  # the next run queries again
        file = store.ensure_state_dir() / _CACHE_FILE
        handle = os.open(file, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            os.write(handle, line.encode())  # a single write is safe with concurrent writers
        finally:
            os.close(handle)


def _digest(content: object) -> str:
    """Return a cache key for `content` and the installed ssh."""
    text = str(_identify_ssh()) + repr(content)
    return hashlib.sha256(text.encode("utf-8", "surrogateescape")).hexdigest()[:32]


@cache
def _identify_ssh() -> tuple[object, ...]:
    """Identify the ssh binary, because another version may give different results."""
    path = shutil.which("ssh")
    if not path:
        return ()
    info = os.stat(path)
    return path, info.st_mtime_ns, info.st_size


@cache
def local_user() -> str:
    """Return the default login name. As in OpenSSH, the password database comes before USER. Raises ResolveError."""
    try:
        return pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        pass
    try:
        return getpass.getuser()
    except KeyError, OSError:
        raise ResolveError("the local user has no name", hint="set ansible_user, or USER") from None


@cache
def _is_home(folder: str) -> bool:
    """Whether this is the home directory that OpenSSH uses."""
    return os.path.realpath(folder) == os.path.realpath(files.home())


def _get_user_config() -> Path:
    """Return the path of .ssh/config in HOME."""
    return _get_config_in(os.path.expanduser("~"))


@cache
def _get_config_in(folder: str) -> Path:
    return Path(folder, ".ssh", "config")
