"""The import of asyncssh by a short command."""

import os
import subprocess
import sys

import pytest


@pytest.mark.slow
def test_no_compiler_starts_and_the_path_returns(tmp_path):
    for name in "gcc", "ld":
        (tmp_path / name).write_text(f"#!/bin/sh\n: >{tmp_path}/started\n")
        (tmp_path / name).chmod(0o755)
    code = "import os, gridtui.ssh.startup as s; s.import_asyncssh(); import asyncssh; print(os.environ['PATH'])"
    environment = os.environ | {"PATH": str(tmp_path), "LD_LIBRARY_PATH": ""}
    assert subprocess.check_output([sys.executable, "-c", code], env=environment, text=True) == f"{tmp_path}\n"
    assert not (tmp_path / "started").exists()
