"""Which cards `wake` addresses and `sleep` examines, from a fake /sys/class/net."""

import subprocess
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from gridtui.errors import GridtuiError
from gridtui.model import Node
from gridtui.monitor.network import MachineStore
from gridtui.monitor.probes.facts import INTERFACES, parse_facts
from gridtui.ops.network import power

NODE = Node("a", "198.18.0.5")
MAC = "02:00:00:00:00:0"


@pytest.fixture
def node(tmp_path, monkeypatch):
    """The handle of a node that does not answer, and that has a neighbour."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(power, "_find_senders", AsyncMock(return_value=[Node("neighbour", "198.18.0.6")]))
    # A failure to send ends `wake` at once.
    reply = SimpleNamespace(stdout=b"deaf eth1\ndeaf eth2", stderr=b"no", exit_status=1)
    monkeypatch.setattr(power, "_run_as_login", AsyncMock(return_value=reply))
    monkeypatch.setattr(power, "_list_uses", AsyncMock(return_value=[]))
    node = AsyncMock(entry=NODE, answers=AsyncMock(return_value=False))
    node.reach = Mock(return_value=node)
    node.list_claims.return_value = ()
    return node


def list_network(root, links):
    """`a>b` stacks a on b. The first has the address, and each name ends in the last digit of its MAC."""
    for link in links.split():
        upper, lower = (root / name for name in link.split(">"))
        for path in (upper, lower):
            (path / "device" if path.name.startswith("eth") else path).mkdir(parents=True, exist_ok=True)
            (path / "address").write_text(f"{MAC}{path.name[-1]}\n")
        (upper / f"lower_{lower.name}").symlink_to(lower)
        if upper.name.startswith("bond"):
            (lower / "bonding_slave").mkdir()
            (lower / "address").rename(lower / "bonding_slave/perm_hwaddr")
            (lower / "address").write_text((upper / "address").read_text())
    script = f"ip() {{ echo 5: {links.partition('>')[0]} inet 198.18.0.5/24 scope global; }}; {INTERFACES}"
    output = subprocess.check_output(["sh", "-c", script.replace("/sys/class/net", str(root))])
    return output.replace(bytes(root), b"/sys/class/net")


async def list_woken(node):
    wake = power.Wake()
    with pytest.raises(GridtuiError, match="neighbour cannot send"):
        await wake.apply(node, await wake.inspect(node))
    return "".join(sorted({mac[-1] for mac in power._run_as_login.call_args.args[2::2]}))


@pytest.mark.parametrize(
    ("links", "woken"),
    [
        ("br9>eth1 br9>vnet4", "1"),
        ("br-lan9>eth1", "1"),
        ("vlan8>eth1", "1"),
        ("bond7>eth1 bond7>eth2", "127"),
        ("br9>vlan8 br9>guest4 vlan8>bond7 bond7>eth1 bond7>eth2", "127"),
    ],
)
async def test_the_cards_below_an_interface(node, tmp_path, links, woken):
    listing = list_network(tmp_path / "net", links)
    facts = parse_facts("a", b"@gridtui-facts net\n" + listing, 0)
    MachineStore().update([(NODE, {"interfaces": facts.interfaces})])  # as 0.3.0 has stored it
    assert await list_woken(node) == links.partition(">")[0][-1]
    MachineStore().remember([(NODE, facts)])
    assert await list_woken(node) == woken
    node.connect.return_value.run.return_value.stdout = listing + b"end"
    with pytest.raises(GridtuiError, match="ethtool -s eth1 wol g"):
        await power.Sleep().inspect(node)


def test_a_kernel_without_suspend_statistics_does_not_read_as_never_suspended():
    script = Path(power.__file__).with_suffix(".sh").read_text().replace("suspend_stats", "missing")
    assert not subprocess.check_output(["sh", "-c", script, "sh", "period"]).endswith(b":0\n")
