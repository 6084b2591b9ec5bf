"""Parts of `onnode.sh`, run by the real shell in a home of our own."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from gridtui.push.peers.member import load_script


def keys(home: Path, commands: str, shell: str = "sh") -> subprocess.CompletedProcess[bytes]:
    """Run shell text that sees the script's functions."""
    text = load_script()
    functions = text[: text.index('main "$@"')]
    full = f"umask 077\nLC_ALL=C\nexport LC_ALL\nauthorized_keys=$HOME/.ssh/authorized_keys\n{functions}\n{commands}\n"
    return subprocess.run(
        [shell, "-c", full], env={**os.environ, "HOME": str(home)}, capture_output=True, timeout=60, check=False
    )
