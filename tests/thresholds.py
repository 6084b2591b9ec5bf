"""Thresholds for tests with real nodes.

Those nodes share this machine's load, memory, disks and clock, so rules about these would alert at random.
"""

HOST_RULES = ("load.cpu", "cpu.steal", "psi.mem.full", "loss", "clock", "mem", "disk", "disk.inodes", "temp")
CALM = dict.fromkeys((*HOST_RULES, "units.failed"), "off")
"""For nodes on loopback, which also share the units."""


def disable_rules(rules=HOST_RULES, keep=""):
    """Return the table `[thresholds]` of a settings file."""
    return "[thresholds]\n" + "".join(f'"{rule}" = "off"\n' for rule in rules if rule != keep)
