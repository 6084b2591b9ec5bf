"""The guard script under dash and busybox, in a temporary root directory."""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import signal
import stat
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.waiting import TIMEOUT, until

pytestmark = pytest.mark.slow

SCRIPT = Path(__file__).parents[2] / "playbooks" / "roles" / "guard" / "files" / "guard"
SHELLS = {"dash": ("dash",), "busybox": ("busybox", "ash")}
"""Seconds after which a test gives up on a timer."""


class Guard:
    """One node's guard below `root`."""

    def __init__(self, shell: tuple[str, ...], root: Path) -> None:
        self.shell = shell
        self.root = root
        self.changes = root / "var/lib/gridtui/changes"

    def __call__(self, *words: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*self.shell, str(SCRIPT), *words],
            input=stdin,
            env={"GRIDTUI_GUARD_ROOT": str(self.root), "PATH": os.environ["PATH"]},
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            check=False,
            start_new_session=True,
        )

    def arm(self, ident: str, seconds: int, *lines: str) -> None:
        done = self("arm", ident, str(seconds), stdin="".join(f"{line}\n" for line in lines))
        assert done.returncode == 0, done.stderr
        assert done.stdout == f"armed {ident} {seconds} shell\n"

    def states(self) -> list[str]:
        """Each change's id and state."""
        return [" ".join((line.split()[0], line.split()[2])) for line in self("status").stdout.splitlines()]

    def timer(self, ident: str) -> int:
        """The process group that waits."""
        return int((self.changes / ident / "1/timer").read_text().split()[1])


def _lives(group: int) -> bool:
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return False
    return True


once = pytest.mark.parametrize("guard", ["dash"], indirect=True)
"""For slow tests that do not depend on the shell."""


@pytest.fixture(params=SHELLS)
def shell(request: pytest.FixtureRequest) -> tuple[str, ...]:
    return SHELLS[request.param]


@pytest.fixture
def guard(shell: tuple[str, ...], tmp_path: Path) -> Iterator[Guard]:
    guard = Guard(shell, tmp_path / "root")
    yield guard
    for timer in guard.changes.glob("*/*/timer"):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(int(timer.read_text().split()[1]), signal.SIGKILL)


def test_prove_sees_a_timer_fire(guard: Guard) -> None:
    began = time.monotonic()
    done = guard("prove")
    assert (done.returncode, done.stdout) == (0, "proven shell\n")
    assert time.monotonic() - began >= 0.9
    assert not list((guard.root / "var/lib/gridtui").glob("proof*"))


def test_a_failed_check_refuses_the_confirmation(guard: Guard, tmp_path: Path) -> None:
    fixed = tmp_path / "fixed"
    guard.arm("a", 600, "save reason echo wrong port", f'check cat "$SAVED/reason"; test -e {fixed}')
    guard.arm("a", 600, "check true")
    refused = guard("confirm", "a")
    assert (refused.returncode, refused.stderr) == (1, "guard: wrong port\n")
    assert guard.states() == ["a armed"] * 2
    fixed.touch()
    assert guard("confirm", "a").stdout == "confirmed a\n"


def _make(path: Path, kind: str, text: str) -> None:
    match kind:
        case "file":
            path.write_text(text)
            path.chmod(0o640)
        case "folder":
            path.mkdir(mode=0o750)
            (path / text).write_text(text)
        case "link":
            path.symlink_to(text)


def _seen(path: Path) -> tuple[str, ...]:
    if path.is_symlink():
        return ("link", os.readlink(path))
    if path.is_dir():
        mode = oct(stat.S_IMODE(path.stat().st_mode))
        return ("folder", mode, *sorted(f"{one.name}={one.read_text()}" for one in path.iterdir()))
    if path.exists():
        return ("file", oct(stat.S_IMODE(path.stat().st_mode)), path.read_text())
    return ("absent",)


def test_every_kind_of_path_is_restored(guard: Guard, tmp_path: Path) -> None:
    """Each file type is replaced by every other. Directories created for a new file are removed."""
    kinds = ("absent", "file", "folder", "link")
    place = tmp_path / "a place"
    place.mkdir()
    paths = {(before, after): place / f"{before} to {after}" for before in kinds for after in kinds}
    for (before, _), path in paths.items():
        _make(path, before, "old")
    before_all = {key: _seen(path) for key, path in paths.items()}
    new = place / "new" / "deeper" / "file"
    order = tmp_path / "order"
    lines = [f"path {path}" for path in [*paths.values(), new]]
    lines += [f"save words echo 'two  words'; echo {place.name}"]
    lines += [
        f"before ls {shlex.quote(str(new))} >>{order}",
        f'after cat "$SAVED/words" >>{order}',
        f"after echo z >>{order}",
    ]
    guard.arm("r1", 60, "playbook firewall", "who me@here", "# a remark", "", *lines)
    for (_, after), path in paths.items():
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
        _make(path, after, "new")
    new.parent.mkdir(parents=True)
    new.write_text("new")
    done = guard("rollback", "r1")
    assert (done.returncode, done.stdout.splitlines()[-1]) == (0, "rolled-back r1"), done.stderr
    assert {key: _seen(path) for key, path in paths.items()} == before_all
    assert sorted(place.iterdir()) == sorted(path for (before, _), path in paths.items() if before != "absent")
    assert order.read_text() == f"{new}\ntwo  words\n{place.name}\nz\n"
    assert guard("rollback", "r1").returncode == 0  # again changes nothing


@pytest.mark.invariant
def test_an_unconfirmed_change_is_rolled_back(guard: Guard, tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text("old")
    guard.arm("r1", 2, "playbook firewall", f"path {file}")
    file.write_text("new")
    run, playbook, state, _, left = guard("status").stdout.split()
    assert (run, playbook, state) == ("r1", "firewall", "armed")
    assert 0 <= int(left) <= 2
    until(lambda: guard.states() == ["r1 rolled-back"], "the rollback")
    assert file.read_text() == "old"
    late = guard("confirm", "r1")
    assert late.returncode == 3
    assert "was rolled back" in late.stderr
    assert file.read_text() == "old"


@pytest.mark.invariant
def test_confirmed_stays_and_can_still_be_rolled_back(guard: Guard, tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text("old")
    guard.arm("r1", 600, f"path {file}")
    timer = guard.timer("r1")
    file.write_text("new")
    assert guard("confirm", "r1").returncode == 0
    assert guard("confirm", "r1").stdout == "confirmed r1\n"
    until(lambda: not _lives(timer), "the timer's end")
    assert guard("fire", "r1", "1").returncode == 0  # a timer that fires anyway
    assert (file.read_text(), guard.states()) == ("new", ["r1 confirmed"])
    assert guard("rollback", "r1").returncode == 0
    assert (file.read_text(), guard.states()) == ("old", ["r1 rolled-back"])
    assert guard("confirm", "r1").returncode == 3


@pytest.mark.parametrize("name", ["file", "folder/file"])
def test_a_confirmed_change_is_not_rolled_back_over_an_edit(guard: Guard, tmp_path: Path, name: str) -> None:
    (tmp_path / "folder").mkdir()
    file = tmp_path / name
    file.write_text("old")
    guard.arm("r1", 600, "playbook ssh", f"path {tmp_path}/file", f"path {tmp_path}/folder")
    file.write_text("new")
    guard("confirm", "r1")
    file.write_text("mine")
    refused = guard("rollback", "r1")
    assert refused.returncode == 1 and f"{file} has been edited" in refused.stderr
    assert (file.read_text(), guard.states()) == ("mine", ["r1 confirmed"])
    file.write_text("new")
    assert guard("rollback", "r1").stdout == "rolled-back r1\n"
    assert file.read_text() == "old"


def test_a_confirmed_change_is_not_rolled_back_in_other_surroundings(guard: Guard, tmp_path: Path) -> None:
    ports = tmp_path / "ports"
    guard.arm("r1", 600, f"watch sshd's ports=name={ports}; cat $name", "watch other things=true")
    ports.write_text("22")
    guard("confirm", "r1")
    ports.write_text("2222")
    assert guard("rollback", "r1").stderr.startswith("guard: sshd's ports have changed since")
    assert guard.states() == ["r1 confirmed"]
    ports.write_text("22")
    assert guard("rollback", "r1").returncode == 0


def test_a_repeated_rollback_names_a_later_change(guard: Guard, tmp_path: Path) -> None:
    guard.arm("r1", 600, f"path {tmp_path}/file")
    guard("rollback", "r1")
    guard.arm("r2", 600, f"path {tmp_path}/file")
    assert "the later change r2" in guard("rollback", "r1").stderr


def test_a_rollback_saves_the_edits_in_its_window(guard: Guard, tmp_path: Path) -> None:
    ours = tmp_path / "ours"
    theirs = tmp_path / "their file"
    theirs.write_text("old")
    guard.arm("r1", 600, f"path {ours}", f"path {theirs}")
    ours.write_text("new")
    guard("during", "r1", "true")
    theirs.write_text("mine")
    backup = Path(guard("rollback", "r1").stdout.splitlines()[0].removeprefix("saved "))
    assert [path.read_text() for path in backup.rglob("*") if path.is_file()] == ["mine"]
    assert theirs.read_text() == "old"


@once
def test_one_at_a_time(guard: Guard, tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text("old")
    guard.arm("r1", 60, "playbook ssh", "who ann@desk", f"path {file}")
    second = guard("arm", "r2", "60", stdin=f"path {file}\n")
    assert second.returncode == 75
    assert "change r1 (ssh) of ann@desk is armed" in second.stderr
    assert guard.states() == ["r1 armed"]
    assert guard("confirm", "r1").returncode == 0
    guard.arm("r2", 60, f"path {file}")
    assert guard("rollback", "r1").stderr == "guard: the later change r2 touched the same files: roll that back first\n"
    assert guard("rollback", "r2").returncode == guard("rollback", "r1").returncode == 0


@once
def test_two_at_once_and_one_of_them_waits(guard: Guard) -> None:
    with ThreadPoolExecutor() as threads:
        done = list(threads.map(lambda name: guard("arm", name, "60", stdin="playbook p\n"), ("r1", "r2", "r3")))
    assert sorted(one.returncode for one in done) == [0, 75, 75]
    assert len(guard.states()) == 1


@once
def test_parts_of_one_run_are_decided_together(guard: Guard, tmp_path: Path) -> None:
    file = tmp_path / "file"
    other = tmp_path / "other"
    file.write_text("1")
    guard.arm("r1", 60, "playbook ssh", f"path {file}")
    timer = guard.timer("r1")
    file.write_text("2")
    guard.arm("r1", 3, "playbook mesh", f"path {file}", f"path {other}")
    assert guard.timer("r1") != timer
    file.write_text("3")
    other.write_text("3")
    assert guard("fire", "r1", "1").returncode == 0  # the first timer, which was replaced
    assert guard.states() == ["r1 armed", "r1 armed"]
    until(lambda: guard.states() == ["r1 rolled-back", "r1 rolled-back"], "the rollback")
    assert file.read_text() == "1"
    assert not other.exists()


@once
def test_a_killed_arm_leaves_the_previous_timer_active(guard: Guard, tmp_path: Path) -> None:
    """Killed between storing the part and starting its timer: only the old timer can still roll back."""
    file = tmp_path / "file"
    file.write_text("old")
    guard.arm("r1", 3, f"path {file}")
    file.write_text("new")
    part = guard.changes / "r1/1/2"
    part.mkdir()
    for name, text in (("playbook", "ssh"), ("order", "2"), ("time", "1795298517")):
        (part / name).write_text(f"{text}\n")
    until(lambda: file.read_text() == "old", "the rollback")
    until(lambda: set(guard.states()) == {"r1 rolled-back"}, "its end")


@once
def test_either_the_timer_or_the_confirmation_wins(guard: Guard, tmp_path: Path) -> None:
    file = tmp_path / "file"
    for number in (1, 2):
        name = f"r{number}"
        file.write_text("old")
        guard.arm(name, 60, f"path {file}")
        file.write_text("new")
        calls = [("confirm", name), ("fire", name, str(number)), ("fire", name, str(number)), ("confirm", name)]
        with ThreadPoolExecutor() as threads:
            done = list(threads.map(lambda words: guard(*words).returncode, calls))
        state = guard.states()[-1]
        confirmed = state == f"{name} confirmed"
        assert confirmed or state == f"{name} rolled-back"
        assert file.read_text() == ("new" if confirmed else "old")
        assert [done[0], done[3]] == ([0, 0] if confirmed else [3, 3])


@pytest.mark.invariant
@once
def test_a_failed_rollback_is_retried(guard: Guard, tmp_path: Path) -> None:
    file = tmp_path / "file"
    flag = tmp_path / "flag"
    file.write_text("old")
    guard.arm("r1", 1, f"path {file}", f"after test -e {flag}")
    file.write_text("new")
    until(lambda: guard.states() == ["r1 rolling-back"], "the first try")
    until(lambda: file.read_text() == "old", "what could be brought back")
    refused = guard("arm", "r2", "9", stdin="playbook p\n")
    assert refused.returncode == 75
    assert "being rolled back" in refused.stderr
    assert guard("confirm", "r1").returncode == 3
    flag.touch()
    until(lambda: guard.states() == ["r1 rolled-back"], "the second try")


@once
def test_late_changes_are_refused_or_rolled_back(guard: Guard, tmp_path: Path) -> None:
    """A controller so slow that the window is over before it changes anything."""
    file = tmp_path / "file"
    file.write_text("old")
    guard.arm("r1", 60, f"path {file}")
    done = guard("during", "r1", "sh", "-c", f'cat > {file}; echo "$1"; exit 7', "sh", "a b", stdin="new")
    assert (done.returncode, done.stdout, file.read_text()) == (7, "a b\n", "new")
    assert guard("fire", "r1", "1").returncode == 0
    late = guard("during", "r1", "sh", "-c", f"echo late > {file}")
    assert late.returncode == 3
    assert "change r1 (change) is no longer armed" in late.stderr
    assert file.read_text() == "old"
    file.write_text("late")
    assert guard("rollback", "r1").returncode == 0
    assert file.read_text() == "late"
    assert guard("rollback", "r1", "again").returncode == 0
    assert (file.read_text(), guard.states()) == ("old", ["r1 rolled-back"])
    assert guard("during", "r2", "true").returncode == 4


@once
def test_a_killed_timer_does_not_block_later_changes(guard: Guard, tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text("old")
    guard.arm("r1", 1, f"path {file}")
    os.killpg(guard.timer("r1"), signal.SIGKILL)
    file.write_text("new")
    until(lambda: guard("status").stdout.split()[4] == "0", "the end of the window")
    guard.arm("r2", 60, f"path {file}")
    assert file.read_text() == "old"
    assert guard.states() == ["r1 rolled-back", "r2 armed"]


@once
def test_the_timer_outlives_the_login_that_armed_it(guard: Guard, tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text("old")
    words = [*guard.shell, str(SCRIPT), "arm", "r1", "2"]
    env = {"GRIDTUI_GUARD_ROOT": str(guard.root), "PATH": os.environ["PATH"]}
    login = subprocess.Popen(words, env=env, stdin=subprocess.PIPE, text=True, start_new_session=True)
    login.communicate(f"path {file}\n", timeout=TIMEOUT)
    assert login.returncode == 0
    file.write_text("new")
    assert os.getsid(guard.timer("r1")) == guard.timer("r1") != login.pid
    assert not _lives(login.pid)
    until(lambda: file.read_text() == "old", "the rollback")


@pytest.mark.invariant
@once
def test_a_boot_within_the_window_rolls_back(guard: Guard, tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text("old")
    cron = guard.root / "etc/cron.d"
    cron.mkdir(parents=True)
    guard.arm("r1", 60, f"path {file}")
    assert (cron / "gridtui-guard").read_text() == f"@reboot root /bin/sh {SCRIPT} boot\n"
    file.write_text("new")
    os.killpg(guard.timer("r1"), signal.SIGKILL)
    assert guard("boot").returncode == 0
    assert (file.read_text(), guard.states(), list(cron.iterdir())) == ("old", ["r1 rolled-back"], [])
    assert guard("boot").returncode == 0


@pytest.mark.parametrize(
    ("words", "stdin", "status", "output"),
    [
        (("arm", "../x", "9"), "", 2, "invalid id"),
        (("arm", "", "9"), "", 2, "invalid id"),
        (("arm", "-x", "9"), "", 2, "invalid id"),
        (("arm", "a b", "9"), "", 2, "invalid id"),
        (("arm", "a" * 81, "9"), "", 2, "longer than 80"),
        (("arm", "a", "0"), "", 2, "invalid number"),
        (("arm", "a", "-1"), "", 2, "invalid number"),
        (("arm", "a", "1e9"), "", 2, "invalid number"),
        (("arm", "a", "9"), "path etc/x\n", 2, "must be absolute"),
        (("arm", "a", "9"), "path /\n", 2, "path"),
        (("arm", "a", "9"), "path /etc\n", 2, "must be absolute"),
        (("arm", "a", "9"), "path /etc/../x\n", 2, "must be normalised"),
        (("arm", "a", "9"), "paths /etc/x\n", 2, "unknown keyword"),
        (("arm", "a", "9"), "save ../x id\n", 2, "invalid name"),
        (("arm", "a", "9"), "save x false\n", 1, "nothing was changed"),
        (("confirm", "nobody"), "", 4, "unknown change nobody"),
        (("rollback", "nobody"), "", 4, "unknown change nobody"),
        (("confirm", "*"), "", 2, "invalid id"),
        (("rollback", "nobody", "twice"), "", 2, "invalid argument"),
        (("during", "nobody"), "", 2, "usage"),
        (("arm", "a"), "", 2, "usage"),
        ((), "", 2, "usage"),
    ],
)
def test_invalid_input(guard: Guard, words: tuple[str, ...], stdin: str, status: int, output: str) -> None:
    done = guard(*words, stdin=stdin)
    assert done.returncode == status
    assert output in done.stderr
    assert guard.states() == []


def test_nothing_is_armed_on_an_unwritable_disk(guard: Guard) -> None:
    guard.root.mkdir()
    (guard.root / "var").write_text("in the way")
    done = guard("arm", "r1", "9", stdin="playbook p\n")
    assert done.returncode == 1
    assert "cannot create" in done.stderr


@once
def test_old_changes_are_pruned(guard: Guard) -> None:
    for number in range(1, 26):
        part = guard.changes / f"old{number}" / "1" / "1"
        part.mkdir(parents=True)
        (part / "order").write_text(f"{number}\n")
        (part / "playbook").write_text("ssh\n")
        (part / "time").write_text("1\n")
        (part.parent / "decision").write_text("confirm\n")
    (guard.changes.parent / "count").write_text("25\n")
    guard.arm("r1", 60, "playbook p")
    states = guard.states()
    assert states[0] == "old7 confirmed"
    assert len(states) == 20
    assert states[-1] == "r1 armed"
