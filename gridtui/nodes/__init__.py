"""Private: the nodes of one inventory, as all operations need them. `fleet/core.py` creates one object of each module.

access      the inventory, the settings, the prompts and the connections
live        the monitor, and what it knows
selector    which nodes a selection means
"""
