"""The node's end of the warm connection: keeps Ansible's `module_utils` imported, and forks for each command.

Sent as text to the node's Python (3.7 or newer); uses the standard library alone, writes no file, and ends with its input.
A module is still started by Ansible's own wrapper, unchanged. Only its imports are served from memory.

Request: command, input, then for a module the name of its archive and (the first time) the archive.
Reply: exit status, output, error output; or `restart` when a new process has to run it.
"""

from __future__ import annotations

import base64
import contextlib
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
from typing import Any

PRELOADED = ("ansible.module_utils.basic", "ansible.module_utils._internal._ansiballz._loader")
LOGIN_FILES = "passwd group environment default/locale localtime sudoers sudoers.d security/limits.conf security/limits.d"  # fmt: skip
"""In /etc: a process gets what they define at its start, so a change needs a new worker."""


@functools.lru_cache(maxsize=4096)
def compile_once(source: bytes, path: str) -> Any:
    return compile(source, path, "exec", dont_inherit=True)


@functools.lru_cache(maxsize=4096)
def uses_own_path(source: bytes) -> bool:
    """Ignore `({__file__ !s})`: up to ansible-core 2.18, every module comes with files that put it into an error message."""
    return bool(re.search(rb"(?<![\w.])__file__(?! !s}\))|get_module_path\(", source))


def read_first_environment() -> dict[bytes, bytes]:
    """Python has since set LC_CTYPE if the locale is C (PEP 538)."""
    with contextlib.suppress(OSError), open("/proc/self/environ", "rb") as file:
        return {name: value for name, _, value in (pair.partition(b"=") for pair in file.read().split(b"\0")) if name}
    return dict(os.environb)


class Importer(importlib.abc.SourceLoader):
    """Imports from the current module's archive."""

    def __init__(self) -> None:
        self.files: dict[str, bytes] = {}
        self.imported: dict[str, bytes] = {}

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        return importlib.util.spec_from_loader(name, self) if self.get_filename(name) in self.files else None

    def get_filename(self, name: str) -> str:
        path = "/<payload>/" + name.replace(".", "/")
        return path + ("/__init__.py" if path + "/__init__.py" in self.files else ".py")

    def get_data(self, path: str) -> bytes:
        if path not in self.files:
            raise FileNotFoundError(path)
        return self.files[path]

    def get_code(self, name: str) -> Any:
        path = self.get_filename(name)
        self.imported[path] = self.files[path]
        return compile_once(self.files[path], path)

    def prepare(self, archive: bytes) -> bool:
        """Load what the module needs. False if it has to run in a Python of its own."""
        try:
            files = unpack(archive)
            # Such modules read files from the archive on the disk.
            if any(not path.endswith(".py") or "/_embed/" in path or path.endswith("/embed.py") for path in files):
                return False
            if any(files.get(path, source) != source for path, source in self.imported.items()):
                return False  # a playbook's own version of something that is imported already
            self.files = files
            for name in PRELOADED:
                if self.get_filename(name) in files:
                    importlib.import_module(name)
            for path, source in files.items():
                # Such code needs the archive's real path, as apt and dnf do to start another interpreter.
                if path not in self.imported and (path.endswith("/respawn.py") or uses_own_path(source)):
                    return False
                compile_once(source, path)
        except (Exception, SystemExit):  # normal execution lets Ansible report the error
            return False
        gc.freeze()  # or each child copies all memory pages when it collects garbage
        return True


@functools.lru_cache(maxsize=16)
def unpack(archive: bytes) -> dict[str, bytes]:
    with zipfile.ZipFile(io.BytesIO(base64.b64decode(archive))) as opened:
        return {"/<payload>/" + name: opened.read(name) for name in opened.namelist()}


def read_stamps() -> list[float]:
    """When the accounts, the login's settings, Python and its packages were changed."""
    paths = ["/etc/" + name for name in LOGIN_FILES.split()]
    paths += [sys.executable, site.getusersitepackages(), *site.getsitepackages()]
    return [os.stat(path).st_ctime if os.path.exists(path) else 0 for path in paths]


def is_this_python(path: str) -> bool:
    """Compare the directory too, because it selects a virtual environment."""
    real = os.path.realpath
    folder = os.path.dirname
    return real(path) == real(sys.executable) and real(folder(path)) == real(folder(sys.executable))


def communicate(child: int, data: bytes, stdin: int, stdout: int, stderr: int) -> tuple[bytes, bytes, bytes]:
    """Feed a child and collect its result. As under sshd, the child survives a lost connection: it may be dpkg."""
    output = {stdout: bytearray(), stderr: bytearray()}
    reading = [stdout, stderr]
    writing = [stdin]
    left = memoryview(data)
    os.set_blocking(stdin, False)
    while reading or writing:
        readable, writable, _ = select.select([0, *reading], writing, [])
        if 0 in readable:
            sys.exit()
        for pipe in readable:
            piece = os.read(pipe, 1 << 16)
            output[pipe] += piece
            if not piece:
                reading.remove(pipe)
                os.close(pipe)
        if writable:
            try:
                left = left[os.write(stdin, left) :]
            except BrokenPipeError:
                left = left[:0]
            if not left:
                os.close(writing.pop())
    status = os.waitpid(child, 0)[1]
    code = os.WEXITSTATUS(status) if os.WIFEXITED(status) else 128 + os.WTERMSIG(status)
    return b"%d" % code, bytes(output[stdout]), bytes(output[stderr])


def serve() -> bytes:
    """Answer requests. Returns only in a child, with the wrapper of the module that the child is to run."""
    importer = Importer()
    stamps = read_stamps()
    first = True
    archives: dict[bytes, bytes] = {}
    sys.meta_path.insert(0, importer)
    with open(os.dup(1), "wb") as replies:

        def reply(*parts: bytes) -> None:
            replies.writelines([b"%d %d %d\n" % tuple(map(len, parts)), *parts])
            replies.flush()

        os.dup2(2, 1)  # an import that prints must not disturb the replies
        for sizes in sys.stdin.buffer:
            parts = [sys.stdin.buffer.read(int(size)) for size in sizes.split()]
            if [b"%d" % len(part) for part in parts] != sizes.split():
                break  # the connection ended within the request
            command, data, name, archive = parts
            if not first and (read_stamps() != stamps or (name and not is_this_python(os.fsdecode(command)))):
                reply(b"restart", b"", b"")
                break
            first = warm = False
            if name:
                archive = archives.setdefault(name, archive)
                data = data.replace(name, archive, 1)
                warm = importer.prepare(archive)
                sys.stdout.flush()
            stdin = os.pipe()
            stdout = os.pipe()
            stderr = os.pipe()
            theirs = (stdin[0], stdout[1], stderr[1])
            ours = (stdin[1], stdout[0], stderr[0])
            child = os.fork()
            if not child:
                for number, pipe in enumerate(theirs):
                    os.dup2(pipe, number)
                for pipe in theirs + ours:
                    os.close(pipe)
                if not warm:
                    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
                    os.execle("/bin/sh", "/bin/sh", "-c", command, read_first_environment())  # noqa: S606 - shell text
                return data
            for pipe in theirs:
                os.close(pipe)
            reply(*communicate(child, b"" if warm else data, *ours))
    sys.exit()


if __name__ == "__main__":
    os.write(1, b"gridtui-ready\n")
    wrapper = serve()
    sys.argv = [""]
    exec(compile(wrapper, "<stdin>", "exec", dont_inherit=True), {"__name__": "__main__"})  # noqa: S102
