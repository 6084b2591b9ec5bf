"""The scripts of the probes mean the same after their lines were joined, and fit the ways in which they are sent."""

import re
import subprocess
from pathlib import Path

import pytest

from gridtui.monitor import probes
from gridtui.monitor.probes.faults import NETWORK_TYPES
from gridtui.monitor.probes.shell import read_as_line, read_compact

FOLDER = Path(probes.__file__).parent
SENT_WITH_THEIR_LINES = {"commands.sh", "reports.sh", "services.sh", "updates.sh"}
JOINED = sorted({path.name for path in FOLDER.glob("*.sh")} - SENT_WITH_THEIR_LINES)
SSH_PACKET = 32768
CSH_WORD = 8000


def reformat(script: str) -> list[str]:
    """Return the words of a script as bash prints it after parsing. Nothing of it runs."""
    program = f"wrapper() {{\n{script}\n}}\ndeclare -f wrapper"
    return subprocess.check_output(["bash", "-c", program], text=True).split()


@pytest.mark.parametrize("name", JOINED)
def test_joining_lines_changes_no_command(name: str) -> None:
    original = reformat((FOLDER / name).read_text())
    assert reformat(read_compact(name)) == original
    assert reformat(read_as_line(name)) == original


def test_the_loop_fits_into_one_ssh_packet() -> None:
    assert len(probes.script(probes.new_nonce())) < SSH_PACKET


@pytest.mark.parametrize(
    "command",
    [
        probes.facts_command(),
        probes.top_command(),
        probes.journal_command("a.service", sudo=True).removesuffix(" sh 'a.service'"),
        probes.containers_command("0" * 16, sudo=True),
    ],
    ids=["facts", "top", "journal", "containers"],
)
def test_commands_suit_every_login_shell(command: str) -> None:
    assert command.count("'") == 2
    assert not re.search(r"\n|![^ =]", command)
    assert len(command) < CSH_WORD


def test_the_loop_and_the_mount_query_know_the_same_network_types() -> None:
    in_loop = re.findall(r"\*' - (\S+) '\*", read_as_line("queries.sh"))
    assert sorted(in_loop) == sorted(NETWORK_TYPES.split("|"))
