"""Load Ansible inventories and select nodes from them. PyYAML and ClusterShell are imported only when needed.

Loading, in this order:
    sources         finds the files, and passes each to `ini_file`, `yaml_file` or `ansible_cli`
    tree            collects their groups, hosts and variables
    loader          adds `group_vars` and `host_vars`, and computes each host's variables
    evaluation      evaluates templates and encrypted values, with `templates`, `ansible_run` and `vault`
    nodes           builds the nodes, with `gridtui_vars`
    contents        the result

Selecting: `selections`, `conditions` and `names`.
Editing: `edit`, `editor`, `yaml_editor` and `patch`.
Following changes: `reload` and `identity`.
Other sources: `host_list`, `from_ssh`, `from_tailscale` and `discovery`.

Private, except for the names that docs/reference/python.md documents.
"""

from __future__ import annotations

from .._base.compat import install_aliases
from .conditions import RequiredData
from .contents import Inventory, from_nodes, localhost
from .loader import load, validate
from .names import fold
from .nodes import override_login
from .report import public_vars
from .selections import NodeMatcher, Selection, combine_selections, select
from .sources import find, notice

__all__ = [
    "Inventory",
    "NodeMatcher",
    "RequiredData",
    "Selection",
    "combine_selections",
    "find",
    "fold",
    "from_nodes",
    "load",
    "localhost",
    "notice",
    "override_login",
    "public_vars",
    "select",
    "validate",
]


install_aliases(__name__)
