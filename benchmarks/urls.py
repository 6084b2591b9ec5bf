"""How much 100 HTTPS checks, ten of which hang, delay `gridtui check`. The target is one timeout.

    python -m benchmarks.urls [--runs 3] [--timeout 10]

The server runs on loopback. The checks belong to one local node, or to 100 ping-only hosts.
"""

from __future__ import annotations

import argparse
import json
import statistics
import tempfile
from pathlib import Path

from benchmarks import measure
from tests.certificates import Certificate
from tests.program import Program
from tests.website import Website

CHECKS = 100
HANGING = 10


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--timeout", type=int, default=10)
    options = parser.parse_args()
    print(f"URL checks; {measure.machine()}")

    with tempfile.TemporaryDirectory() as folder, Program(Path(folder)) as program:
        program.settings("[posture]\ncheck = false\n")
        certificate = Certificate("127.0.0.1")
        program.inventory(certificate.pem, "ca.pem")
        with Website(program.inventory(certificate.for_server, "server.pem")) as site:
            for layout in (build_one_node, build_many_hosts):
                without = time_check(program, layout({}), options.runs)
                answering = time_check(program, layout(build_checks(site, 0, options.timeout)), options.runs)
                hanging = time_check(program, layout(build_checks(site, HANGING, options.timeout)), options.runs)
                print(
                    f"{layout.__doc__} without checks {without:.2f} s, all answer {answering:.2f} s, "
                    f"{HANGING} hang {hanging:.2f} s: {(hanging - without) / options.timeout:.2f} timeouts later"
                )


def build_checks(site: Website, hanging: int, timeout: int) -> dict:
    paths = ["hang"] * hanging + [""] * (CHECKS - hanging)
    settings = {"ca": "ca.pem", "contains": "Welcome", "timeout": timeout}
    return {f"c{number}": {"url": f"{site.url}/{path}", **settings} for number, path in enumerate(paths)}


def build_one_node(checks: dict) -> dict:
    """One node:"""
    return {"here": {"ansible_connection": "local", "gridtui_checks": checks}}


def build_many_hosts(checks: dict) -> dict:
    """100 hosts:"""
    hosts = {f"c{number}": {"ansible_host": "127.0.0.1", "gridtui_ping_only": True} for number in range(CHECKS)}
    for name, check in checks.items():
        hosts[name]["gridtui_checks"] = {"web": check}
    return hosts


def time_check(program: Program, hosts: dict, runs: int) -> float:
    """Return the median seconds of `gridtui check` for these hosts."""
    inventory = program.inventory(json.dumps({"all": {"hosts": hosts}}))
    results = [program.run("-i", inventory, "check", "--json", fresh=True) for _ in range(runs)]
    assert all(len(done.json["nodes"]) == len(hosts) for done in results), results
    return statistics.median(done.seconds for done in results)


if __name__ == "__main__":
    main()
