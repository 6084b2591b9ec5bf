"""Supply uv, the Python package manager, to machines that lack it.

We take the static program from its makers' wheel on PyPI, and verify it by a hash that is fixed here. To update, copy
the names and hashes of a release from https://pypi.org/simple/uv/. The functions block.
"""

from __future__ import annotations

import hashlib
import io
import os
import platform
import re
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from ..._base.scripts import read_script
from ..._base.store import files
from ...errors import StagingError, UsageError
from ...model import clean
from ..model import Input, Spec, get_checkout
from ..spec.script import read_option_file
from ..staging import scanner
from ..staging.model import InputEntry, InputFile

VERSION = "0.13.15"
_WHEELS = {
    "x86_64": ("musllinux_1_1_x86_64", "cbcd4a8fac06e9877de0351aca0dc0a5960cbf4fb56a4033cdc294ffa5e63a18"),
    "i686": ("musllinux_1_1_i686", "bbd4878429b85bce49ae1820e6e599a2d3d3ed165c832549190061cf8a8924c1"),
    "aarch64": ("musllinux_1_1_aarch64", "90cdd39dec3db716a6cfcc3b90747c380c47ec5b5996f3c68df472f58ec34e77"),
    "armv7l": ("musllinux_1_1_armv7l", "804740c0892c27476cc68577be22cc59f3d99ebf492321c3b4335fef656856d1"),
    "riscv64": ("musllinux_1_1_riscv64", "f12244d8f89b2b6afa42e2c63ba8752f06592d3826bd9f8055e867009f1b03de"),
    "darwin-x86_64": ("macosx_10_12_x86_64", "c3ca48aa0e7c8a9af3af6317f4e9c7be139df337a0bb3c6259512cc650f18680"),
    "darwin-arm64": ("macosx_11_0_arm64", "ad07db18d9b73584fdd080232756121175c8444f09a1c2198c5652f5ff28a796"),
}
"""The platform tag and the SHA-256 of each wheel, by the machine type that `uname -m` prints."""
_INDEX_VARIABLES = ("UV_DEFAULT_INDEX", "UV_INDEX_URL", "PIP_INDEX_URL")
_TIMEOUT = 30.0
_MAX_PROJECT_FILE_BYTES = 64_000_000
_MAX_BYTES = 100 << 20
_UV_COMMAND = re.compile(r"(?<![\w./-])uvx?\s")
"""Finds the word `uv` or `uvx` in a command, but not as the end of a path or of another name."""


def is_wanted(spec: Spec) -> bool:
    """Whether a job may call uv: its command does, or its project has uv.lock, so that a Makefile or script may."""
    if _UV_COMMAND.search(spec.command):
        return True
    folders = (spec.project, get_checkout(spec).root or spec.project)
    return any(Path(folder, "uv.lock").exists() for folder in folders)


def _find_local() -> str:
    """Return the path of uv for this machine, and download it if it is not installed. Raises GridtuiError."""
    machine = platform.machine()
    if sys.platform == "darwin":
        machine = f"darwin-{machine}"
    return shutil.which("uv") or str(prepare_directory(machine) / "program" / "uv")


def prepare_directory(machine: str) -> Path:
    """Return a directory with the commands `uv` and `uvx`, downloading it at the first use. Raises GridtuiError.

    `machine` is a key of `_WHEELS`. Both commands are a wrapper script, and the real program is `program/uv`. A
    download also removes the directories of other versions.
    """
    if machine not in _WHEELS:
        raise StagingError(f"cannot supply uv for {clean(machine, 30)}", hint="install uv on the node")
    all_versions = files.ensure_state_dir() / "jobs" / "uv"
    directory = all_versions / f"{VERSION}-{machine}"
    if (directory / "uv").exists():
        return directory

    program = _download(*_WHEELS[machine])
    wrapper = read_script(Path(__file__).with_name("uv_wrapper.sh")).encode()
    with files.translate_errors(directory, "be written"):
        (directory / "program").mkdir(parents=True, exist_ok=True)
    files.write(directory / "program" / "uv", program, 0o700)
    files.write(directory / "uvx", wrapper, 0o700)
    files.write(directory / "uv", wrapper, 0o700)  # last, because it shows that the directory is complete

    for other in all_versions.iterdir():
        if not other.name.startswith(f"{VERSION}-"):
            shutil.rmtree(other, ignore_errors=True)
    return directory


def read_program(machine: str) -> bytes:
    return (prepare_directory(machine) / "program" / "uv").read_bytes()


def scan_directory(directory: Path) -> tuple[Sequence[InputEntry], dict[str, str]]:
    """Return the files and folders in `directory`, ready to be sent to nodes, and a local path for each SHA-256.

    Their names begin with `data`, as in every read-only tree that workspaces share (a data set).
    """
    hash_file = scanner.DigestCache()
    build_file_entry = scanner.describe_with(hash_file)
    # Each item is an entry with its local path.
    scanned = list(scanner.scan_input(Input(path=str(directory), name="data"), build_file_entry))
    paths = {entry.digest: path for entry, path in scanned if isinstance(entry, InputFile)}
    return [entry for entry, _ in scanned], paths


def _download(tag: str, digest: str) -> bytes:
    """Return the program from the wheel with this platform tag and SHA-256. Raises StagingError."""
    import http.client
    import zipfile
    from urllib.parse import urlsplit
    from urllib.request import urlopen

    index = _get_package_index()
    try:
        with urlopen(_find_wheel(index, tag), timeout=_TIMEOUT) as reply:  # noqa: S310
            wheel = reply.read(_MAX_BYTES)
        if hashlib.sha256(wheel).hexdigest() != digest:
            raise ValueError("the file has a wrong hash")
    except (OSError, ValueError, http.client.HTTPException) as error:
        is_private = "@" in index  # the error could repeat the password
        reason = "logins are not supported" if is_private else clean(str(getattr(error, "reason", error)), 200)
        raise StagingError(
            f"cannot download uv {VERSION} from {urlsplit(index).hostname}: {reason}",
            hint="install uv on the node, or set UV_DEFAULT_INDEX here to a mirror of PyPI",
        ) from None

    with zipfile.ZipFile(io.BytesIO(wheel)) as archive:
        return archive.read(f"uv-{VERSION}.data/scripts/uv")


def _get_package_index() -> str:
    """Return the URL of the user's mirror of PyPI, or else of PyPI."""
    for name in _INDEX_VARIABLES:
        if os.environ.get(name):
            return os.environ[name]
    return "https://pypi.org/simple"


def _find_wheel(index: str, tag: str) -> str:
    """Return the URL of our version's wheel, from uv's page in a package index. Raises ValueError if it has none."""
    import html
    from urllib.parse import urljoin
    from urllib.request import urlopen

    with urlopen(index.rstrip("/") + "/uv/", timeout=_TIMEOUT) as reply:  # noqa: S310
        page_url: str = reply.url
        page: str = reply.read(_MAX_BYTES).decode("utf-8", "replace")
    links: list[str] = re.findall(r'href="([^"#]*)', page)
    for link in links:
        if f"uv-{VERSION}-" in link and f"{tag}.whl" in link:
            return urljoin(page_url, html.unescape(link))
    raise ValueError("it does not have this version")


def export_requirements(path: Path) -> str:
    """Return the dependencies of uv.lock or pyproject.toml as requirements, without the project itself.

    If uv.lock is beside the path, that is used. Raises UsageError.
    """
    import subprocess
    import tomllib

    content = read_option_file(path, _MAX_PROJECT_FILE_BYTES, "the requirements")
    try:
        if not path.with_name("uv.lock").exists():
            project = tomllib.loads(content.decode("utf-8-sig")).get("project", {})
            if "dependencies" not in project:
                raise ValueError("it has no `dependencies` under [project]")
            return "".join(f"{line}\n" for line in project["dependencies"])
        # Take uv.lock as it is, leave out the project's own packages, and print no comments.
        options = "--frozen", "--no-emit-workspace", "--no-header", "--no-annotate", "--quiet"
        done = subprocess.run([_find_local(), "export", *options], cwd=path.parent, capture_output=True, check=False)
        if done.returncode:
            raise ValueError(clean(b" ".join(done.stderr.split()), 300))
    except (OSError, ValueError, StagingError) as error:
        raise UsageError(f"cannot read the requirements {clean(str(path), 200)}: {clean(str(error), 400)}") from None
    return done.stdout.decode()
