"""Published container ports, from the rules of Docker and podman."""

from __future__ import annotations

from dataclasses import replace

import pytest

from gridtui.monitor.posture import checks, network
from gridtui.monitor.posture.findings import drift
from gridtui.monitor.posture.model import ListeningPort
from gridtui.monitor.posture.scan import Firewall, Scan

DOCKER = "-A DOCKER ! -i docker0 -p tcp -m tcp --dport 80 -j DNAT --to-destination 172.17.0.2:8080"
USER = "\n-A DOCKER-USER "
OPEN = ["tcp 0.0.0.0:80"]


@pytest.mark.parametrize(
    ("program", "rules", "expected"),
    [
        ("iptables", DOCKER, OPEN),
        ("iptables", DOCKER.replace("!", "-d 192.0.2.1/32 !"), ["tcp 192.0.2.1:80"]),
        ("iptables", f"{DOCKER}{USER}! -s 192.0.2.0/24 -i eth0 -j DROP", []),
        ("iptables", f"{DOCKER}{USER}-d 172.16.0.0/12 -j ufw-docker-logging-deny", []),
        ("iptables", f"{DOCKER}{USER}-s 192.0.2.9/32 -j DROP", OPEN),
        ("iptables", f"{DOCKER}{USER}-p tcp -m tcp --dport 99 -j DROP", OPEN),
        ("iptables", f"{DOCKER}{USER}-j RETURN{USER}-j DROP", OPEN),
        ("iptables", f"{DOCKER.replace('DOCKER', 'NETAVARK-DN-1D')}{USER}-j DROP", OPEN),
        ("ip6tables", DOCKER, ["tcp [::]:80"]),
        ("ip6tables", DOCKER.replace("!", "-d ::1/128 !"), []),
        ("nft", "inet netavark/nv udp dport 53-54 dnat ip6 to fd00::2", ["udp [::]:53", "udp [::]:54"]),
        ("nft", "ip docker-bridges/nat ip daddr 192.0.2.1 tcp dport 80 dnat to 172.17.0.2", ["tcp 192.0.2.1:80"]),
        ("nft", "ip nat/DOCKER tcp dport 80 dnat to 172.17.0.2:80\ncovered", []),
        ("nft", "ip nat/DOCKER ip daddr ... tcp dport 99999 dnat to \x1b", []),
    ],
)
def test_rules(program: str, rules: str, expected: list[str]) -> None:
    found = network.parse_published_ports({"firewall.dnat": b"", f"firewall.dnat.{program}": rules.encode()})
    assert [str(port).partition(" (")[0] for port in found or ()] == expected


@pytest.mark.parametrize("firewall", [True, False])
@pytest.mark.parametrize("proxy", [True, False])
def test_a_published_port_is_reported_once(firewall: bool, proxy: bool) -> None:
    port = ListeningPort("tcp", "0.0.0.0", 6379, True)
    listening = (replace(port, process="docker-proxy"),) if proxy else ()
    answer = Scan(ports=listening, firewall=Firewall(firewall, firewall), published=(port,))
    assert checks.check_unfiltered_ports(answer) == "tcp 0.0.0.0:6379"
    assert checks.check_dangerous_ports(answer) == "Redis at tcp 0.0.0.0:6379"


def test_a_port_is_drift_only_if_the_rules_were_read_before() -> None:
    after = Scan(ports=(), published=(ListeningPort("tcp", "::", 80, True),))
    assert not drift("n", replace(after, published=None), after)
    assert [one.id for one in drift("n", replace(after, published=()), after).appeared] == ["ports-unfiltered"]
