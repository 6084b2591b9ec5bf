"""Library warnings are hidden unless requested."""

import subprocess
import sys

import pytest

from gridtui._base import library_warnings
from gridtui.inventory import ansible_cli

WARNING = "import warnings; warnings.warn('DSA is deprecated')"


@pytest.mark.parametrize(
    "head",
    [
        f"#!{sys.executable}\n",
        f"#!{sys.executable} -E\n",  # pipx
        "#!/usr/bin/env python3\n",
        # Where the path of Python is long or has a space.
        f"""#!/bin/sh\n'''exec' "{sys.executable}" -E "$0" "$@"\n' '''\n""",
    ],
)
@pytest.mark.parametrize("shown", [False, True])
def test_a_python_program_that_we_start_is_as_quiet_as_we_are(tmp_path, monkeypatch, head, shown):
    script = tmp_path / "ansible-inventory"
    script.write_text(f"{head}import sys\n{WARNING}\nprint(sys.argv[1])\n")
    script.chmod(0o755)
    monkeypatch.setattr(library_warnings, "_shown", shown)

    done = subprocess.run([*ansible_cli.command(str(script)), "--list"], capture_output=True, text=True, check=True)

    assert done.stdout == "--list\n"
    assert ("DSA is deprecated" in done.stderr) is shown


@pytest.mark.parametrize("content", ["#!/bin/sh\necho $1\n", "", "\x7fELF\x00", "#!'\n"])
def test_any_other_program_is_called_by_its_name(tmp_path, content):
    script = tmp_path / "ansible-inventory"
    script.write_text(content)

    assert ansible_cli.command(str(script)) == [str(script)]


MODULES = ("fleet", "ssh.pool", "provision.login", "sim.server", "push.peers.agent")


@pytest.mark.slow
@pytest.mark.parametrize("library", ["asyncssh.crypto", "paramiko", "cryptography.utils"])
def test_a_program_that_imports_gridtui_sees_only_its_own_warnings(library):
    """Covers any warning at import, including those of future library versions."""
    code = "import warnings, gridtui." + ", gridtui.".join(MODULES) + "\n"
    code += f"exec(\"warnings.warn('theirs')\", {{'__name__': {library!r}, 'warnings': warnings}})\n"
    code += "warnings.warn('its own')"

    done = subprocess.run([sys.executable, "-E", "-c", code], capture_output=True, text=True, check=True)

    assert done.stderr == "<string>:3: UserWarning: its own\n"
