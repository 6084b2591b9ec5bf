"""The node's end of the warm connection: keeps Ansible's `module_utils` imported, and forks for each command.

relay.py sends this file as text to the node's Python (3.7 or newer). It uses the standard library alone, writes no
file, and ends with its input.

Ansible sends a module as a Python script, the "wrapper". That contains the "archive": a ZIP file in base64, with the
module and all that it imports. A module is still started by its wrapper, unchanged. Only its imports are served from
memory.

Each message is a line with the sizes of its parts, then the parts:

    request   the command; its input; for a module, the name of its archive; the archive, if it is new
    reply     the exit status, or `restart` if a new worker has to run the command; the output; the error output
"""

from __future__ import annotations

import base64
import functools
import gc
import importlib.abc
import importlib.util
import io
import os
import re
import select
import signal
import site
import sys
import zipfile
from collections.abc import Iterator
from typing import Any, BinaryIO

PRELOADED = ("ansible.module_utils.basic", "ansible.module_utils._internal._ansiballz._loader")
"""The parts of Ansible that the worker imports once, for all modules."""
LOGIN_FILES = (
    "/etc/passwd",
    "/etc/group",
    "/etc/environment",
    "/etc/default/locale",
    "/etc/localtime",
    "/etc/sudoers",
    "/etc/sudoers.d",
    "/etc/security/limits.conf",
    "/etc/security/limits.d",
)
"""A process gets what these files define at its start, so a change needs a new worker."""
ARCHIVE_ROOT = "/<payload>/"
"""The made-up directory in which the files of an archive appear."""
STDIN = 0
STDOUT = 1
STDERR = 2


@functools.lru_cache(maxsize=4096)
def compile_once(source: bytes, path: str) -> Any:
    return compile(source, path, "exec", dont_inherit=True)


@functools.lru_cache(maxsize=4096)
def uses_own_path(source: bytes) -> bool:
    """Whether source code looks up its own file, through `__file__` or `get_module_path()`.

    `({__file__ !s})` does not count: up to ansible-core 2.18, every module comes with files that put it into an error
    message.
    """
    return bool(re.search(rb"(?<![\w.])__file__(?! !s}\))|get_module_path\(", source))


def read_first_environment() -> dict[bytes, bytes]:
    """Return the environment with which this process was started.

    `os.environ` may differ from it, because Python sets LC_CTYPE if the locale is C (PEP 538).
    """
    try:
        with open("/proc/self/environ", "rb") as file:
            pairs = file.read().split(b"\0")
    except OSError:
        return dict(os.environb)

    environment = {}
    for pair in pairs:
        name, _, value = pair.partition(b"=")
        if name:
            environment[name] = value
    return environment


class Importer(importlib.abc.SourceLoader):
    """Imports from the current module's archive. Python's import system calls `find_spec` and the `get_` methods."""

    def __init__(self) -> None:
        self.files: dict[str, bytes] = {}
        """The content of each file in the current archive, by path."""
        self.imported: dict[str, bytes] = {}
        """The content of each file that has been imported from any archive, by path."""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        if self.get_filename(name) not in self.files:
            return None
        return importlib.util.spec_from_loader(name, self)  # type: ignore[arg-type]

    def get_filename(self, name: str) -> str:
        """Return the path under `ARCHIVE_ROOT` for an import: `a.b` gives `a/b/__init__.py`, or else `a/b.py`."""
        path = ARCHIVE_ROOT + name.replace(".", "/")
        package_file = path + "/__init__.py"
        return package_file if package_file in self.files else path + ".py"

    def get_data(self, path: str) -> bytes:
        if path not in self.files:
            raise FileNotFoundError(path)
        return self.files[path]

    def get_code(self, name: str) -> Any:
        """Return the compiled code for an import, and note which version of the file was imported."""
        path = self.get_filename(name)
        self.imported[path] = self.files[path]
        return compile_once(self.files[path], path)

    def prepare(self, archive: bytes) -> bool:
        """Make a module's archive the current one, import Ansible's common parts from it, and compile the rest.

        Return False if the module cannot run from memory, and needs a Python process of its own.
        """
        try:
            files = unpack(archive)
            if any(is_read_from_disk(path) for path in files) or self.conflicts_with_imported(files):
                return False

            self.files = files
            for name in PRELOADED:
                if self.get_filename(name) in files:
                    importlib.import_module(name)

            for path, source in files.items():
                # Files that the worker has imported are not checked: they have already run without a real path.
                if path not in self.imported and needs_real_path(path, source):
                    return False
                compile_once(source, path)
        except (Exception, SystemExit):  # normal execution lets Ansible report the error
            return False
        gc.freeze()  # or each child copies all memory pages when it collects garbage
        return True

    def conflicts_with_imported(self, files: dict[str, bytes]) -> bool:
        """Whether an archive has another version of a file that is imported already, such as a playbook's own."""
        return any(path in files and files[path] != source for path, source in self.imported.items())


def is_read_from_disk(path: str) -> bool:
    """Whether a file of an archive shows that its module needs the archive on the disk.

    That is so for data files, and for the files of Ansible's mechanism that embeds them (`_embed`, embed.py).
    """
    return not path.endswith(".py") or "/_embed/" in path or path.endswith("/embed.py")


def needs_real_path(path: str, source: bytes) -> bool:
    """Whether code needs the archive's real path, as apt and dnf do to start another interpreter."""
    return path.endswith("/respawn.py") or uses_own_path(source)


@functools.lru_cache(maxsize=16)
def unpack(archive: bytes) -> dict[str, bytes]:
    """Return the content of each file in an archive, by its path under `ARCHIVE_ROOT`."""
    with zipfile.ZipFile(io.BytesIO(base64.b64decode(archive))) as zip_file:
        return {ARCHIVE_ROOT + name: zip_file.read(name) for name in zip_file.namelist()}


def read_change_times() -> list[float]:
    """Return when the accounts, the login's settings, Python and its packages were last changed; 0 if missing."""
    paths = [*LOGIN_FILES, sys.executable, site.getusersitepackages(), *site.getsitepackages()]
    return [os.stat(path).st_ctime if os.path.exists(path) else 0 for path in paths]


def is_this_python(path: str) -> bool:
    """Whether a path names the Python that runs this worker."""
    if os.path.realpath(path) != os.path.realpath(sys.executable):
        return False
    # Virtual environments link to the same program, and differ only by their directory.
    return os.path.realpath(os.path.dirname(path)) == os.path.realpath(os.path.dirname(sys.executable))


def needs_new_worker(change_times: list[float], command: bytes, is_module: bool) -> bool:
    """Whether the node has changed since `change_times` were read, or a module asks for another Python."""
    if read_change_times() != change_times:
        return True
    # For a module, the command is only the path of the Python that should run it.
    return is_module and not is_this_python(os.fsdecode(command))


def read_requests() -> Iterator[list[bytes]]:
    """Yield the parts of each request, until the input ends."""
    for header in sys.stdin.buffer:
        sizes = [int(size) for size in header.split()]
        parts = [sys.stdin.buffer.read(size) for size in sizes]
        if [len(part) for part in parts] != sizes:
            return  # the connection ended within the request
        yield parts


def send_reply(replies: BinaryIO, status: bytes, stdout: bytes, stderr: bytes) -> None:
    header = b"%d %d %d\n" % (len(status), len(stdout), len(stderr))
    replies.writelines([header, status, stdout, stderr])
    replies.flush()


def fork_with_pipes() -> tuple[int, tuple[int, int, int]]:
    """Fork a child whose standard input, output and error output are new pipes.

    Like `os.fork`, it returns twice. The parent gets the child's id, and its own ends of these three pipes. The child
    gets the id 0, and must not use those ends.
    """
    stdin_reader, stdin_writer = os.pipe()
    stdout_reader, stdout_writer = os.pipe()
    stderr_reader, stderr_writer = os.pipe()
    child_ends = (stdin_reader, stdout_writer, stderr_writer)
    parent_ends = (stdin_writer, stdout_reader, stderr_reader)

    child = os.fork()
    if child == 0:
        os.dup2(stdin_reader, STDIN)
        os.dup2(stdout_writer, STDOUT)
        os.dup2(stderr_writer, STDERR)
        for pipe in parent_ends:
            os.close(pipe)
    for pipe in child_ends:
        os.close(pipe)
    return child, parent_ends


def exec_shell(command: bytes) -> None:
    """Replace this process by a shell that runs the command, without what Python has changed about the process."""
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    os.execle("/bin/sh", "/bin/sh", "-c", command, read_first_environment())  # noqa: S606 - shell text


def communicate(child: int, data: bytes, stdin: int, stdout: int, stderr: int) -> tuple[bytes, bytes, bytes]:
    """Write `data` to a child's input pipe, and return its exit status, its output and its error output.

    If the connection is lost meanwhile, the worker exits. As under sshd, the child survives that: it may be dpkg.
    """
    output = {stdout: bytearray(), stderr: bytearray()}
    open_outputs = [stdout, stderr]
    open_inputs = [stdin]
    unsent = memoryview(data)
    os.set_blocking(stdin, False)

    while open_outputs or open_inputs:
        readable, writable, _ = select.select([STDIN, *open_outputs], open_inputs, [])
        # `STDIN` is the worker's own input. No request comes while a command runs, so it is readable only at its end.
        if STDIN in readable:
            sys.exit()
        for pipe in readable:
            chunk = os.read(pipe, 1 << 16)
            output[pipe] += chunk
            if not chunk:  # the end of this output
                open_outputs.remove(pipe)
                os.close(pipe)
        if writable:
            unsent = write_some(stdin, unsent)
            if not unsent:
                open_inputs.remove(stdin)
                os.close(stdin)

    return b"%d" % wait_for_exit(child), bytes(output[stdout]), bytes(output[stderr])


def write_some(pipe: int, data: memoryview) -> memoryview:
    """Write as much as the pipe takes, and return the rest. Nothing is left if the reader has closed the pipe."""
    try:
        written = os.write(pipe, data)
    except BrokenPipeError:
        written = len(data)
    return data[written:]


def wait_for_exit(child: int) -> int:
    """Wait for a child, and return its exit status as a shell does: 128 plus the signal, if one has ended it."""
    _, status = os.waitpid(child, 0)
    if os.WIFEXITED(status):
        return os.WEXITSTATUS(status)
    return 128 + os.WTERMSIG(status)


def serve() -> bytes:
    """Answer requests, each in a child process.

    In the worker itself, this never returns. It returns in a child that is to run a module with the loaded imports,
    and gives that module's wrapper.
    """
    importer = Importer()
    sys.meta_path.insert(0, importer)
    change_times = read_change_times()
    archives: dict[bytes, bytes] = {}  # by name

    with open(os.dup(STDOUT), "wb") as replies:
        os.dup2(STDERR, STDOUT)  # an import that prints must not disturb the replies
        for number, (command, data, archive_name, new_archive) in enumerate(read_requests()):
            is_module = bool(archive_name)
            # This worker was started for the first request, so a new one could do no better.
            if number > 0 and needs_new_worker(change_times, command, is_module):
                send_reply(replies, b"restart", b"", b"")
                break

            is_warm = False
            if is_module:
                if archive_name not in archives:  # the relay sends each archive only once
                    archives[archive_name] = new_archive
                archive = archives[archive_name]
                # `data` is the wrapper, in which the relay has replaced the archive by its name. Put the archive back.
                data = data.replace(archive_name, archive, 1)
                is_warm = importer.prepare(archive)
                sys.stdout.flush()  # or the child would inherit what an import has printed

            # A "warm" child runs the wrapper in this Python. Any other becomes a shell, and reads `data` as its input.
            child, pipes = fork_with_pipes()
            if child == 0:
                if not is_warm:
                    exec_shell(command)  # never returns
                return data
            child_input = b"" if is_warm else data
            send_reply(replies, *communicate(child, child_input, *pipes))
    sys.exit()


if __name__ == "__main__":
    os.write(STDOUT, b"gridtui-ready\n")
    wrapper = serve()
    # Only a child gets here. It runs the wrapper as Python runs a script from standard input.
    sys.argv = [""]
    exec(compile(wrapper, "<stdin>", "exec", dont_inherit=True), {"__name__": "__main__"})  # noqa: S102
