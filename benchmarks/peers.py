"""Install the tools that we compare with, and give them their best ordinary configuration."""

from __future__ import annotations

import functools
import os
import subprocess
import sys
from pathlib import Path

from gridtui.ssh import login

REQUIREMENTS = {
    "dask": ("dask[distributed]",),
    "glances": ("glances>=4,<5",),
    "mitogen": ("mitogen>=0.3.54",),
    "parallel-ssh": ("parallel-ssh",),
    "pyinfra": ("pyinfra>=3",),
    "queues": ("huey", "litequeue", "persist-queue"),
}


def install(name: str) -> Path:
    """Return a directory for PYTHONPATH with this peer from PyPI. It is kept in the user's cache."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "gridtui-benchmarks")
    folder = cache / f"{name}-{sys.implementation.cache_tag}"
    if not folder.exists():
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-warn-conflicts"]
        subprocess.run([*pip, "--upgrade", "--target", f"{folder}.new", *REQUIREMENTS[name]], check=True)
        Path(f"{folder}.new").rename(folder)
    return folder


@functools.cache
def list_ssh_options() -> tuple[str, ...]:
    """Return the options that make OpenSSH prefer the same cryptography as gridtui."""
    known = subprocess.run(["ssh", "-Q", "kex"], capture_output=True, text=True, check=True).stdout.split()
    exchanges = ",".join(name for name in login.KEX.lstrip("^").split(",") if name in known)
    return f"KexAlgorithms={exchanges}", f"Ciphers={login.CIPHERS}"


def tune_ssh(config: str) -> str:
    """Add those options to the text of an ssh_config."""
    return config + "Host *\n" + "".join(f"  {option}\n" for option in list_ssh_options())


def tune_ansible(*, mitogen: bool = False, persist: str = "60s") -> dict[str, str]:
    """Return the environment for pipelining, enough forks, master connections and those options."""
    options = ("ControlMaster=auto", f"ControlPersist={persist}", *list_ssh_options())
    environment = {
        "ANSIBLE_PIPELINING": "1",
        "ANSIBLE_FORKS": "16",
        "ANSIBLE_SSH_ARGS": " ".join(f"-o {option}" for option in options),
    }
    if mitogen:
        plugins = install("mitogen") / "ansible_mitogen/plugins/strategy"
        environment |= {"ANSIBLE_STRATEGY_PLUGINS": str(plugins), "ANSIBLE_STRATEGY": "mitogen_linear"}
    return environment
