"""The table of all actions. Key bindings, key bar, help and command palette are generated from it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Literal

from textual.binding import Binding

Scope = Literal[
    "app",
    "fleet",
    "node",
    "events",
    "exec",
    "push",
    "playbooks",
    "playbook",
    "runs",
    "custom",
    "posture",
    "jobs",
    "job",
    "nodes",
    "activity",
    "alerts",
    "help",
    "list",
    "map",
    "columns",
    "views",
    "compare",
    "prompt",
    "line",
    "muting",
    "secret",
    "confirm",
    "signals",
    "services",
    "unit",
    "processes",
    "replay",
    "logs",
    "forwards",
    "gpus",
    "network",
    "files",
    "file_versions",
    "download",
    "file",
    "file_review",
    "file_diff",
    "form",
    "menu",
    "checklist",
    "updates",
    "space",
    "users",
]
"""The screen, dialog or kind of widget in which an action works."""


@dataclass(frozen=True, slots=True)
class Action:
    """`name` is used in `dashboard.keys` and as a `:` command. Each scope implements it in a method `action_<name>`."""

    name: str
    key: str
    """Default key; several are separated by commas."""
    text: str
    """The label in the key bar."""
    help: str
    scopes: tuple[Scope, ...]
    footer: bool = False
    palette: bool = True
    priority: bool = False
    """Handled before the focused widget gets the key."""
    changes: bool = False
    """May change a node, so read-only mode refuses it."""
    prompt: bool = False
    """Opens a prompt. If the prompt does not open, text typed after the key is ignored."""


_UNITS: tuple[Scope, ...] = ("services", "unit")
_CHORES: tuple[Scope, ...] = ("updates", "space", "users")
_PLOTS: tuple[Scope, ...] = ("fleet", "node", "compare", "gpus")
TIME_ACTIONS = (
    Action("zoom_out", "minus", "zoom out", "Plot a longer time, up to 90 days", _PLOTS, footer=True),
    Action("zoom_in", "plus", "zoom in", "Plot a shorter time", _PLOTS),
    Action("pan_back", "left_curly_bracket", "earlier", "Plot an earlier time", _PLOTS),
    Action("pan_forward", "right_curly_bracket", "later", "Plot a later time", _PLOTS),
    Action("cursor_back", "comma", "cursor back", "Move the cursor of the plots back", _PLOTS),
    Action("cursor_forward", "full_stop", "cursor", "Move the cursor of the plots forward", _PLOTS),
    Action("previous_mark", "left_parenthesis", "previous mark", "Go to the previous reboot, alert or job", _PLOTS),
    Action("next_mark", "right_parenthesis", "next mark", "Go to the next reboot, alert or job", _PLOTS),
)
"""They share their keys with the replay, and yield to it."""
TIME_NAMES = frozenset(action.name for action in TIME_ACTIONS)

REGISTRY: tuple[Action, ...] = (
    Action(
        "open",
        "enter",
        "open",
        "Open the selected node",
        ("fleet", "processes", "events", "alerts", "compare", "nodes"),
        footer=True,
    ),
    Action("filter", "slash", "filter", "Filter nodes by words or a selection", ("fleet",), footer=True, prompt=True),
    Action("clear", "escape", "clear", "Clear the filter", ("fleet",)),
    Action(
        "mark",
        "space",
        "mark",
        "Mark or unmark the selected node or group",
        ("fleet", "unit", "alerts", "exec", "push", "playbook", "activity", "jobs", "file_versions"),
        footer=True,
    ),
    Action("mark_range", "M", "mark range", "Mark from the last mark to the cursor", ("fleet",)),
    Action("mark_all", "asterisk", "mark all", "Mark all listed nodes", ("fleet", "unit", "alerts")),
    Action("invert_marks", "tilde", "invert", "Invert the marks of the listed nodes", ("fleet",)),
    Action(
        "mark_failed",
        "F",
        "mark failed",
        "Mark only the failed nodes",
        ("exec", "push", "playbook", "activity", "jobs"),
        footer=True,
    ),
    Action("clear_marks", "U", "unmark all", "Clear all marks, including hidden ones", ("fleet", "unit", "alerts")),
    Action("column_left", "less_than_sign", "sort left", "Sort by the previous column", ("fleet", "processes", "node")),
    Action(
        "column_right",
        "greater_than_sign",
        "sort",
        "Sort by the next column",
        ("fleet", "processes", "node"),
        footer=True,
    ),
    Action("reverse", "r", "reverse", "Reverse the order", ("fleet", "processes", "node")),
    Action("problems", "0", "problems", "Sort problems first", ("fleet",)),
    Action("group", "u", "group", "Cycle the grouping: group, state, label, system", ("fleet",), footer=True),
    Action("show_table", "1", "table", "Show the table", ("fleet",)),
    Action("show_map", "2", "map", "Show the heat map", ("fleet",)),
    Action("show_board", "3", "board", "Show the latency board", ("fleet",)),
    Action("next_layout", "v", "layout", "Cycle the layout: table, map, board", ("fleet",), footer=True),
    Action("next_metric", "m", "metric", "Show the next metric on the map or board", ("fleet",)),
    Action("columns", "C", "columns", "Choose and order the table's columns", ("fleet",)),
    Action("toggle_column", "space,enter", "show", "Show or hide the column", ("columns",), footer=True, palette=False),
    Action("move_column_left", "K", "left", "Move the column left", ("columns",), footer=True, palette=False),
    Action("move_column_right", "J", "right", "Move the column right", ("columns",), footer=True, palette=False),
    Action("reset_columns", "r", "reset", "Restore the configured columns", ("columns",), footer=True, palette=False),
    Action("views", "V", "views", "List the saved views", ("fleet",)),
    Action("open_view", "enter", "open", "Open the view", ("views",), footer=True, palette=False),
    Action("save_view", "s", "save", "Save the current view", ("views",), footer=True, palette=False, prompt=True),
    Action(
        "delete_view", "d,delete", "delete", "Delete the view (press twice)", ("views",), footer=True, palette=False
    ),
    Action("fold", "z", "fold", "Fold or unfold the group", ("fleet", "alerts"), footer=True),
    Action("fold_all", "Z", "fold all", "Fold or unfold all groups", ("fleet", "alerts")),
    Action("retry", "R", "retry", "Log in or reconnect now, even after a rejected login", ("fleet", "node", "alerts")),
    Action(
        "back",
        "escape,backspace",
        "back",
        "Go back",
        (
            "custom",
            "node",
            "services",
            "unit",
            "processes",
            "events",
            "playbooks",
            "runs",
            "posture",
            "jobs",
            "job",
            "nodes",
            "alerts",
            "activity",
            "help",
            "columns",
            "views",
            "compare",
            "forwards",
            "gpus",
            "network",
            "file",
            "file_review",
            "file_diff",
            "files",
            "file_versions",
            "download",
            "logs",
            *_CHORES,
        ),
        footer=True,
        palette=False,
    ),
    Action("compare", "equals_sign", "compare", "Compare 2 to 6 marked nodes", ("fleet",)),
    Action("pick_left", "left,h", "previous node", "Select the previous node", ("compare",), palette=False),
    Action("pick_right", "right,l", "next node", "Select the next node", ("compare",), footer=True, palette=False),
    Action("remove_node", "d", "remove", "Remove the node from the comparison", ("compare",), footer=True),
    Action("expand", "enter", "expand", "Expand the panel, or open the selected line", ("node",), footer=True),
    Action("processes", "p", "processes", "List and search processes", ("node", "fleet"), footer=True),
    Action("containers", "c", "containers", "Show or hide Docker and Podman containers", ("node",), footer=True),
    Action(
        "signal",
        "K",
        "signal",
        "Send a signal to the selected process",
        ("node", "processes"),
        footer=True,
        changes=True,
    ),
    Action("process_tree", "v,f5", "tree", "Show processes as a tree or a list", ("node",), footer=True),
    Action("services", "S", "services", "List systemd units and containers", ("fleet", "node"), footer=True),
    Action("open_unit", "enter", "open", "Show the unit on each node", ("services",), footer=True),
    Action("journal", "enter", "journal", "Show the unit's journal on this node", ("unit",), footer=True),
    Action("updates", "5", "updates", "List and install package updates", ("fleet", "node")),
    Action("users", "6", "users", "Show who can log in, with which keys and rights", ("fleet", "node")),
    Action("du", "d", "disk usage", "Show what fills the fullest file system", ("fleet", "node")),
    Action("open_packages", "enter", "packages", "List the node's updates", ("updates",), footer=True),
    Action("open_directory", "enter,right,l", "open", "Open the directory", ("space",), footer=True),
    Action("switch_view", "v", "view", "Show the next view of the list", ("updates", "space"), footer=True),
    Action(
        "sort_space", "greater_than_sign", "sort", "Sort by size or by the number of files", ("space",), footer=True
    ),
    Action("apply_updates", "a", "upgrade", "Plan an upgrade of these nodes", ("updates",), footer=True, changes=True),
    Action("apply_security", "S", "security", "Plan only security updates", ("updates",), footer=True, changes=True),
    Action(
        "apply_and_reboot",
        "r",
        "with reboot",
        "Plan an upgrade with GPU drivers and reboots",
        ("updates",),
        footer=True,
        changes=True,
    ),
    Action(
        "download_lists", "u", "update lists", "Download the package lists", ("updates",), footer=True, changes=True
    ),
    Action(
        "reboot", "B", "reboot", "Reboot nodes in turn, except those in use", ("fleet", "node", "updates"), changes=True
    ),
    Action("reboot_when_free", "W", "when free", "Reboot each node as soon as it is free", ("updates",), changes=True),
    Action("stop_rollout", "K", "stop", "Start no further upgrade or reboot", ("updates",), footer=True),
    Action("apply_users", "b", "playbooks", "Start a dry run of the playbook `users`", ("users",), footer=True),
    Action("restart_unit", "r", "restart", "Restart the unit", _UNITS, footer=True, changes=True),
    Action("start_unit", "a", "start", "Start the unit", _UNITS, footer=True, changes=True),
    Action("stop_unit", "K", "stop", "Stop the unit", _UNITS, footer=True, changes=True),
    Action("reset_failed", "c", "reset", "Clear the unit's failed state", _UNITS, footer=True, changes=True),
    Action("reload_unit", "l", "reload", "Reload the unit's configuration", _UNITS, footer=True, changes=True),
    Action("enable_unit", "e", "enable", "Start the unit at boot", _UNITS, footer=True, changes=True),
    Action("disable_unit", "d", "disable", "Do not start the unit at boot", _UNITS, footer=True, changes=True),
    Action("undo_change", "u", "undo", "Undo the unit's last change", ("unit",), footer=True, changes=True),
    Action("refresh_list", "R", "refresh", "Query the nodes again now", (*_UNITS, "processes", *_CHORES), footer=True),
    Action("send", "enter", "send", "Send the selected signal", ("signals",), palette=False, changes=True),
    Action("next_node", "right_square_bracket", "next", "Go to the next node", ("node", "posture"), footer=True),
    Action("previous_node", "left_square_bracket", "previous", "Go to the previous node", ("node", "posture")),
    Action("alerts_only", "a", "alerts only", "Show only alerts, or all events", ("events",), footer=True),
    Action("up", "up,k", "up", "Move up one line", ("list",), palette=False),
    Action("down", "down,j", "down", "Move down one line", ("list",), palette=False),
    Action("left", "left,h", "left", "Move left one node", ("map",), palette=False),
    Action("right", "right,l", "right", "Move right one node", ("map",), palette=False),
    Action("page_up", "pageup,ctrl+b", "page up", "Move up one page", ("list",), palette=False),
    Action("page_down", "pagedown,ctrl+f", "page down", "Move down one page", ("list",), palette=False),
    Action("first", "home,g", "first", "Go to the first line", ("list",), palette=False),
    Action("last", "end,G", "last", "Go to the last line", ("list",), palette=False),
    Action("alerts", "a", "alerts", "List active alerts", ("fleet", "node"), footer=True),
    Action(
        "acknowledge", "a", "acknowledge", "Acknowledge alerts", ("alerts",), footer=True, changes=True, prompt=True
    ),
    Action(
        "silence", "S", "silence", "Silence alerts for a duration", ("alerts",), footer=True, changes=True, prompt=True
    ),
    Action(
        "maintenance",
        "m",
        "maintenance",
        "Put nodes in maintenance",
        ("alerts",),
        footer=True,
        changes=True,
        prompt=True,
    ),
    Action(
        "unmute",
        "T",
        "unmute",
        "End acknowledgement, silence or maintenance",
        ("alerts",),
        footer=True,
        changes=True,
    ),
    Action("longer", "down", "longer", "Choose the next duration", ("muting",), palette=False),
    Action("shorter", "up", "shorter", "Choose the previous duration", ("muting",), palette=False),
    Action("cancel_mute", "escape", "cancel", "Cancel without muting", ("muting",), palette=False),
    Action("events", "e", "events", "Open the event log", ("fleet", "node", "alerts"), footer=True),
    Action(
        "exec",
        "x",
        "exec",
        "Run a command on the marked or selected nodes",
        ("fleet", "node", "push", "playbook", "activity", "alerts"),
        footer=True,
        changes=True,
        prompt=True,
    ),
    Action(
        "push",
        "P",
        "push",
        "Send files to the marked or selected nodes",
        ("fleet", "node", "exec", "playbook", "activity", "alerts"),
        footer=True,
        changes=True,
        prompt=True,
    ),
    Action(
        "playbooks",
        "b",
        "playbooks",
        "Run a playbook on the marked or selected nodes",
        ("fleet", "node", "exec", "push", "playbook", "activity", "alerts"),
        footer=True,
    ),
    Action("posture", "o", "posture", "Show the posture report and its fixes", ("fleet", "node"), footer=True),
    Action(
        "shell",
        "s",
        "shell",
        "Open a shell on the marked or selected nodes",
        ("fleet", "unit", "processes", "node", "exec", "push", "playbook", "jobs", "job", "activity", "alerts"),
        footer=True,
        changes=True,
        prompt=True,
    ),
    Action(
        "panes",
        "T",
        "panes",
        "Open synchronised shells in tmux panes",
        ("fleet", "node"),
        changes=True,
        prompt=True,
    ),
    Action("jobs", "J", "jobs", "List queued, running and finished jobs", ("fleet", "node"), footer=True),
    Action("check_posture", "O", "check all", "Check the posture of marked or listed nodes", ("fleet",)),
    Action(
        "close",
        "escape",
        "stop or back",
        "Stop the operation (twice to force), or go back",
        ("exec", "push", "playbook"),
        footer=True,
        palette=False,
    ),
    Action(
        "background", "backspace", "back", "Go back and leave it running", ("exec", "push", "playbook"), footer=True
    ),
    Action("dry_run", "enter", "dry run", "Preview the changes with a dry run", ("playbooks",), footer=True),
    Action("run_now", "r", "run", "Run the playbook without a dry run", ("playbooks",), footer=True, changes=True),
    Action("mark_playbook", "space", "mark", "Mark playbooks to run in sequence", ("playbooks",), footer=True),
    Action("undo", "u", "undo", "Toggle undo mode, which reverts the playbook", ("playbooks",), footer=True),
    Action("variables", "v", "variables", "Set extra variables", ("playbooks",), footer=True, prompt=True),
    Action("batches", "b", "batches", "Set the batch sizes", ("playbooks",), footer=True, prompt=True),
    Action("window", "w", "window", "Cycle the delay before automatic rollback", ("playbooks",)),
    Action("diffs", "d", "diffs", "Toggle diffs in real runs", ("playbooks",)),
    Action("password", "p", "sudo password", "Toggle asking for the sudo password", ("playbooks",)),
    Action("skip_matching", "m", "skip matching", "Skip matching playbooks: shipped, all, none", ("playbooks",)),
    Action("runs", "h", "runs", "List stored playbook runs", ("playbooks", "playbook"), footer=True),
    Action("inspect", "enter", "details", "Show all task results of the node", ("playbook",), footer=True),
    Action("apply", "r", "apply", "Apply the changes after a dry run", ("playbook", "push"), footer=True, changes=True),
    Action("failures", "f", "failures", "Show failures, grouped by message", ("playbook",), footer=True),
    Action("changes", "d", "changes", "Show changes, grouped by diff", ("playbook",), footer=True),
    Action("show_log", "l", "log", "Show the log", ("playbook",), footer=True),
    Action("next_part", "n", "next", "Go to the next change, failure or task", ("playbook",), footer=True),
    Action("previous_part", "N", "previous", "Go to the previous change, failure or task", ("playbook",)),
    Action("roll_back", "U", "roll back", "Roll back this run", ("playbook",), footer=True, changes=True),
    Action("task_left", "left", "previous task", "Select the previous task", ("playbook",), palette=False),
    Action("task_right", "right", "next task", "Select the next task", ("playbook",), palette=False),
    Action("open_run", "enter", "open", "Open the selected run", ("runs",), footer=True),
    Action("fix", "enter", "fix", "Start a dry run of the playbook that fixes it", ("posture",), footer=True),
    Action("recheck", "R", "recheck", "Check the node's posture again", ("posture",), footer=True),
    Action("submit", "n", "submit", "Submit a job", ("jobs",), footer=True, changes=True, prompt=True),
    Action("download_job", "d", "download", "Download the job's log and files", ("jobs", "job"), footer=True),
    Action("open_job", "enter", "open", "Open the selected job or array", ("jobs",), footer=True),
    Action(
        "filter_lines",
        "slash",
        "filter",
        "Filter lines by words",
        (
            "events",
            "runs",
            "posture",
            "custom",
            "jobs",
            "nodes",
            "services",
            "unit",
            "processes",
            "node",
            "forwards",
            "gpus",
            "network",
            "files",
            "file_versions",
            "download",
            "logs",
            *_CHORES,
        ),
        footer=True,
        prompt=True,
    ),
    Action("open_entry", "enter", "open", "Open the selected entry", ("activity",), footer=True),
    Action("repeat", "r", "repeat", "Repeat on the same nodes", ("activity",), footer=True, changes=True),
    Action("next_tab", "v,right", "tab", "Show the next tab", ("jobs", "activity"), footer=True),
    Action("previous_tab", "V,left", "previous tab", "Show the previous tab", ("jobs", "activity")),
    Action("cancel", "c", "cancel", "Cancel the job or array", ("jobs", "job"), footer=True, changes=True),
    Action(
        "retry_job", "R", "retry", "Retry failed, lost and cancelled jobs", ("jobs", "job"), footer=True, changes=True
    ),
    Action("hold", "h", "hold", "Hold the job until it is released", ("jobs", "job"), footer=True, changes=True),
    Action("release", "r", "release", "Release a held job", ("jobs", "job"), footer=True, changes=True),
    Action("raise_priority", "plus", "raise", "Raise the priority", ("jobs", "job"), footer=True, changes=True),
    Action("lower_priority", "minus", "lower", "Lower the priority", ("jobs", "job"), changes=True),
    Action("why", "w", "placement", "Switch between the placement and the output", ("job",), footer=True),
    Action("follow", "f", "follow", "Toggle following the output", ("job",), footer=True),
    Action("older_attempt", "left_square_bracket", "attempt", "Show the previous attempt", ("job",), footer=True),
    Action("newer_attempt", "right_square_bracket", "next attempt", "Show the next attempt", ("job",)),
    Action(
        "show_node",
        "o",
        "node",
        "Open the selected node",
        ("exec", "unit", "push", "playbook", "jobs", "job", "activity", "logs", "gpus", *_CHORES),
        footer=True,
    ),
    Action("drain", "D", "drain", "Drain or undrain the node", ("jobs", "job", "node", "nodes"), changes=True),
    Action("nodes", "N", "cluster", "List the nodes of all job engines", ("fleet", "jobs"), footer=True),
    Action("gpus", "4,ctrl+g", "GPUs", "Show who uses which GPU", ("fleet", "jobs"), footer=True),
    Action("network", "ctrl+n", "network", "Measure the latency between the marked nodes, or all", ("fleet",)),
    Action("measure", "r", "measure", "Measure again", ("network",), footer=True),
    Action("show_holder", "enter", "process", "Open the card's largest process", ("gpus",), footer=True),
    Action(
        "submit_here", "n", "submit", "Submit a job for this card", ("gpus",), footer=True, changes=True, prompt=True
    ),
    Action("refresh_nodes", "R", "refresh", "Query the engines again now", ("nodes",), footer=True),
    Action("command", "x", "command", "Enter another command", ("exec",), footer=True, changes=True, prompt=True),
    Action(
        "edit_paths",
        "P",
        "paths",
        "Edit the sources and destination",
        ("push",),
        footer=True,
        changes=True,
        prompt=True,
    ),
    Action(
        "custom",
        "exclamation_mark",
        "commands",
        "List the custom commands",
        ("fleet", "node"),
        footer=True,
        changes=True,
    ),
    Action("run_custom", "enter", "run", "Run the selected command", ("custom",), footer=True, changes=True),
    Action("new_command", "n", "new", "Save a new command", ("custom",), footer=True, prompt=True),
    Action("edit_command", "e", "edit", "Edit the saved command", ("custom",), footer=True, prompt=True),
    Action("delete_command", "d,delete", "delete", "Delete the saved command", ("custom",), footer=True),
    Action(
        "save_command", "f4", "save", "Save the exec screen's command under a name", ("exec",), footer=True, prompt=True
    ),
    Action("preview_push", "f3", "dry run", "List what the push would change", ("push",), footer=True),
    Action("via", "f2", "via peers", "Toggle sending through peers", ("push",), footer=True),
    Action(
        "sudo",
        "f2",
        "sudo",
        "Toggle running as root with sudo",
        ("exec", "files", "file", "file_review", "file_versions", *_UNITS, "space"),
        footer=True,
    ),
    Action("timeout", "f3", "timeout", "Cycle the timeout per node", ("exec",), footer=True),
    Action("older", "up", "older", "Recall the previous input", ("prompt", "line"), palette=False),
    Action("newer", "down", "newer", "Recall the next input", ("prompt", "line"), palette=False),
    Action("complete", "tab", "complete", "Select the next completion", ("line",), palette=False),
    Action("complete_back", "shift+tab", "back", "Select the previous completion", ("line",), palette=False),
    Action("submit_line", "enter", "submit", "Submit the input", ("line",), palette=False),
    Action("cancel_line", "escape", "cancel", "Close the prompt", ("line",), palette=False),
    Action("unfold", "enter", "unfold", "Fold or unfold the group", ("exec",), footer=True),
    Action("diff", "d", "diff", "Compare with the most common output", ("exec",), footer=True),
    Action(
        "rerun",
        "R",
        "retry",
        "Retry on nodes that failed or differ",
        ("exec", "push", "playbook", "activity"),
        footer=True,
        changes=True,
    ),
    Action(
        "search",
        "slash",
        "search",
        "Search the text",
        ("exec", "job", "help", "file", "file_review", "file_diff"),
        footer=True,
        prompt=True,
    ),
    Action(
        "next_match", "n", "next", "Go to the next match", ("exec", "job", "file", "file_review", "file_diff", "logs")
    ),
    Action(
        "previous_match",
        "N",
        "previous",
        "Go to the previous match",
        ("exec", "job", "file", "file_review", "file_diff", "logs"),
    ),
    Action(
        "shift_right",
        "right",
        "right",
        "Scroll the output right",
        ("exec", "node", "job", "file", "file_review", "file_diff", "logs"),
        palette=False,
    ),
    Action(
        "shift_left",
        "left",
        "left",
        "Scroll the output left",
        ("exec", "node", "job", "file", "file_review", "file_diff", "logs"),
        palette=False,
    ),
    Action("forwards", "W", "forwards", "List and add port forwards", ("fleet", "node")),
    Action(
        "add_forward",
        "n",
        "add",
        "Forward a local port to nodes",
        ("forwards",),
        footer=True,
        changes=True,
        prompt=True,
    ),
    Action("stop_forward", "d,delete", "stop", "Stop the selected forward", ("forwards",), footer=True),
    Action("files", "F", "files", "Browse the files of the selected node", ("fleet", "node"), footer=True),
    Action("open_file", "enter,right,l", "open", "Open the file or directory", ("files", "file_versions"), footer=True),
    Action("parent_directory", "left,h", "up", "Go to the parent directory", ("files", "space"), footer=True),
    Action("open_path", "o", "go to", "Go to a path", ("files",), footer=True, prompt=True),
    Action("save_file", "w", "save", "Write the change to the node", ("file_review",), footer=True, changes=True),
    Action(
        "edit_file",
        "e",
        "edit",
        "Edit the file in $VISUAL or $EDITOR",
        ("files", "file", "file_review"),
        footer=True,
        changes=True,
        prompt=True,
    ),
    Action("discard_edit", "d", "discard", "Discard the edit", ("file_review",), footer=True),
    Action("undo_edit", "u", "undo", "Undo the file's latest edit", ("files", "file"), footer=True, changes=True),
    Action("next_file_part", "right_square_bracket", "next part", "Show the next part", ("file",), footer=True),
    Action("previous_file_part", "left_square_bracket", "previous", "Show the previous part", ("file",), footer=True),
    Action(
        "compare_file",
        "equals_sign",
        "compare",
        "Compare the file on the marked or all nodes",
        ("files", "file"),
        footer=True,
    ),
    Action("diff_file", "d", "diff", "Compare with the most common version", ("file_versions",), footer=True),
    Action(
        "download_file", "d", "download", "Download the file or directory", ("files", "file"), footer=True, prompt=True
    ),
    Action("follow_file", "f", "follow", "Follow the file in the logs screen", ("files", "file"), footer=True),
    Action("encoding", "c", "encoding", "Cycle the encoding, or show hex", ("file",), footer=True),
    Action("sort_files", "greater_than_sign", "sort", "Sort by name, time or size", ("files",), footer=True),
    Action("reload_file", "R", "refresh", "Read from the node again", ("files", "file", "file_versions"), footer=True),
    Action("logs", "L", "logs", "Follow logs of the marked or selected nodes", (*_PLOTS, *_UNITS), footer=True),
    Action("pause_log", "space", "pause", "Pause or resume without losing lines", ("logs",), footer=True),
    Action(
        "log_source", "u", "source", "Choose units, files, containers and nodes", ("logs",), footer=True, prompt=True
    ),
    Action("wrap_lines", "w,enter", "wrap", "Wrap or truncate long lines", ("logs",), footer=True),
    Action("highlight_words", "h", "highlight", "Highlight words", ("logs",), footer=True, prompt=True),
    Action("save_log", "s", "save", "Save the listed lines to a new file", ("logs",), footer=True, prompt=True),
    Action("log_problems", "e", "problems", "List the nodes whose log cannot be read", ("logs",), footer=True),
    Action("reload_log", "R", "refresh", "Read the logs again", ("logs",), footer=True),
    Action("add_node", "n", "add node", "Add a node to the inventory", ("fleet", "node"), changes=True, prompt=True),
    Action(
        "edit_node", "E", "edit node", "Edit the node's inventory entry", ("fleet", "node"), changes=True, prompt=True
    ),
    Action(
        "delete_node",
        "delete",
        "remove node",
        "Remove the target nodes from the inventory",
        ("fleet", "node"),
        changes=True,
    ),
    Action("undo_inventory", "ctrl+u", "undo", "Undo the last inventory change", ("fleet", "node"), changes=True),
    Action(
        "edit_inventory", "ctrl+e", "inventory", "Open the inventory in your editor", ("fleet", "node"), changes=True
    ),
    Action("reload", "ctrl+r", "reload", "Reload the inventory", ("fleet",)),
    *TIME_ACTIONS,
    Action("history", "H", "history", "Switch between replay and live data", ("app",), footer=True),
    Action("play", "semicolon", "play", "Play or pause the replay", ("replay",)),
    Action("step_back", "comma", "step back", "Go back one sample", ("replay",)),
    Action("step_forward", "full_stop", "step", "Go forward one sample", ("replay",)),
    Action("jump_back", "left_curly_bracket", "jump back", "Go back 30 samples", ("replay",)),
    Action("jump_forward", "right_curly_bracket", "jump", "Go forward 30 samples", ("replay",)),
    Action("previous_alert", "left_parenthesis", "previous alert", "Go to the previous alert", ("replay",)),
    Action("next_alert", "right_parenthesis", "next alert", "Go to the next alert", ("replay",)),
    Action("faster", "plus", "faster", "Speed up the replay", ("replay",)),
    Action("slower", "minus", "slower", "Slow down the replay", ("replay",)),
    Action("command_line", "colon", "command", "Enter a command", ("app",), footer=True, palette=False, prompt=True),
    Action("navigate_back", "alt+left", "back", "Go back one breadcrumb", ("app",), palette=False),
    Action("navigate_forward", "alt+right", "forward", "Go forward one breadcrumb", ("app",), palette=False),
    Action("menu", "X", "menu", "List the actions for the selected row", ("app",), footer=True),
    Action("copy_row", "y", "copy row", "Copy the selected row to the clipboard", ("app",)),
    Action("copy", "Y", "copy…", "Copy a cell, the output or the node names", ("app",)),
    Action("choose", "enter", "choose", "Choose the selected entry", ("menu",), palette=False),
    Action("close_menu", "escape", "close", "Close the menu", ("menu",), palette=False),
    Action("previous_field", "up", "previous", "Go to the previous field", ("form",), palette=False),
    Action("next_field", "down", "next", "Go to the next field", ("form",), palette=False),
    Action("complete_field", "tab", "complete", "Complete, or go to the next field", ("form",), palette=False),
    Action("submit_form", "enter", "confirm", "Submit the form", ("form",), palette=False),
    Action("cancel_form", "escape", "cancel", "Close the form", ("form",), palette=False),
    Action("tick", "space", "tick", "Tick or untick the line", ("checklist",), palette=False),
    Action("tick_all", "asterisk", "all", "Tick or untick all lines", ("checklist",), palette=False),
    Action("use_ticked", "enter", "confirm", "Watch the ticked hosts", ("checklist",), palette=False),
    Action("accept_ticked", "y", "confirm", "Trust the ticked host keys", ("checklist",), palette=False),
    Action("close_checklist", "escape,n", "not now", "Close the list", ("checklist",), palette=False),
    Action("yes", "y", "yes", "Confirm", ("confirm",), palette=False),
    Action("no", "n,escape", "no", "Cancel", ("confirm", "signals"), palette=False),
    Action("decline", "escape", "cancel", "Cancel the prompt", ("secret",), palette=False),
    Action("activity", "A", "activity", "List running and past operations", ("app",), footer=True),
    Action("next_theme", "t", "theme", "Switch to the next theme", ("app",), footer=True),
    Action("redraw", "ctrl+l", "redraw", "Redraw the screen", ("app",), palette=False, priority=True),
    Action("suspend", "ctrl+z", "suspend", "Suspend; resume with `fg`", ("app",), palette=False, priority=True),
    Action("help", "question_mark", "help", "Show all keys", ("app",), footer=True),
    Action("command_palette", "ctrl+p", "palette", "Search nodes, actions and themes", ("app",), palette=False),
    Action("quit", "q", "quit", "Quit the dashboard", ("app",), footer=True),
    Action(
        "interrupt",
        "ctrl+c,ctrl+q",
        "interrupt",
        "Stop this screen's operation, or quit",
        ("app",),
        palette=False,
        priority=True,
    ),
)

RENAMED: Mapping[str, str] = {
    "alarm_back": "previous_alert",
    "alarm_on": "next_alert",
    "alarms": "alerts_only",
    "aside": "background",
    "carry_on": "apply",
    "drop": "remove_node",
    "earlier": "move_column_left",
    "enlarge": "expand",
    "enter_line": "submit_line",
    "form": "edit_paths",
    "later": "move_column_right",
    "leap_back": "jump_back",
    "leap_on": "jump_forward",
    "leave": "interrupt",
    "leave_line": "cancel_line",
    "look_again": "recheck",
    "look_board": "show_board",
    "look_map": "show_map",
    "look_table": "show_table",
    "maintain": "maintenance",
    "mend": "fix",
    "narrow": "filter_lines",
    "next_look": "next_layout",
    "next_view": "next_tab",
    "open_deed": "open_entry",
    "previous_view": "previous_tab",
    "said": "show_log",
    "step_on": "step_forward",
    "survey": "check_posture",
    "take_back": "unmute",
    "trail_back": "navigate_back",
    "trail_forward": "navigate_forward",
    "unsaid": "cancel_mute",
}
"""Released names and their replacements. Both work in `dashboard.keys` and as `:` commands."""

# Adding an action or a screen must not invalidate a user's keys or `:` abbreviations. List additions here, and they yield instead.
ADDED_SCOPES = frozenset(
    {
        *("custom", "services", "unit", "processes", "logs", "forwards", "form", "menu", "nodes", "gpus", "network"),
        *("files", "file_versions", "download", "file", "file_review", "file_diff", "checklist", *_CHORES),
    }
)
ADDED_ACTIONS = frozenset(
    {
        *("logs", "services", "files", "forwards", "panes", "custom", "process_tree", "submit", "download_job"),
        *("add_node", "edit_node", "delete_node", "undo_inventory", "edit_inventory", "reload"),
        *("save_command", "preview_push", "menu", "copy_row", "copy", "redraw", "nodes", "gpus", "network"),
        *("updates", "users", "du", "reboot"),
        *TIME_NAMES,
        *(action.name for action in REGISTRY if ADDED_SCOPES.issuperset(action.scopes)),
    }
)
ADDED_AFTER_CUSTOM = frozenset({"nodes", "gpus", "updates", "users", "du", "reboot", *TIME_NAMES})
"""Their default keys also yield to those of custom commands."""
ADDED_TO_SCOPE: Mapping[str, Scope] = {
    "processes": "fleet",
    "apply": "push",
    "filter_lines": "events",
    "shift_left": "node",
    "shift_right": "node",
}

BY_NAME = {action.name: action for action in REGISTRY}
BY_NAME |= {old: replace(BY_NAME[new], name=old) for old, new in RENAMED.items()}
ACTIONS = tuple(BY_NAME.values())
"""Every action under each of its names, for external code. `REGISTRY` has each action once."""

TITLES: Mapping[Scope, str] = {
    "fleet": "Fleet",
    "node": "Node",
    "services": "Services",
    "unit": "One service",
    "processes": "Processes",
    "events": "Event log",
    "exec": "Exec",
    "push": "Push",
    "playbooks": "Playbooks",
    "playbook": "Playbook run",
    "runs": "Stored runs",
    "custom": "List of custom commands",
    "posture": "Posture",
    "jobs": "Jobs",
    "job": "Job",
    "nodes": "Nodes of job engines",
    "gpus": "GPUs",
    "updates": "Updates",
    "space": "Disk usage",
    "users": "Users",
    "network": "Network",
    "activity": "Activity",
    "alerts": "Alerts",
    "forwards": "Port forwards",
    "files": "Files",
    "file": "File viewer",
    "file_review": "Review of an edit",
    "file_versions": "File comparison",
    "file_diff": "File diff",
    "download": "Download",
    "logs": "Logs",
    "muting": "Mute dialog",
    "columns": "Columns",
    "views": "Saved views",
    "compare": "Comparison",
    "prompt": "Exec and push prompts",
    "line": "Command and filter prompts",
    "list": "Lists",
    "map": "Map",
    "form": "Forms",
    "menu": "Menus",
    "checklist": "Hosts and host keys",
    "confirm": "Confirmation",
    "signals": "Signal dialog",
    "secret": "Password prompt",
    "replay": "Replay",
    "app": "Everywhere",
}
"""The section titles of the help, in order."""


def actions_for(scope: Scope) -> list[Action]:
    return [action for action in REGISTRY if scope in action.scopes]


def bindings(scope: Scope) -> list[Binding]:
    """Textual's bindings for one scope. The id is the action's name, which `App.set_keymap` uses to remap it."""
    return [
        Binding(action.key, action.name, action.text, id=action.name, priority=action.priority, show=False)
        for action in actions_for(scope)
    ]


LIVE_ONLY = frozenset(
    {
        "files",
        "compare_file",
        "download_file",
        "follow_file",
        "reload_file",
        "jobs",
        "nodes",
        "refresh_nodes",
        "gpus",
        "network",
        "posture",
        "playbooks",
        "runs",
        "retry",
        "check_posture",
        "recheck",
        "reload",
        "processes",
        "containers",
        "services",
        "process_tree",
        "journal",
        "drain",
        "logs",
        "download_job",
        "forwards",
        "shell",
        *("updates", "users", "du", "apply_users"),
    }
)
"""Actions that need live nodes. A replay refuses these, and all that have `changes`."""
TERMINAL_ONLY = frozenset({"shell", "panes", "edit_file", "edit_inventory", "suspend"})
"""Actions that hand the terminal to another program. A browser refuses these."""
OWNER_ONLY = frozenset(
    {
        *("dry_run", "fix", "preview_push"),  # a playbook's variables are templates, which can run commands here
        *("files", "follow_file", "compare_file"),  # a file may be a key that allows changes
        *("download_file", "download_job", "save_log"),
        *("new_command", "edit_command", "delete_command", "save_command"),
        *("du", "users", "apply_users"),  # the names of files, and people's keys
        "retry",  # rejected logins can get this machine banned
    }
)
"""Actions that change no node, but use the rights of the user who runs gridtui. A read-only browser refuses these too."""


class Handlers:
    """A table of the `action_NAME()` and `command_NAME(arguments)` methods of some objects. The first object wins."""

    def __init__(self, *owners: object) -> None:
        self.actions: dict[str, Callable[..., object]] = {}
        self.commands: dict[str, Callable[[str], object]] = {}
        for owner in owners:
            for method in dir(type(owner)):
                if method.startswith(("action_", "command_")):
                    kind, _, name = method.partition("_")
                    (self.actions if kind == "action" else self.commands).setdefault(name, getattr(owner, method))
