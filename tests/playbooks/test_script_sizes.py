"""Scripts that reach a node as one argument of a command must stay well below the limit for an argument."""

import shlex

import pytest

from gridtui._base.scripts import read_script
from gridtui.exec.sudo import SudoHandshake
from gridtui.playbooks import losses, uses
from gridtui.playbooks.catalogue import shipped
from gridtui.ssh import portable

ROLES = shipped() / "roles"
MAX_BYTES = 96 << 10
"""Three quarters of the 128 KiB to which Linux limits one argument (execve(2))."""


def build_largest_losses_scripts() -> list[str]:
    """Return the scripts for a run that applies all shipped playbooks, and also undoes some."""
    names = [path.stem for path in shipped().glob("*.yml")]
    return losses.build_scripts([*names, "undo base", "undo users"], {})


def test_the_search_for_losses_fits() -> None:
    for script in build_largest_losses_scripts():
        # As a playbook run sends it, and as provisioning does.
        assert len(portable("", script).encode()) < MAX_BYTES
        assert len(SudoHandshake().script(script).encode()) < MAX_BYTES


def test_the_search_for_uses_fits() -> None:
    assert len(uses._build_command(sudo=True).encode()) < MAX_BYTES


@pytest.mark.parametrize(
    "names",
    [
        "record/files/adopted.sh record/files/record.sh",
        "guard/files/guard",
        "base/files/base.sh",
        "updates/files/kernels.sh updates/files/updates.sh",
        "visibility/files/reports.sh",
    ],
)
def test_the_scripts_of_tasks_fit(names: str) -> None:
    script = read_script(*(ROLES / name for name in names.split()))
    assert len(script.encode()) < MAX_BYTES


def test_the_command_that_detects_a_reboot_fits() -> None:
    """It is no module's argument, so it is quoted by the task, for sudo, and for the login's shell."""
    command = read_script(ROLES / "reboot/files/reboot.sh")
    for _ in range(3):
        command = shlex.quote(command)
    assert len(command.encode()) < MAX_BYTES


def test_stripped_scripts_have_no_here_documents() -> None:
    """Stripping the comment lines and the indentation would change their text."""
    assert "<<" not in "".join(build_largest_losses_scripts())
    assert "<<" not in read_script(ROLES / "record/files/record.sh")
