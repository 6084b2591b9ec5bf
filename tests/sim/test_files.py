"""The files that a controller gets: an inventory that Ansible reads alike, keys, known_hosts."""

from __future__ import annotations

import shlex
import stat
from pathlib import Path

import asyncssh
import pytest
import yaml

from gridtui.sim import files as files
from gridtui.sim.population import SimFault, generate_population


def endpoints(count: int, one_port: bool = True) -> list[files.SimEndpoint]:
    key = asyncssh.generate_private_key("ssh-ed25519")
    return [
        files.SimEndpoint(
            profile, profile.address if one_port else "127.0.0.1", 2200 if one_port else 2200 + profile.index, key
        )
        for profile in generate_population(count)
    ]


def test_the_directory_is_private(tmp_path: Path) -> None:
    login = asyncssh.generate_private_key("ssh-ed25519")
    target = tmp_path / "new" / "demo"
    folder = files.write(target, endpoints(3), login)
    files.write(target, endpoints(4), login)  # a second run replaces the first
    assert stat.S_IMODE(target.stat().st_mode) == 0o700
    assert sorted(path.name for path in target.iterdir()) == ["id_ed25519", "inventory.yaml", "known_hosts"]
    assert {stat.S_IMODE(path.stat().st_mode) for path in target.iterdir()} == {0o600}
    assert asyncssh.read_private_key(folder.identity).public_data == login.public_data
    assert len(asyncssh.read_known_hosts(str(folder.known_hosts)).match("127.77.0.1", "", 2200)[0]) == 1


@pytest.mark.parametrize("one_port", [True, False])
def test_the_inventory_names_every_node_with_all_it_needs(tmp_path: Path, one_port: bool) -> None:
    folder = files.SimFiles(tmp_path)
    profiles = endpoints(40, one_port)
    data = yaml.safe_load(files.inventory(folder, profiles, with_local=True))["all"]
    assert data["hosts"]["this-machine"]["ansible_connection"] == "local"
    assert data["hosts"].keys() == {"this-machine"}
    simulated = data["children"]["simulated"]
    assert simulated["vars"]["simulated"] is True
    assert simulated["vars"]["ansible_user"] == files.USER
    assert simulated["vars"]["ansible_ssh_private_key_file"] == str(tmp_path / "id_ed25519")
    assert f"-o UserKnownHostsFile={tmp_path}/known_hosts" in simulated["vars"]["ansible_ssh_common_args"]
    found = {
        name: simulated["vars"] | values
        for group in simulated["children"].values()
        for name, values in group["hosts"].items()
    }
    assert found.keys() == {endpoint.profile.name for endpoint in profiles}
    for endpoint in profiles:
        values = found[endpoint.profile.name]
        assert (values["ansible_host"], values["ansible_port"]) == (endpoint.host, endpoint.port)
        assert values["gridtui_labels"] == endpoint.profile.labels
        assert values.get("gridtui_parent") == endpoint.profile.parent
        assert values.get("gridtui_maintenance", False) is (SimFault.MAINTENANCE in endpoint.profile.faults)
    by_site = {name: set(group["hosts"]) for name, group in data["children"].items() if name.startswith("site_")}
    assert set().union(*by_site.values()) == found.keys()
    assert "gw-harbour" in by_site["site_harbour"]


def test_a_folder_with_blanks_and_quotes_is_quoted_twice() -> None:
    folder = files.SimFiles(Path("/tmp/a b/it's"))
    args = yaml.safe_load(files.inventory(folder, endpoints(1), False))["all"]["children"]["simulated"]["vars"][
        "ansible_ssh_common_args"
    ]
    assert shlex.split(args)[1] == 'UserKnownHostsFile="/tmp/a b/it\'s/known_hosts"'


def test_unknown_and_changed_host_keys() -> None:
    profiles = endpoints(40)
    known = asyncssh.import_known_hosts(files.known_hosts(profiles).decode())
    for endpoint in profiles:
        keys = {key.public_data for key in known.match(endpoint.host, "", endpoint.port)[0]}
        assert bool(keys) is (SimFault.UNKNOWN_KEY not in endpoint.profile.faults)
        assert (endpoint.key.public_data in keys) is (
            not endpoint.profile.faults & {SimFault.UNKNOWN_KEY, SimFault.CHANGED_KEY}
        )
