"""What the team's watcher and its clients have in common: their messages, and how they share mutes and alerts.

The *watcher* is the background monitor on the node that `gridtui_watcher` names. Its side is `servers.watch.team`, and
a client's side is `nodes.watcher_link`.
"""
