"""`gridtui cron` and the crontab findings of `doctor`. A fake `crontab` program protects the user's real one."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from gridtui import Fleet
from gridtui._base import store
from gridtui.cli.service import key
from gridtui.settings import Settings, get_service_key

from ..program import Program
from ..receivers import HttpReceiver
from ..thresholds import CALM, disable_rules

LOCAL = "all:\n  hosts:\n    here: {ansible_connection: local}\n"
OTHERS = b"# m h dom mon dow\nMAILTO=me\n\n0 4 * * * backup  \n#* * * * * old # gridtui cron\n\xff\r\n"


@pytest.fixture
def crontab(program: Program) -> Path:
    """The file behind the fake `crontab`."""
    folder = program.folder / "bin"
    kept = program.folder / "crontab"
    folder.mkdir()
    script = folder / "crontab"
    script.write_text(
        f"""#!/bin/sh
[ -e {kept}.denied ] && {{ echo 'You are not allowed to use this program' >&2; exit 1; }}
case $1 in
    -l) [ -e {kept} ] || {{ echo 'no crontab for me' >&2; exit 1; }}; cat {kept} ;;
    -) cat > {kept} ;;
esac
"""
    )
    script.chmod(0o755)
    program.env["PATH"] = f"{folder}:{program.env['PATH']}"
    return kept


def as_cron(program: Program, line: str) -> subprocess.CompletedProcess[bytes]:
    """Run a line as cron does: without the schedule, `\\%` as `%`, and with nothing of this environment."""
    command = line.split(maxsplit=5)[5].replace(r"\%", "%")
    env = {"HOME": str(program.home), "PATH": "/usr/bin:/bin", "SHELL": "/bin/sh"}
    return subprocess.run(["/bin/sh", "-c", command], env=env, cwd=program.home, capture_output=True, check=False)


def test_the_line_works_in_cron(program: Program, crontab: Path) -> None:
    name = "50% of 'it' & \\ #1.yaml"
    program.inventory(LOCAL, name)
    program.env["XDG_STATE_HOME"] = str(program.folder / "100% state")
    done = program.run("-i", name, "cron", "--every", "5m")
    assert done.status == 0, done
    [line] = done.stdout.splitlines()
    assert line.startswith("*/5 * * * * ")
    first = as_cron(program, line)
    second = as_cron(program, line)
    assert first.returncode in (0, 1), first
    assert (second.stdout, second.stderr) == (b"", b"")
    assert list((program.folder / "100% state" / "gridtui").glob("check-*.json"))
    pasted = shlex.split(line, comments=True)
    assert str(program.folder / name) in pasted, "a shell reads the same word"
    assert not crontab.exists(), "printing installs nothing"


def test_the_inventory_and_the_settings_that_are_in_use(program: Program, crontab: Path) -> None:
    one = program.inventory(LOCAL, "one.yaml")
    two = program.inventory(LOCAL.replace("here", "there"), "two.yaml")
    settings = program.folder / "own.toml"
    settings.write_text("")
    line = program.run("-c", "own.toml", "cron", env={"GRIDTUI_INVENTORY": "one.yaml:two.yaml"}).stdout
    assert f" -i {one} -i {two} -c {settings} check --changed" in line


def test_the_program_as_it_was_called(program: Program, crontab: Path) -> None:
    link = program.folder / "gridtui"  # pipx and uv link to their environments
    link.symlink_to(Path(sys.executable).with_name("gridtui"))
    done = subprocess.run([link, "cron"], env=program.env, capture_output=True, text=True, check=True)
    assert f" {link} check --changed" in done.stdout


@pytest.mark.parametrize("others", [None, b"", OTHERS])
def test_install_changes_one_line(program: Program, crontab: Path, others: bytes | None) -> None:
    if others is not None:
        crontab.write_bytes(others)
    inventory = program.inventory(LOCAL)
    line = program.run("-i", inventory, "cron", "--install").out
    assert crontab.read_bytes() == (others or b"") + line
    crontab.write_bytes(crontab.read_bytes() + b"@daily after\n")
    before = crontab.stat().st_mtime_ns
    assert "unchanged" in program.run("-i", inventory, "cron", "--install").stderr
    assert crontab.stat().st_mtime_ns == before
    line = program.run("-i", inventory, "cron", "--install", "--every", "1h").out
    assert crontab.read_bytes() == (others or b"") + line + b"@daily after\n"
    assert program.run("cron", "--remove").status == 0
    assert crontab.read_bytes() == (others or b"") + b"@daily after\n"


def test_a_repeated_install_keeps_the_inventory(program: Program, crontab: Path) -> None:
    inventory = program.inventory(LOCAL, "fleet.yaml")
    line = program.run("-i", inventory, "cron", "--install").out
    assert program.run("cron", "--install").out == line
    other = program.inventory(LOCAL.replace("here", "there"), "other.yaml")
    done = program.run("-i", other, "cron", "--install")
    assert f"replaces the service's inventory {inventory}" in done.stderr
    other.unlink()
    assert str(other) in program.run("cron", "--install").stderr
    assert crontab.read_bytes() == done.out


@pytest.mark.quick
def test_another_line_that_calls_gridtui_is_kept_and_named(program: Program, crontab: Path) -> None:
    crontab.write_text("* * * * * gridtui check\n")
    done = program.run("cron", "--install")
    assert crontab.read_text() == "* * * * * gridtui check\n" + done.stdout
    assert "also calls gridtui in `* * * * * gridtui check`" in done.stderr


def test_a_crontab_that_cannot_be_read_is_not_written(program: Program, crontab: Path) -> None:
    crontab.write_bytes(OTHERS)
    Path(f"{crontab}.denied").touch()
    for word in ("--install", "--remove"):
        done = program.run("cron", word)
        assert (done.status, done.stdout) == (1, "")
        assert "cannot read your crontab: You are not allowed" in done.stderr
    assert crontab.read_bytes() == OTHERS


def test_without_a_crontab_program(program: Program) -> None:
    done = program.run("cron", "--install", env={"PATH": str(program.home)})
    assert (done.status, done.stdout) == (1, "")
    assert "cannot find the crontab program" in done.stderr


def test_a_key_with_a_passphrase_is_noted(program: Program, crontab: Path) -> None:
    inventory = program.inventory("all:\n  hosts:\n    web[1:3]: {}\n")
    key = program.home / ".ssh" / "id_ed25519"
    for passphrase, noted in (("secret", True), ("", False)):
        key.unlink(missing_ok=True)
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", passphrase, "-f", key], check=True)
        done = program.run("-i", inventory, "cron", env={"SSH_AUTH_SOCK": str(program.home / "agent")})
        assert ("no key without a passphrase was found for web[1-3]" in done.stderr) is noted, done


def test_a_url_is_stored_once_and_only_if_it_works(program: Program, crontab: Path) -> None:
    path = program.settings("").with_name("notify.conf")
    for url in ("", "s3cret", "unknown://s3cret", "json://localhost\njson://s3cret"):
        done = program.run("cron", "--install", "--notify", url)
        assert done.status == 2 and "s3cret" not in done.stderr and not crontab.exists()
    path.write_text("# mine")
    with HttpReceiver() as receiver:
        for answer, status, added in ((404, 1, ""), *[(200, 0, f"\n{receiver.url}\n")] * 2):
            receiver.status = answer
            done = program.run("cron", "--install", "--notify", receiver.url)
            assert (done.status, path.read_text()) == (status, f"# mine{added}"), done
            assert "s3cret" not in done.stdout + done.stderr + crontab.read_text()
    assert receiver.titles == ["gridtui test"] * 2
    assert path.stat().st_mode & 0o777 == 0o600
    assert not list(program.state.rglob("*.json")), "a trial stores no health and no alert"


@pytest.mark.parametrize("broken", ["inventory", "settings"])
def test_a_check_that_cannot_start_notifies_once(program: Program, broken: str) -> None:
    def check_twice() -> list[str]:
        for _ in range(2):
            program.run("-i", files["inventory"], "check", "--changed")
        return [title.partition(" on ")[0] for title in receiver.titles]

    files = {
        "inventory": program.inventory(LOCAL),
        "settings": program.settings(f'[notify]\nfile = "~/urls"\n{disable_rules(CALM)}'),
    }
    with HttpReceiver() as receiver:
        (program.home / "urls").write_text(receiver.url)
        assert check_twice() == []
        [lock] = program.state.rglob("check-*.lock")
        with store.lock(lock.stem, lock.parent):
            assert check_twice() == [], "the previous run is still working"
        valid = files[broken].read_text()
        files[broken].write_text("all: [")
        assert check_twice() == ["CRITICAL gridtui check"]
        files[broken].write_text(valid)
        assert check_twice() == ["CRITICAL gridtui check", "RESOLVED gridtui check"]


def doctor(program: Program) -> list[tuple[bool, str, str]]:
    findings = program.run("doctor", "--json").json["findings"]
    return [(finding["ok"], finding["text"], finding["mend"]) for finding in findings if finding["name"] == "cron"]


def test_doctor_tries_the_lines_that_call_gridtui(program: Program, crontab: Path) -> None:
    assert doctor(program) == []
    inventory = program.inventory(LOCAL)
    program.run("-i", inventory, "cron", "--install")
    crontab.write_text('MAILTO=""\n' + crontab.read_text())
    assert doctor(program) == [
        (False, "the alerts of cron reach nobody", f"gridtui -i {inventory} cron --install --notify URL")
    ]
    program.settings("").with_name("notify.conf").write_text("json://localhost:1")
    [(ok, _, _)] = doctor(program)
    assert ok
    inventory.unlink()
    [(ok, text, fix)] = doctor(program)
    assert (ok, text, fix) == (False, f"inventory {inventory} does not exist", "gridtui -i NEW_PATH cron --install")

    other = program.folder / "old" / "gridtui"
    other.parent.mkdir()
    other.write_text("#!/bin/sh\necho gridtui 0.0.1\n")
    python = shlex.quote(sys.executable)
    crontab.write_text(
        f"""# * * * * * gridtui check
* * * * * gridtui check --changed
0 * * * * cd {other.parent.parent}/old && XDG_STATE_HOME=/x/gridtui {other} check 2>&1 | mail me
@hourly {python} -P -m gridtui check
PATH={other.parent}
* * * * * gridtui check --changed
0 4 * * * backup /srv/gridtui
"""
    )
    _, seen, fixes = zip(*doctor(program), strict=True)
    assert "replace line 2 " in fixes[0]
    assert seen[0] == "cron cannot start gridtui: No such file or directory"
    assert seen[1] == f"cron cannot start {other}: Permission denied"
    assert seen[2] == "the crontab calls this gridtui"
    other.chmod(0o755)
    assert doctor(program)[1][1].startswith(f"{other} is gridtui 0.0.1, and this is gridtui ")


def test_doctor_checks_notifications_once_they_are_configured(program: Program) -> None:
    def findings() -> list[bool]:
        return [
            finding["ok"]
            for finding in program.run("doctor", "--json").json["findings"]
            if finding["name"] == "notifications"
        ]

    assert findings() == []
    program.settings(f'[notify]\nfile = "{program.home}/missing.conf"\n')
    assert findings() == [False]


def test_doctor_finds_ansible_beside_the_running_python(program: Program) -> None:
    beside = Path(sys.executable).with_name("ansible-inventory")
    assert os.access(beside, os.X_OK)
    findings = program.run("doctor", "--json", env={"PATH": "/usr/bin:/bin"}).json["findings"]
    assert [finding["text"] for finding in findings if finding["name"] == "ansible-inventory"] == [str(beside)]


@pytest.mark.parametrize("existed", [False, True])
def test_a_failed_offer_deletes_only_the_key_that_it_made(existed, tmp_path, monkeypatch):
    async def fail(*_arguments, **_options):
        return ["unreachable"]

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(key, "_change_logins", fail)
    monkeypatch.setattr(key.prompts, "confirm", lambda _: True)
    (tmp_path / "hosts.yaml").write_text(LOCAL)
    fleet = Fleet.open(tmp_path / "hosts.yaml", Settings())
    if existed:  # without a record, as after restoring only the key from a backup
        store.ensure_state_dir()
        get_service_key().write_text("key")
    assert key.offer_key(fleet, fleet.nodes, True) == {"here": "unreachable"}
    assert get_service_key().exists() is existed


@pytest.mark.invariant
@pytest.mark.parametrize("command", ["cron", "watch"])
def test_read_only_mode_refuses_a_removal_that_would_leave_the_key(
    program: Program, crontab: Path, command: str
) -> None:
    line = "* * * * * gridtui check --changed # gridtui cron\n"
    crontab.write_text(line)
    path = program.state / "gridtui" / get_service_key().name
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    path.touch()
    done = program.run("--read-only", command, "--remove")
    assert done.status == 2 and "read-only" in done.stderr, done
    assert crontab.read_text() == line
