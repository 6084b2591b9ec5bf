"""Supply uv where it is missing: the static program from its makers' wheel on PyPI, verified by a hash that is fixed here.

To update, copy the names and hashes of a release from https://pypi.org/simple/uv/. The functions block.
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
"""By `uname -m`."""
_INDEX_VARIABLES = ("UV_DEFAULT_INDEX", "UV_INDEX_URL", "PIP_INDEX_URL")
_TIMEOUT = 30.0
_MAX_PROJECT_FILE_BYTES = 64_000_000
_MAX_BYTES = 100 << 20
_WRAPPER = """#!/bin/sh
# What uv downloads stays in gridtui's directory, so that `gridtui clean` removes it. A sandbox cannot write there.
own=${0%/*/*/*/*/*}/uv
mkdir -p "$own" 2>/dev/null && [ -w "$own" ] || own=$HOME/.gridtui-uv
export UV_CACHE_DIR="${UV_CACHE_DIR:-$own/cache}" UV_PYTHON_INSTALL_DIR="${UV_PYTHON_INSTALL_DIR:-$own/python}"
case ${0##*/} in uvx) set -- tool run "$@" ;; esac
exec "${0%/*}/program/uv" "$@"
"""


def is_wanted(spec: Spec) -> bool:
    """A Makefile or script of a project with uv.lock may call it too."""
    folders = (spec.project, get_checkout(spec).root or spec.project)
    return bool(re.search(r"(?<![\w./-])uvx?\s", spec.command)) or any(Path(at, "uv.lock").exists() for at in folders)


def _find_local() -> str:
    """Return uv for this machine. Raises GridtuiError."""
    machine = "darwin-" * (sys.platform == "darwin") + platform.machine()
    return shutil.which("uv") or str(prepare_directory(machine) / "program" / "uv")


def prepare_directory(machine: str) -> Path:
    """Return a directory with the commands `uv` and `uvx`, downloading it at the first use. Raises GridtuiError."""
    if machine not in _WHEELS:
        raise StagingError(f"cannot supply uv for {clean(machine, 30)}", hint="install uv on the node")
    tools = files.ensure_state_dir() / "jobs" / "uv"
    directory = tools / f"{VERSION}-{machine}"
    if not (directory / "uv").exists():
        program = _download(*_WHEELS[machine])
        with files.translate_errors(directory, "be written"):
            (directory / "program").mkdir(parents=True, exist_ok=True)
        for name, content in (("program/uv", program), ("uvx", _WRAPPER.encode()), ("uv", _WRAPPER.encode())):
            files.write(directory / name, content, 0o700)
        for other in tools.iterdir():
            if not other.name.startswith(f"{VERSION}-"):
                shutil.rmtree(other, ignore_errors=True)
    return directory


def read_program(machine: str) -> bytes:
    return (prepare_directory(machine) / "program" / "uv").read_bytes()


def scan_directory(directory: Path) -> tuple[Sequence[InputEntry], dict[str, str]]:
    scanned = list(scanner.scan_input(Input(str(directory), "data"), scanner.describe_with(scanner.DigestCache())))
    paths = {entry.digest: path for entry, path in scanned if isinstance(entry, InputFile)}
    return [entry for entry, _ in scanned], paths


def _download(tag: str, digest: str) -> bytes:
    import html
    import http.client
    import zipfile
    from urllib.parse import urljoin, urlsplit
    from urllib.request import urlopen

    index = next(filter(None, map(os.environ.get, _INDEX_VARIABLES)), "https://pypi.org/simple")
    try:
        with urlopen(f"{index.rstrip('/')}/uv/", timeout=_TIMEOUT) as reply:  # noqa: S310
            page = reply.url
            links = re.findall(r'href="([^"#]*)', reply.read(_MAX_BYTES).decode("utf-8", "replace"))
        url = next((html.unescape(link) for link in links if f"uv-{VERSION}-" in link and f"{tag}.whl" in link), "")
        if not url:
            raise ValueError("it does not have this version")
        with urlopen(urljoin(page, url), timeout=_TIMEOUT) as reply:  # noqa: S310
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


def export_requirements(path: Path) -> str:
    """Return the dependencies of uv.lock or pyproject.toml, without the project itself. A lock file wins. Raises UsageError."""
    import subprocess
    import tomllib

    content = read_option_file(path, _MAX_PROJECT_FILE_BYTES, "the requirements")
    try:
        if not path.with_name("uv.lock").exists():
            project = tomllib.loads(content.decode("utf-8-sig")).get("project", {})
            if "dependencies" not in project:
                raise ValueError("it has no `dependencies` under [project]")
            return "".join(f"{line}\n" for line in project["dependencies"])
        options = "--frozen", "--no-emit-workspace", "--no-header", "--no-annotate", "--quiet"
        done = subprocess.run([_find_local(), "export", *options], cwd=path.parent, capture_output=True, check=False)
        if done.returncode:
            raise ValueError(clean(b" ".join(done.stderr.split()), 300))
    except (OSError, ValueError, StagingError) as error:
        raise UsageError(f"cannot read the requirements {clean(str(path), 200)}: {clean(str(error), 400)}") from None
    return done.stdout.decode()
