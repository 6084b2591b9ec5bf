"""Probes: shell scripts that measure a node, the loop that runs them, and parsers for their output.

Start with loop.sh, which runs on the node. `frame` splits its output into blocks, and `sampler` turns a block into a
sample. Most other modules are one probe each. Connections and history are in `monitor`.

A node's output is not trusted: numbers have a limited number of digits, names are sanitised, and lists are cut off.
Data that is malformed or unavailable becomes `Unsupported`, never zero, and affects only its own probe.
"""

from __future__ import annotations

from ..._base.compat import install_aliases
from ...model.metrics import METRICS
from .catalogue import PROBES
from .containers import CONTAINERS_LIMIT, Container, Containers, containers_command, parse_containers
from .facts import FACTS_LIMIT, facts_command, parse_facts
from .frame import COMMAND, FAST_SECTION, LIMIT, Block, Decoder, Tier, new_nonce, tick
from .loop import FAST_FILES, SEPARATOR, script
from .sampler import Sampler
lazy from .journal import JOURNAL_LIMIT, Journal, journal_command, parse_journal
lazy from .top import TOP_LIMIT, Process, parse_top, top_command

__all__ = [
    "COMMAND",
    "CONTAINERS_LIMIT",
    "FACTS_LIMIT",
    "FAST_FILES",
    "FAST_SECTION",
    "JOURNAL_LIMIT",
    "LIMIT",
    "METRICS",
    "PROBES",
    "SEPARATOR",
    "TOP_LIMIT",
    "Block",
    "Container",
    "Containers",
    "Decoder",
    "Journal",
    "Process",
    "Sampler",
    "Tier",
    "containers_command",
    "facts_command",
    "journal_command",
    "new_nonce",
    "parse_containers",
    "parse_facts",
    "parse_journal",
    "parse_top",
    "script",
    "tick",
    "top_command",
]


install_aliases(__name__)
