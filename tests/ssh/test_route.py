"""Routes from ssh_config, with overrides from the inventory and the settings."""

from __future__ import annotations

import asyncio
import getpass
import os
import pwd
import random
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from gridtui.errors import ResolveError
from gridtui.model import Node
from gridtui.settings import SshSettings
from gridtui.ssh import Endpoint, Pool, resolve, system
from gridtui.ssh import config as ssh_config
from gridtui.ssh.config import ConfigFiles, query
from gridtui.ssh.route import Route, RouteCache, build_jump_node

from .fixtures import MakeSshd
from .openssh import keygen

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ssh_user")]

ME = getpass.getuser()

CONFIG = """\
# a comment
Host alpha beta
    HostName %h.example.com
    Port 2201
    IdentityFile ~/.ssh/%r-%h
Host gamma
    HostName=10.0.0.3
    User "gail"
    ProxyJump jim@bastion:2200
Host ga* !gap
    Port = 2203
Match host alpha.example.com
    User al
Match originalhost beta user nobody
    Port 1
Match exec "test %n = never" host gamma
    Port 2
Include {folder}/conf.d/*.conf
Host alpha
    User later
Host !nobody *
    ServerAliveInterval 7
    IdentityFile ~/.ssh/last
Host delta
    ProxyCommand nc %h %p
"""


@pytest.fixture
def config(home: Path) -> Path:
    folder = home / ".ssh"
    (folder / "conf.d").mkdir()
    (folder / "conf.d" / "10.conf").write_text("Host epsilon\n Port 2210\n User first\n")
    (folder / "conf.d" / "20.conf").write_text("Host epsilon delta\n Port 2220\n User eve\n")
    (folder / "config").write_text(CONFIG.replace("{folder}", str(folder)))
    (folder / "config").chmod(0o600)
    return folder / "config"


def theirs(config: Path, host: str, home: Path, *options: str) -> dict[str, list[str]]:
    """Run `ssh -G`. It takes the home directory from the password database, so `~` and Include need care."""
    text = subprocess.run(
        ["ssh", "-G", "-F", str(config), *options, host], capture_output=True, text=True, check=True
    ).stdout
    found: dict[str, list[str]] = {}
    for line in text.splitlines():
        key, _, value = line.partition(" ")
        found.setdefault(key, []).append(value)
    return found


@pytest.mark.parametrize("host", ["alpha", "beta", "gamma", "gap", "delta", "epsilon", "zeta", "ALPHA", "alph"])
def test_route_matches_openssh(host: str, config: Path, home: Path) -> None:
    absolute = home / "absolute"
    absolute.write_text(config.read_text().replace("Include conf.d", f"Include {home}/.ssh/conf.d"))
    expected = theirs(absolute, host, home)
    route = RouteCache(SshSettings()).route(Node(host, host))
    end = route.endpoint
    assert (end.host, end.port, end.user) == (expected["hostname"][0], int(expected["port"][0]), expected["user"][0])
    assert ",".join(route.jump) == expected.get("proxyjump", [""])[0]
    if not route.jump:  # ssh -G leaves the tokens as they are
        assert route.proxy_command == expected.get("proxycommand", [""])[0].replace("%h", end.host).replace(
            "%p", str(end.port)
        )
    named = [
        file.replace("~", str(home)).replace("%r", end.user).replace("%h", end.host)
        for file in expected["identityfile"]
        if "/.ssh/id_" not in file
    ]
    assert [str(path) for path in route.identities or ()] == named
    assert resolve(Node(host, host), SshSettings()) == end


@pytest.mark.parametrize(
    ("node", "expected"),
    [
        (Node("n", "alpha", port=99, user="root"), Endpoint("alpha.example.com", 99, "root")),
        (Node("n", "gamma", ssh_options={"port": "7", "proxyjump": "none"}), Endpoint("10.0.0.3", 7, "gail")),
        (Node("n", "zeta", ssh_options={"proxycommand": "nc x 1"}), Endpoint("zeta", 22, ME, jump=True)),
        (Node("n", "zeta", ssh_options={"port": "7\nUser evil", "match": "all"}), Endpoint("zeta", 22, ME)),
        (Node("n", "n", local=True), Endpoint("localhost", 0, ME)),
    ],
)
def test_inventory_overrides_ssh_config(node: Node, expected: Endpoint, config: Path) -> None:
    assert resolve(node, SshSettings()) == expected


def test_the_file_that_the_inventory_names_is_the_one_that_is_read(home: Path, tmp_path: Path) -> None:
    (home / ".ssh" / "config").write_text("Host n\n Port 2201\n")
    named = tmp_path / "named"
    ours = tmp_path / "ours"
    named.write_text("Host n\n Port 2202\n")
    ours.write_text("Host n\n Port 2203\n")
    node = Node("n", "n", ssh_options={"config": str(named)})
    for chosen, port in ((SshSettings(), 2202), (SshSettings(config=str(ours)), 2203)):
        assert resolve(node, chosen).port == RouteCache(chosen).route(node).endpoint.port == port
    assert resolve(Node("n", "n", ssh_options={"config": "none"}), SshSettings()).port == 22


def test_options_of_the_inventory_reach_the_login(config: Path) -> None:
    node = Node("n", "zeta", identity="/a b/%h", ssh_options={"identitiesonly": "yes", "connecttimeout": "9"})
    route = RouteCache(SshSettings()).route(node)
    assert route.identities is not None
    assert route.identities[0] == Path("/a b/zeta")
    assert (route.identities_only, route.connect_timeout) == (True, 9.0)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("ServerAliveInterval 1", (1.0, 3)),
        ("ServerAliveInterval 300\n ServerAliveCountMax 2", (2.0, 2)),
        ("ServerAliveInterval 0", (2.0, 3)),
        ("ServerAliveCountMax 9", (2.0, 3)),
    ],
)
def test_the_shorter_keepalive_wins(line: str, expected: tuple[float, int], home: Path) -> None:
    (home / ".ssh" / "config").write_text(f"Host n\n {line}\n")
    route = RouteCache(SshSettings(keepalive=2.0)).route(Node("n", "n"))
    assert (route.keepalive, route.keepalive_count) == expected


@pytest.mark.invariant
@pytest.mark.parametrize(
    ("setting", "line", "accepts", "notes"),
    [
        ("strict", "no", False, 1),
        ("strict", "accept-new", False, 0),
        ("strict", "yes", False, 0),
        ("accept-new", "yes", False, 0),
        ("accept-new", "no", True, 1),
        ("accept-new", "accept-new", True, 0),
    ],
)
def test_ssh_config_can_only_make_host_keys_stricter(
    setting: str, line: str, accepts: bool, notes: int, home: Path
) -> None:
    (home / ".ssh" / "config").write_text(f"StrictHostKeyChecking {line}\n")
    route = RouteCache(SshSettings(host_keys=setting)).route(Node("n", "n"))
    assert (route.accept_new, len(route.notes)) == (accepts, notes)


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("none", None),
        ("SSH_AUTH_SOCK", "/from/env"),
        ("$OTHER", "/other"),
        ("~/a", f"{Path.home()}/a"),
        ("${OTHER}", "/other"),
    ],
)
def test_identity_agent(value: str, expected: str | None, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SSH_AUTH_SOCK", "/from/env")
    monkeypatch.setenv("OTHER", "/other")
    (home / ".ssh" / "config").write_text(f"IdentityAgent {value}\n")
    route = RouteCache(SshSettings()).route(Node("n", "n"))
    assert route.agent == (expected)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("\n\nHost n\n Port many\n", "config:4: Bad port 'many'"),
        ("Match\n", "config:1"),
        ('User "open\n', "config:1"),
        ("Include {home}/.ssh/config\n", "Too many recursive configuration includes"),
        ("ProxyCommand nc %Z\n", "`nc %Z`: unknown token %Z"),
        ("Match exec true\n IdentityFile ${NOT_SET_HERE}\n", "NOT_SET_HERE"),
    ],
)
def test_a_broken_file_names_its_line(text: str, says: str, home: Path) -> None:
    (home / ".ssh" / "config").write_text(text.replace("{home}", str(home)))
    with pytest.raises(ResolveError) as caught:
        RouteCache(SshSettings()).route(Node("n", "n"))
    assert says in str(caught.value)


def test_a_file_that_others_may_write_is_not_trusted(home: Path) -> None:
    file = home / ".ssh" / "config"
    file.write_text("Host *\n")
    file.chmod(0o666)
    with pytest.raises(ResolveError, match="other users can write to it"):
        resolve(Node("n", "n"), SshSettings())


def test_a_named_file_must_exist(tmp_path: Path) -> None:
    with pytest.raises(ResolveError, match="no such ssh_config"):
        resolve(Node("n", "n"), SshSettings(config=str(tmp_path / "none")))


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ("bastion", ("bastion", None, None)),
        ("jim@bastion:2200", ("bastion", 2200, "jim")),
        ("ssh://jim@bastion:2200", ("bastion", 2200, "jim")),
        ("[::1]:2200", ("::1", 2200, None)),
        ("fe80::1", ("fe80::1", None, None)),
        ("jim@corp@bastion", ("bastion", None, "jim@corp")),
    ],
)
def test_hops(spec: str, expected: tuple[str, int | None, str | None]) -> None:
    node = build_jump_node(spec, (), Node("n", "n"))
    assert (node.address, node.port, node.user) == expected


def test_a_hop_is_found_and_trusted_as_the_node_is(tmp_path: Path) -> None:
    named = tmp_path / "named"
    named.write_text("Host bastion\n HostName 192.0.2.7\n")
    node = Node("n", "n", ssh_options={"config": str(named), "stricthostkeychecking": "yes", "identityfile": "own"})
    route = RouteCache(SshSettings(host_keys="accept-new")).route(build_jump_node("bastion", (), node))
    assert route.endpoint.host == "192.0.2.7"
    assert not route.accept_new
    assert route.identities is None


@pytest.mark.parametrize("spec", ["", "@", "host:port", "host:0", "host:65536", "-oProxyCommand=x", "host:٣"])
def test_bad_hops(spec: str) -> None:
    with pytest.raises(ResolveError):
        build_jump_node(spec, (), Node("n", "n"))


def test_thousands_of_hosts_share_one_query(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[Any] = []

    def run(*arguments: Any, real: Any = subprocess.Popen, **more: Any) -> Any:
        calls.append(arguments)
        return real(*arguments, **more)

    monkeypatch.setattr(subprocess, "Popen", run)
    monkeypatch.setenv("KNOWN", str(home))
    blocks = "".join(f"Host node{n}\n HostName 10.0.{n // 256}.{n % 256}\n User u{n}\n" for n in range(5000))
    (home / ".ssh" / "config").write_text(
        blocks + f"Host *\n Port 2200\n ConnectTimeout {random.randrange(10**6)}\n UserKnownHostsFile ${{KNOWN}}/k\n"
    )
    routes = RouteCache(SshSettings())
    found: list[Route] = [routes.route(Node(f"node{n}", f"node{n}")) for n in range(5000)]
    assert found[499].endpoint == Endpoint("10.0.1.243", 2200, "u499")
    assert 1 <= len(calls) <= 2  # one for OpenSSH's defaults


def test_an_inventory_alone_needs_no_program(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (home / ".ssh" / "config").write_text("Host other\n ConnectTimeout 1\nHost n\n HostName 192.0.2.1\n")
    monkeypatch.setenv("PATH", "")
    assert resolve(Node("n", "n", port=7, user="u"), SshSettings()) == Endpoint("192.0.2.1", 7, "u")
    with pytest.raises(ResolveError, match="ssh is not installed"):
        resolve(Node("n", "other", ssh_options={"tcpkeepalive": str(random.random())}), SshSettings())


def test_a_file_that_changes_is_read_again(home: Path) -> None:
    (home / "more").mkdir()
    (home / ".ssh" / "config").write_text(f"Include {home}/more/*\n")
    files = ConfigFiles([home / ".ssh" / "config"])
    assert files.is_unchanged()
    (home / "more" / "one").write_text("Host n\n")
    assert not files.is_unchanged()


def test_resolving_does_not_import_asyncssh(home: Path) -> None:
    (home / ".ssh" / "config").write_text("Host *\n HashKnownHosts yes\n")
    code = (
        "import sys; from gridtui.model import Node; from gridtui.settings import Ssh; "
        "from gridtui.ssh import resolve, quote;"
        "assert resolve(Node('n', 'h'), Ssh()).host == 'h'; print('asyncssh' in sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout == "False\n"


async def test_the_pool_caches_and_forgets(home: Path) -> None:
    file = home / ".ssh" / "config"
    file.write_text("Port 1\n")
    node = Node("n", "h")
    async with Pool(SshSettings()) as pool:
        assert (await pool.locate(node)).port == 1
        file.write_text("Port 22222\n")
        assert (await pool.locate(node)).port == 1
        pool.forget(node)
        assert (await pool.locate(node)).port == 22222


async def test_a_slow_match_exec_holds_up_only_its_nodes(home: Path) -> None:
    running = home / "running"
    (home / ".ssh" / "config").write_text(
        f'Match host slow* exec "echo >>{running}; exec 9>>{running}; flock -s 9; sleep 15"\nHost *\n Port 2200\n'
    )
    routes = RouteCache(SshSettings())
    slow = [asyncio.create_task(routes.find(Node(f"slow{n}", f"slow{n}"))) for n in range(12)]
    async with asyncio.timeout(8):
        assert (await routes.find(Node("n", "n"))).endpoint.port == 2200
        while not running.exists():  # noqa: ASYNC110 - another process creates the file
            await asyncio.sleep(0.02)
    for task in slow:
        task.cancel()
    await asyncio.wait(slow)
    # the lock is free once all programs have ended
    await asyncio.to_thread(subprocess.run, ["flock", "-w", "8", str(running), "true"], check=True)


def test_what_match_exec_leaves_in_the_background_is_not_waited_for(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(query, "TIMEOUT", 1.0)
    (home / ".ssh" / "config").write_text('Match exec "(sleep 3 &); true"\n Port 2200\n')
    assert resolve(Node("n", "n"), SshSettings()).port == 2200


@pytest.mark.parametrize("value", ["nul\0", "x" * 200_000], ids=["nul", "long"])
def test_unusable_argument_is_a_resolve_error(value: str) -> None:
    with pytest.raises(ResolveError, match="cannot run ssh"):
        resolve(Node("n", "n", ssh_options={"ciphers": value}), SshSettings())


def test_result_is_not_cached_if_files_changed(home: Path) -> None:
    file = home / ".ssh" / "config"
    node = Node("n", "n")
    before, after = (f"Host *\n ConnectTimeout {random.randrange(10**6, 10**9)}\n" for _ in range(2))
    file.write_text(before)
    question = ssh_config.build_query(node, SshSettings(), fresh=True)
    file.write_text(after + "# changed\n")
    ssh_config.run_query(question)
    file.write_text(before)
    assert RouteCache(SshSettings()).route(node).connect_timeout == float(before.split()[-1])


def test_local_user_matches_openssh(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOGNAME", "other")
    query.local_user.cache_clear()
    assert resolve(Node("n", "n"), SshSettings(config="none")).user == pwd.getpwuid(os.getuid()).pw_name


def test_symlinked_home_is_recognised(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "link").symlink_to(ssh_config.home())
    monkeypatch.setenv("HOME", str(tmp_path / "link"))
    assert (
        ssh_config.config_file_args(Node("n", "n"), SshSettings()) == ()
    )  # with -F, ssh would leave out the system's file


def test_every_value_below_a_match_counts(home: Path) -> None:
    file = home / ".ssh" / "config"
    for user in ("b", "c"):
        file.write_text(f"Match host other\n User a\nMatch host n\n User {user}\n")
        assert resolve(Node("n", "n"), SshSettings()).user == user


def test_inventory_user_and_config_user_are_distinguished(home: Path) -> None:
    (home / ".ssh" / "config").write_text("Match user bob\n Port 2201\nHost *\n User bob\n")
    assert resolve(Node("n", "n", user="bob"), SshSettings()).port == 2201
    assert resolve(Node("n", "n"), SshSettings()).port == 22


def test_the_systems_ssh_trusts_jump_hosts_as_the_pool_does(make_sshd: MakeSshd, home: Path) -> None:
    """The known_hosts setting applies to every hop, although ssh passes no options on."""
    key = keygen(home / "key")
    first, second, inner = (make_sshd(identity=key) for _ in range(3))
    config = home / "config"
    config.write_text(f"IdentityFile {key}\n")
    both = home / "a %h b"
    both.write_text("".join(sshd.known_hosts.read_text() for sshd in (first, second, inner)))
    node = inner.node(ssh_options={"proxyjump": f"127.0.0.1:{first.port},127.0.0.1:{second.port}"})
    words = system.command_argv(node, SshSettings(config=str(config), known_hosts=str(both)), "echo in")
    done = subprocess.run(words, capture_output=True, text=True, check=False, timeout=60)
    assert (done.stdout, done.returncode) == ("in\n", 0), done.stderr
    assert [sshd.logins() for sshd in (first, second, inner)] == [1, 1, 1]
