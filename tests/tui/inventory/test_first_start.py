"""The first start in a real terminal, with only an ssh_config and three real sshd."""

from contextlib import ExitStack

import pytest

from ...cli.terminal import Terminal
from ...program import Program
from ...ssh.openssh import Sshd, keygen

pytestmark = [pytest.mark.slow, pytest.mark.needs("sshd"), pytest.mark.timeout(180)]


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        servers = {name: stack.enter_context(Sshd(tmp_path / name)) for name in ("new", "other", "changed")}
        program = stack.enter_context(Program(tmp_path))
        known_hosts = program.home / ".ssh/known_hosts"
        config = program.home / ".ssh/config"
        known_hosts.write_text(servers["changed"].known_hosts_line(keygen(tmp_path / "old")))
        config.write_text(
            "".join(
                f"Host {name}\n Port {sshd.port}\n IdentityFile {sshd.identity}\n" for name, sshd in servers.items()
            )
            + f"Host *\n HostName 127.0.0.1\n UserKnownHostsFile {known_hosts}\n"
        )
        config.chmod(0o600)
        terminal = stack.enter_context(Terminal(tmp_path, env=program.env))
        terminal.type(f"cd {program.folder}")
        yield program, terminal, servers


@pytest.mark.invariant
def test_ticked_hosts_are_saved_and_only_new_keys_are_offered(site):
    program, terminal, servers = site
    known_hosts = program.home / ".ssh/known_hosts"
    before = known_hosts.read_text()
    logs = {name: sshd.log() for name, sshd in servers.items()}
    terminal.run(["gridtui"])
    terminal.until(lambda: "[ ] changed" in terminal.screen(), 30)
    assert {name: sshd.log() for name, sshd in servers.items()} == logs
    terminal.press("Space", "Down", "Space", "Enter")
    terminal.until(lambda: "Trust 1 new host key?" in terminal.screen(), 30)
    assert "[x] new" in terminal.screen() and "The key of changed has CHANGED" in terminal.screen()
    assert "needs login" in terminal.screen()  # and no outage
    terminal.press("Enter", "Enter", "Escape")  # nothing but `y` trusts
    terminal.until(lambda: "Trust" not in terminal.screen(), 30)
    assert known_hosts.read_text() == before
    terminal.press("/", *"new", "Enter", "R")
    terminal.until(lambda: "Trust 1 new host key?" in terminal.screen(), 30)
    terminal.press("y")
    terminal.until(lambda: "Trust" not in terminal.screen() and "%" in terminal.screen(), 30)
    terminal.press("q")
    terminal.until(lambda: "exit=0" in terminal.screen(), 30)
    assert known_hosts.read_text() == before + servers["new"].known_hosts_line()
    assert servers["other"].log() == logs["other"]
    outages = [line.split() for line in program.run("events").stdout.splitlines() if "down" in line]
    assert outages and not any("new" in words for words in outages)  # only the changed key is a problem
    results = program.run("exec", "--json", "--", "true").json["results"]
    assert {result["node"]: result["status"] for result in results} == {"new": "ok", "changed": "unreachable"}


def test_a_key_that_is_trusted_elsewhere_counts(site):
    program, terminal, servers = site
    terminal.run(["gridtui", "-i", "new,"])
    terminal.until(lambda: "Trust 1 new host key?" in terminal.screen(), 30)
    (program.home / ".ssh/known_hosts").write_text(servers["new"].known_hosts_line() + "\n")
    terminal.until(lambda: "needs login" not in terminal.screen() and "cpu " in terminal.screen(), 30)


def test_hosts_on_the_command_line_need_no_file(site):
    program, _, servers = site
    done = program.run("new", "other", "exec", "--", "true")
    assert done.status == 2 and "`gridtui -i new,other, exec -- true`" in done.stderr
    source = f"{servers['new'].user}@new:{servers['new'].port},"
    assert program.run("-i", source, "--host-keys", "accept-new", "exec", "--", "true").status == 0
    assert f"add -i {source}" in program.run("exec", "--retry-failed").stderr


def test_a_retry_names_the_hosts_of_the_first_try(site):
    program, _, _ = site
    for name, address in {"staging": "new", "copy": "new", "production": "other"}.items():
        (program.folder / name).write_text(f"new ansible_host={address}\n")
    program.run("-i", "staging", "exec", "--", "true")
    refused = program.run("-i", "production", "exec", "--retry-failed")
    assert refused.status == 2
    assert f"add -i {program.folder / 'staging'}" in refused.stderr
    assert "cannot retry" not in program.run("-i", "copy", "exec", "--retry-failed").stderr
    program.run("-i", "new,", "job", "submit", "--hold", "--", "true")
    assert "gridtui -i new, job wait 1" in program.run("-i", "other,", "job", "list").stdout
    assert "gridtui -i new, job wait 1" in program.run("-i", "other,", "job", "show", "1").stderr
