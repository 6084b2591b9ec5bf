"""Which jobs `--all` selects when there are several inventories. No node is contacted."""

import pytest


@pytest.mark.parametrize(
    ("verb", "option", "changed"),
    [
        (["cancel"], None, ["1", "2"]),
        (["cancel"], "home.yaml", ["2"]),
        (["hold"], "lab.yaml", ["1"]),
        (["priority", "--to", "5"], "lab.yaml", ["1"]),
        (["cancel"], "copy.yaml", ["1"]),
        (["cancel"], "other.yaml", []),
    ],
)
def test_all_stays_within_a_named_inventory(program, verb, option, changed):
    addresses = {"lab.yaml": "127.0.0.2", "copy.yaml": "127.0.0.2", "home.yaml": "127.0.0.3", "other.yaml": "127.0.0.4"}
    files = {
        name: program.inventory(f"all:\n  hosts:\n    box: {{ansible_host: {address}}}\n", name)
        for name, address in addresses.items()
    }
    for name in ("lab.yaml", "home.yaml"):
        assert program.run("-i", files[name], "job", "submit", "--", "true").status == 0
    done = program.run(*(("-i", files[option]) if option else ()), "job", *verb, "--all", "--json")
    assert done.json["changed"] == changed
    assert ("of another inventory" in done.stderr) is bool(option)
