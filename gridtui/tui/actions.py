"""The table of all actions. Key bindings, key bar, help and command palette are generated from it.

An action is something that the user can do with a key. Its scopes are the screens, dialogs or kinds of widget in which
it works.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass, replace
from enum import Enum, auto
from typing import Literal

from textual.binding import Binding

Scope = Literal[
    "app",
    "selected",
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
    "rollout",
]
"""The screen, dialog or kind of widget in which an action works.

"selected" is every page on which a node is selected. There, a key yields to the page's own actions.
"""


_CHORES: tuple[Scope, ...] = ("updates", "space", "users", "rollout")
ADDED_SCOPES = frozenset(
    {
        *("custom", "services", "unit", "processes", "logs", "forwards", "form", "menu", "nodes", "gpus", "network"),
        *("files", "file_versions", "download", "file", "file_review", "file_diff", "checklist", *_CHORES),
    }
)
"""The scopes that came after the first release. An action that works only in these needs no `added`."""


class Effect(Enum):
    """What an action does. This decides who may use it: see `DashboardContext.require_allowed`.

    The keys of a dialog, such as `yes`, count as LOOKS: the code that opens the dialog is checked.
    """

    LOOKS = auto()
    """Shows something, moves through the dashboard, or stops what the dashboard has started. Anyone may do that."""
    USES_RIGHTS = auto()
    """Changes no node, but uses the rights of the user who runs gridtui. A read-only browser refuses it.

    Examples are writing a file on this machine, reading a node's files (one may be a key), and logging in (rejected
    logins can get this machine banned). So is a dry run: a playbook's variables can run commands on this machine.
    """
    CHANGES = auto()
    """May change a node, the inventory, the job queue or a mute. Read-only mode and a replay refuse it."""


class Added(Enum):
    """When an action was added, if that was after the first release.

    Such an action must not take a key or a `:` abbreviation that users already have.
    """

    BEFORE_CUSTOM = auto()
    """No later than custom commands. Its default key yields to `dashboard.keys`."""
    AFTER_CUSTOM = auto()
    """Its default key yields to the keys of custom commands too. This is the value for a new action."""


# Short names keep most definitions on one line.
LOOKS = Effect.LOOKS
USES_RIGHTS = Effect.USES_RIGHTS
CHANGES = Effect.CHANGES
BEFORE_CUSTOM = Added.BEFORE_CUSTOM
AFTER_CUSTOM = Added.AFTER_CUSTOM


@dataclass(frozen=True, slots=True)
class Action:
    """Something that the user can do with a key, a menu entry or a `:` command.

    `name` is used in `dashboard.keys` and as the `:` command. Each scope implements it in a method `action_<name>`.
    """

    name: str
    key: str
    """Default key; several are separated by commas."""
    text: str
    """The label in the key bar. After a digit, it begins with a verb, because `4 GPUs` would read as a number."""
    help: str
    scopes: tuple[Scope, ...]
    effect: Effect
    _: KW_ONLY
    live: bool = False
    """Needs live nodes, so a replay refuses and hides it."""
    terminal: bool = False
    """Hands the terminal to another program, so a browser refuses it."""
    footer: bool = False
    """Shown in the key bar."""
    palette: bool = True
    """Offered in the command palette, in the action menu and as a `:` command."""
    priority: bool = False
    """Handled before the focused widget gets the key."""
    prompt: bool = False
    """Opens a prompt. If the prompt does not open, text typed after the key is ignored."""
    added: Added | None = None
    added_to: Scope | None = None
    """A scope that got this action in a later release. There, its default key yields to `dashboard.keys`."""
    added_key: str = ""
    """A default key that came in a later release. It yields to `dashboard.keys` and to the keys of custom commands.

    An action gets one if its released key means something else in the scope "selected". The new key stands first in
    `key`, so that the screens show it. The released key still works.
    """

    @property
    def changes(self) -> bool:
        return self.effect is Effect.CHANGES

    @property
    def is_added(self) -> bool:
        """Whether it came after the first release, by itself or with its screen."""
        return self.added is not None or ADDED_SCOPES.issuperset(self.scopes)


_UNITS: tuple[Scope, ...] = ("services", "unit")
_NODE_PAGES: tuple[Scope, ...] = ("fleet", "node", "selected")
_PLOTS: tuple[Scope, ...] = ("fleet", "node", "compare", "gpus")

# The formatter would give each argument its own line. A long row continues with its scopes and its effect.
# fmt: off
TIME_ACTIONS = (
    Action("zoom_out", "minus", "zoom out", "Plot a longer time, up to 90 days",
           _PLOTS, LOOKS, footer=True, added=AFTER_CUSTOM),
    Action("zoom_in", "plus", "zoom in", "Plot a shorter time", _PLOTS, LOOKS, added=AFTER_CUSTOM),
    Action("pan_back", "left_curly_bracket", "earlier", "Plot an earlier time", _PLOTS, LOOKS, added=AFTER_CUSTOM),
    Action("pan_forward", "right_curly_bracket", "later", "Plot a later time", _PLOTS, LOOKS, added=AFTER_CUSTOM),
    Action("cursor_back", "comma", "cursor back", "Move the cursor of the plots back",
           _PLOTS, LOOKS, added=AFTER_CUSTOM),
    Action("cursor_forward", "full_stop", "cursor", "Move the cursor of the plots forward",
           _PLOTS, LOOKS, added=AFTER_CUSTOM),
    Action("previous_mark", "left_parenthesis", "previous mark", "Go to the previous reboot, alert or job",
           _PLOTS, LOOKS, added=AFTER_CUSTOM),
    Action("next_mark", "right_parenthesis", "next mark", "Go to the next reboot, alert or job",
           _PLOTS, LOOKS, added=AFTER_CUSTOM),
)
"""The actions that move the plots through time. They share their keys with the replay, and yield to it."""
TIME_NAMES = frozenset(action.name for action in TIME_ACTIONS)

REGISTRY: tuple[Action, ...] = (
    Action("open", "enter", "open", "Open the selected node",
           ("fleet", "processes", "events", "alerts", "compare", "nodes"), LOOKS, footer=True),
    Action("filter", "slash", "filter", "Filter nodes by words or a selection",
           ("fleet",), LOOKS, footer=True, prompt=True),
    Action("clear", "escape", "clear", "Clear the filter", ("fleet",), LOOKS),
    Action("mark", "space", "mark", "Mark or unmark the selected node or group",
           ("fleet", "unit", "alerts", "exec", "push", "playbook", "activity", "jobs", "file_versions"),
           LOOKS, footer=True),
    Action("mark_range", "M", "mark range", "Mark from the last mark to the cursor", ("fleet",), LOOKS),
    Action("mark_all", "asterisk", "mark all", "Mark all listed nodes", ("fleet", "unit", "alerts"), LOOKS),
    Action("invert_marks", "tilde", "invert", "Invert the marks of the listed nodes", ("fleet",), LOOKS),
    Action("mark_failed", "M,F", "mark failed", "Mark only the failed nodes",
           ("exec", "push", "playbook", "activity", "jobs"), LOOKS, footer=True, added_key="M"),
    Action("clear_marks", "U", "unmark all", "Clear all marks, including hidden ones",
           ("fleet", "unit", "alerts"), LOOKS),
    Action("column_left", "less_than_sign", "sort left", "Sort by the previous column",
           ("fleet", "processes", "node", *_UNITS), LOOKS),
    Action("column_right", "greater_than_sign", "sort", "Sort by the next column",
           ("fleet", "processes", "node", *_UNITS), LOOKS, footer=True),
    Action("reverse", "r", "reverse", "Reverse the order", ("fleet", "processes", "node"), LOOKS),
    Action("problems", "0", "problems", "Sort problems first", ("fleet",), LOOKS),
    Action("group", "u", "group", "Cycle the grouping: group, state, label, system", ("fleet",), LOOKS, footer=True),
    Action("show_table", "1", "table", "Show the table", ("fleet",), LOOKS),
    Action("show_map", "2", "map", "Show the heat map", ("fleet",), LOOKS),
    Action("show_board", "3", "board", "Show the latency board", ("fleet",), LOOKS),
    Action("next_layout", "v", "layout", "Cycle the layout: table, map, board", ("fleet",), LOOKS, footer=True),
    Action("next_metric", "m", "metric", "Show the next metric on the map or board", ("fleet",), LOOKS),
    Action("columns", "C", "columns", "Choose and order the table's columns", ("fleet",), LOOKS),
    Action("toggle_column", "space,enter", "show", "Show or hide the column",
           ("columns",), LOOKS, footer=True, palette=False),
    Action("move_column_left", "K", "left", "Move the column left", ("columns",), LOOKS, footer=True, palette=False),
    Action("move_column_right", "J", "right", "Move the column right", ("columns",), LOOKS, footer=True, palette=False),
    Action("reset_columns", "r", "reset", "Restore the configured columns",
           ("columns",), LOOKS, footer=True, palette=False),
    Action("views", "V", "views", "List the saved views", ("fleet",), LOOKS),
    Action("open_view", "enter", "open", "Open the view", ("views",), LOOKS, footer=True, palette=False),
    Action("save_view", "f4,s", "save", "Save the current view",
           ("views",), LOOKS, footer=True, palette=False, prompt=True, added_key="f4"),
    Action("delete_view", "delete,d", "delete", "Delete the view (press twice)",
           ("views",), LOOKS, footer=True, palette=False),
    Action("fold", "z", "fold", "Fold or unfold the group", ("fleet", "alerts"), LOOKS, footer=True),
    Action("fold_all", "Z", "fold all", "Fold or unfold all groups", ("fleet", "alerts"), LOOKS),
    Action("retry", "R", "retry", "Log in or reconnect now, even after a rejected login",
           ("fleet", "node", "alerts"), USES_RIGHTS, live=True),
    Action("back", "escape,backspace", "back", "Go back",
           ("custom", "node", "services", "unit", "processes", "events", "playbooks", "runs", "posture", "jobs", "job",
            "nodes", "alerts", "activity", "help", "columns", "views", "compare", "forwards", "gpus", "network",
            "file", "file_review", "file_diff", "files", "file_versions", "download", "logs", *_CHORES),
           LOOKS, footer=True, palette=False),
    Action("compare", "equals_sign", "compare", "Compare 2 to 6 marked nodes", ("fleet",), LOOKS),
    Action("pick_left", "left,h", "previous node", "Select the previous node", ("compare",), LOOKS, palette=False),
    Action("pick_right", "right,l", "next node", "Select the next node",
           ("compare",), LOOKS, footer=True, palette=False),
    Action("remove_node", "delete,d", "remove", "Remove the node from the comparison",
           ("compare",), LOOKS, footer=True, added_key="delete"),
    Action("expand", "enter", "expand", "Expand the panel, or open the selected line", ("node",), LOOKS, footer=True),
    Action("processes", "p", "processes", "List and search processes",
           ("node", "fleet", "selected"), LOOKS, live=True, footer=True, added_to="fleet"),
    Action("containers", "c", "containers", "Show or hide Docker and Podman containers",
           ("node",), LOOKS, live=True, footer=True),
    Action("signal", "K", "signal", "Send a signal to the selected process",
           ("node", "processes"), CHANGES, footer=True),
    Action("process_tree", "v,f5", "tree", "Show processes as a tree or a list",
           ("node",), LOOKS, live=True, footer=True, added=BEFORE_CUSTOM),
    Action("services", "S", "services", "List systemd units and containers",
           _NODE_PAGES, LOOKS, live=True, footer=True, added=BEFORE_CUSTOM),
    Action("open_unit", "enter", "open", "Show the unit on each node", ("services",), LOOKS, footer=True),
    Action("journal", "enter", "journal", "Show the unit's journal on this node",
           ("unit",), LOOKS, live=True, footer=True),
    Action("updates", "5", "see updates", "List and install package updates",
           _NODE_PAGES, LOOKS, live=True, footer=True, added=AFTER_CUSTOM),
    Action("install_security", "I", "security updates", "Plan and install the security updates",
           _NODE_PAGES, CHANGES, live=True, added=AFTER_CUSTOM),
    Action("fix_unit", "f", "restart", "Restart the failed unit or container",
           _NODE_PAGES, CHANGES, live=True, added=AFTER_CUSTOM),
    Action("why_failed", "w", "its log", "Show the log of the failed unit or container",
           _NODE_PAGES, LOOKS, live=True, added=AFTER_CUSTOM),
    Action("mute", "i", "ack/silence", "Acknowledge or silence alerts, or start maintenance",
           _NODE_PAGES, CHANGES, added=AFTER_CUSTOM),
    Action("users", "6", "see users", "Show who can log in, with which keys and rights",
           ("fleet", "node"), USES_RIGHTS, live=True, added=AFTER_CUSTOM),
    Action("du", "d", "disk usage", "Show what fills the fullest file system",
           _NODE_PAGES, USES_RIGHTS, live=True, added=AFTER_CUSTOM),
    Action("open_packages", "enter", "packages", "List the node's updates", ("updates",), LOOKS, footer=True),
    Action("open_directory", "enter,right,l", "open", "Open the directory", ("space",), LOOKS, footer=True),
    Action("switch_view", "v", "view", "Show the next view of the list", ("updates", "space"), LOOKS, footer=True),
    Action("sort_space", "greater_than_sign", "sort", "Sort by size or by the number of files",
           ("space",), LOOKS, footer=True),
    Action("apply_updates", "U,a", "upgrade", "Plan an upgrade of these nodes", ("updates",), CHANGES, footer=True),
    Action("apply_security", "ctrl+s,S", "security", "Plan only security updates", ("updates",), CHANGES, footer=True),
    Action("apply_and_reboot", "r", "with reboot", "Plan an upgrade with GPU drivers and reboots",
           ("updates",), CHANGES, footer=True),
    Action("download_lists", "u", "update lists", "Download the package lists", ("updates",), CHANGES, footer=True),
    Action("reboot", "B", "reboot", "Reboot nodes in turn, except those in use",
           ("fleet", "node", "updates"), CHANGES, added=AFTER_CUSTOM),
    Action("reboot_when_free", "W", "when free", "Reboot each node as soon as it is free", ("updates",), CHANGES),
    Action("stop_rollout", "K", "stop", "Start no further node or step", ("updates", "rollout"), LOOKS, footer=True),
    Action("apply_users", "b", "playbooks", "Start a dry run of the playbook `users`",
           ("users",), USES_RIGHTS, live=True, footer=True),
    Action("restart_unit", "r", "restart", "Restart the unit", _UNITS, CHANGES, footer=True),
    Action("start_unit", "plus,a", "start", "Start the unit", _UNITS, CHANGES, footer=True),
    Action("stop_unit", "K", "stop", "Stop the unit", _UNITS, CHANGES, footer=True),
    Action("reset_failed", "c", "reset", "Clear the unit's failed state", _UNITS, CHANGES, footer=True),
    Action("reload_unit", "l", "reload", "Reload the unit's configuration", _UNITS, CHANGES, footer=True),
    Action("enable_unit", "e", "enable", "Start the unit at boot", _UNITS, CHANGES, footer=True),
    Action("disable_unit", "D,d", "disable", "Do not start the unit at boot", _UNITS, CHANGES, footer=True),
    Action("undo_change", "u", "undo", "Undo the unit's last change", ("unit",), CHANGES, footer=True),
    Action("refresh_list", "R", "refresh", "Query the nodes again now",
           (*_UNITS, "processes", "updates", "space", "users"), LOOKS, footer=True),
    Action("send", "enter", "send", "Send the selected signal", ("signals",), CHANGES, palette=False),
    Action("next_node", "right_square_bracket", "next", "Go to the next node", ("node", "posture"), LOOKS, footer=True),
    Action("previous_node", "left_square_bracket", "previous", "Go to the previous node", ("node", "posture"), LOOKS),
    Action("alerts_only", "v,a", "alerts only", "Show only alerts, or all events",
           ("events",), LOOKS, footer=True, added_key="v"),
    Action("up", "up,k", "up", "Move up one line", ("list",), LOOKS, palette=False),
    Action("down", "down,j", "down", "Move down one line", ("list",), LOOKS, palette=False),
    Action("left", "left,h", "left", "Move left one node", ("map",), LOOKS, palette=False),
    Action("right", "right,l", "right", "Move right one node", ("map",), LOOKS, palette=False),
    Action("page_up", "pageup,ctrl+b", "page up", "Move up one page", ("list",), LOOKS, palette=False),
    Action("page_down", "pagedown,ctrl+f", "page down", "Move down one page", ("list",), LOOKS, palette=False),
    Action("first", "home,g", "first", "Go to the first line", ("list",), LOOKS, palette=False),
    Action("last", "end,G", "last", "Go to the last line", ("list",), LOOKS, palette=False),
    Action("alerts", "a", "alerts", "List active alerts", _NODE_PAGES, LOOKS, footer=True),
    Action("acknowledge", "a", "acknowledge", "Acknowledge alerts", ("alerts",), CHANGES, prompt=True),
    Action("silence", "S", "silence", "Silence alerts for a duration", ("alerts",), CHANGES, prompt=True),
    Action("maintenance", "m", "maintenance", "Put nodes in maintenance", ("alerts",), CHANGES, prompt=True),
    Action("unmute", "T", "unmute", "End acknowledgement, silence or maintenance", ("alerts",), CHANGES),
    Action("longer", "down", "longer", "Choose the next duration", ("muting",), LOOKS, palette=False),
    Action("shorter", "up", "shorter", "Choose the previous duration", ("muting",), LOOKS, palette=False),
    Action("cancel_mute", "escape", "cancel", "Cancel without muting", ("muting",), LOOKS, palette=False),
    Action("events", "e", "events", "Open the event log", ("fleet", "node", "alerts"), LOOKS, footer=True),
    Action("exec", "x", "exec", "Run a command on the marked or selected nodes",
           (*_NODE_PAGES, "push", "playbook", "activity", "alerts"), CHANGES, footer=True, prompt=True),
    Action("push", "P", "push", "Send files to the marked or selected nodes",
           ("fleet", "node", "exec", "playbook", "activity", "alerts"), CHANGES, footer=True, prompt=True),
    Action("playbooks", "b", "playbooks", "Run a playbook on the marked or selected nodes",
           ("fleet", "node", "exec", "push", "playbook", "activity", "alerts"), LOOKS, live=True, footer=True),
    Action("posture", "7,o", "posture", "Show the posture report and its fixes",
           ("fleet", "node"), LOOKS, live=True, footer=True, added_key="7"),
    Action("shell", "s", "shell", "Open a shell on the marked or selected nodes",
           (*_NODE_PAGES, "unit", "processes", "exec", "push", "playbook", "jobs", "job", "activity", "alerts"),
           CHANGES, live=True, terminal=True, footer=True, prompt=True),
    Action("panes", "T", "panes", "Open synchronised shells in tmux panes",
           ("fleet", "node"), CHANGES, terminal=True, prompt=True, added=BEFORE_CUSTOM),
    Action("jobs", "J", "jobs", "List queued, running and finished jobs",
           ("fleet", "node"), LOOKS, live=True, footer=True),
    Action("check_posture", "O", "check all", "Check the posture of marked or listed nodes",
           ("fleet",), LOOKS, live=True),
    Action("close", "escape", "stop or back", "Stop the operation (twice to force), or go back",
           ("exec", "push", "playbook"), LOOKS, footer=True, palette=False),
    Action("background", "backspace", "back", "Go back and leave it running",
           ("exec", "push", "playbook"), LOOKS, footer=True),
    Action("dry_run", "enter", "dry run", "Preview the changes with a dry run",
           ("playbooks",), USES_RIGHTS, footer=True),
    Action("run_now", "r", "run", "Run the playbook without a dry run", ("playbooks",), CHANGES, footer=True),
    Action("mark_playbook", "space", "mark", "Mark playbooks to run in sequence", ("playbooks",), LOOKS, footer=True),
    Action("undo", "u", "undo", "Toggle undo mode, which reverts the playbook", ("playbooks",), LOOKS, footer=True),
    Action("variables", "v", "variables", "Set extra variables", ("playbooks",), LOOKS, footer=True, prompt=True),
    Action("batches", "b", "batches", "Set the batch sizes", ("playbooks",), LOOKS, footer=True, prompt=True),
    Action("window", "W,w", "window", "Cycle the delay before automatic rollback",
           ("playbooks",), LOOKS, added_key="W"),
    Action("diffs", "equals_sign,d", "diffs", "Toggle diffs in real runs",
           ("playbooks",), LOOKS, added_key="equals_sign"),
    Action("password", "f2,p", "sudo password", "Toggle asking for the sudo password",
           ("playbooks",), LOOKS, added_key="f2"),
    Action("skip_matching", "m", "skip matching", "Skip matching playbooks: shipped, all, none", ("playbooks",), LOOKS),
    Action("runs", "h", "runs", "List stored playbook runs", ("playbooks", "playbook"), LOOKS, live=True, footer=True),
    Action("inspect", "enter", "details", "Show all task results of the node", ("playbook",), LOOKS, footer=True),
    Action("apply", "r", "apply", "Apply the changes after a dry run",
           ("playbook", "push"), CHANGES, footer=True, added_to="push"),
    Action("failures", "e,f", "failures", "Show failures, grouped by message",
           ("playbook",), LOOKS, footer=True, added_key="e"),
    Action("changes", "equals_sign,d", "changes", "Show changes, grouped by diff",
           ("playbook",), LOOKS, footer=True, added_key="equals_sign"),
    Action("show_log", "l", "log", "Show the log", ("playbook",), LOOKS, footer=True),
    Action("next_part", "n", "next", "Go to the next change, failure or task", ("playbook",), LOOKS, footer=True),
    Action("previous_part", "N", "previous", "Go to the previous change, failure or task", ("playbook",), LOOKS),
    Action("roll_back", "U", "roll back", "Roll back this run", ("playbook",), CHANGES, footer=True),
    Action("task_left", "left", "previous task", "Select the previous task", ("playbook",), LOOKS, palette=False),
    Action("task_right", "right", "next task", "Select the next task", ("playbook",), LOOKS, palette=False),
    Action("open_run", "enter", "open", "Open the selected run", ("runs",), LOOKS, footer=True),
    Action("fix", "enter", "fix", "Start a dry run of the playbook that fixes it",
           ("posture",), USES_RIGHTS, footer=True),
    Action("recheck", "R", "recheck", "Check the node's posture again", ("posture",), LOOKS, live=True, footer=True),
    Action("submit", "n", "submit", "Submit a job", ("jobs",), CHANGES, footer=True, prompt=True, added=BEFORE_CUSTOM),
    Action("download_job", "ctrl+d,d", "download", "Download the job's log and files",
           ("jobs", "job"), USES_RIGHTS, live=True, footer=True, added=BEFORE_CUSTOM),
    Action("open_job", "enter", "open", "Open the selected job or array", ("jobs",), LOOKS, footer=True),
    Action("filter_lines", "slash", "filter", "Filter lines by words",
           ("events", "runs", "posture", "custom", "jobs", "nodes", "services", "unit", "processes", "node",
            "forwards", "gpus", "network", "files", "file_versions", "download", "logs", *_CHORES),
           LOOKS, footer=True, prompt=True, added_to="events"),
    Action("open_entry", "enter", "open", "Open the selected entry", ("activity",), LOOKS, footer=True),
    Action("repeat", "r", "repeat", "Repeat on the same nodes", ("activity",), CHANGES, footer=True),
    Action("next_tab", "v,right", "tab", "Show the next tab", ("jobs", "activity"), LOOKS, footer=True),
    Action("previous_tab", "V,left", "previous tab", "Show the previous tab", ("jobs", "activity"), LOOKS),
    Action("cancel", "c", "cancel", "Cancel the job or array", ("jobs", "job"), CHANGES, footer=True),
    Action("retry_job", "R", "retry", "Retry failed, lost and cancelled jobs", ("jobs", "job"), CHANGES, footer=True),
    Action("hold", "h", "hold", "Hold the job until it is released", ("jobs", "job"), CHANGES, footer=True),
    Action("release", "r", "release", "Release a held job", ("jobs", "job"), CHANGES, footer=True),
    Action("raise_priority", "plus", "raise", "Raise the priority", ("jobs", "job"), CHANGES, footer=True),
    Action("lower_priority", "minus", "lower", "Lower the priority", ("jobs", "job"), CHANGES),
    Action("why", "w", "placement", "Switch between the placement and the output", ("job",), LOOKS, footer=True),
    Action("follow", "space,f", "follow", "Toggle following the output",
           ("job",), LOOKS, footer=True, added_key="space"),
    Action("older_attempt", "left_square_bracket", "attempt", "Show the previous attempt",
           ("job",), LOOKS, footer=True),
    Action("newer_attempt", "right_square_bracket", "next attempt", "Show the next attempt", ("job",), LOOKS),
    Action("show_node", "o", "node", "Open the selected node",
           ("exec", "unit", "push", "playbook", "jobs", "job", "activity", "logs", "gpus", *_CHORES),
           LOOKS, footer=True),
    Action("drain", "D", "drain", "Drain or undrain the node", ("jobs", "job", "node", "nodes"), CHANGES, live=True),
    Action("nodes", "N", "cluster", "List the nodes of all job engines",
           ("fleet", "jobs"), LOOKS, live=True, footer=True, added=AFTER_CUSTOM),
    Action("gpus", "4,ctrl+g", "see GPUs", "Show who uses which GPU",
           ("fleet", "jobs", "selected"), LOOKS, live=True, footer=True, added=AFTER_CUSTOM),
    Action("network", "ctrl+n", "network", "Measure the latency between the marked nodes, or all",
           ("fleet",), LOOKS, live=True, added=BEFORE_CUSTOM),
    Action("measure", "r", "measure", "Measure again", ("network",), LOOKS, footer=True),
    Action("show_holder", "enter", "process", "Open the card's largest process", ("gpus",), LOOKS, footer=True),
    Action("submit_here", "n", "submit", "Submit a job for this card", ("gpus",), CHANGES, footer=True, prompt=True),
    Action("refresh_nodes", "R", "refresh", "Query the engines again now", ("nodes",), LOOKS, live=True, footer=True),
    Action("command", "x", "command", "Enter another command", ("exec",), CHANGES, footer=True, prompt=True),
    Action("edit_paths", "P", "paths", "Edit the sources and destination",
           ("push",), CHANGES, footer=True, prompt=True),
    Action("custom", "exclamation_mark", "commands", "List the custom commands",
           ("fleet", "node"), CHANGES, footer=True, added=BEFORE_CUSTOM),
    Action("run_custom", "enter", "run", "Run the selected command", ("custom",), CHANGES, footer=True),
    Action("new_command", "n", "new", "Save a new command", ("custom",), USES_RIGHTS, footer=True, prompt=True),
    Action("edit_command", "e", "edit", "Edit the saved command", ("custom",), USES_RIGHTS, footer=True, prompt=True),
    Action("delete_command", "delete,d", "delete", "Delete the saved command", ("custom",), USES_RIGHTS, footer=True),
    Action("save_command", "f4", "save", "Save the exec screen's command under a name",
           ("exec",), USES_RIGHTS, footer=True, prompt=True, added=BEFORE_CUSTOM),
    Action("preview_push", "f3", "dry run", "List what the push would change",
           ("push",), USES_RIGHTS, footer=True, added=BEFORE_CUSTOM),
    Action("via", "f2", "via peers", "Toggle sending through peers", ("push",), LOOKS, footer=True),
    Action("sudo", "f2", "sudo", "Toggle running as root with sudo",
           ("exec", "files", "file", "file_review", "file_versions", *_UNITS, "space"), USES_RIGHTS, footer=True),
    Action("timeout", "f3", "timeout", "Cycle the timeout per node", ("exec",), LOOKS, footer=True),
    Action("older", "up", "older", "Recall the previous input", ("prompt", "line"), LOOKS, palette=False),
    Action("newer", "down", "newer", "Recall the next input", ("prompt", "line"), LOOKS, palette=False),
    Action("complete", "tab", "complete", "Select the next completion", ("line",), LOOKS, palette=False),
    Action("complete_back", "shift+tab", "back", "Select the previous completion", ("line",), LOOKS, palette=False),
    Action("submit_line", "enter", "submit", "Submit the input", ("line",), LOOKS, palette=False),
    Action("cancel_line", "escape", "cancel", "Close the prompt", ("line",), LOOKS, palette=False),
    Action("unfold", "enter", "unfold", "Fold or unfold the group", ("exec",), LOOKS, footer=True),
    Action("diff", "equals_sign,d", "diff", "Compare with the most common output",
           ("exec",), LOOKS, footer=True, added_key="equals_sign"),
    Action("rerun", "R", "retry", "Retry on nodes that failed or differ",
           ("exec", "push", "playbook", "activity"), CHANGES, footer=True),
    Action("search", "slash", "search", "Search the text",
           ("exec", "job", "help", "file", "file_review", "file_diff"), LOOKS, footer=True, prompt=True),
    Action("next_match", "n", "next", "Go to the next match",
           ("exec", "job", "file", "file_review", "file_diff", "logs"), LOOKS),
    Action("previous_match", "N", "previous", "Go to the previous match",
           ("exec", "job", "file", "file_review", "file_diff", "logs"), LOOKS),
    Action("shift_right", "right", "right", "Scroll the output right",
           ("exec", "node", "job", "file", "file_review", "file_diff", "logs"), LOOKS, palette=False, added_to="node"),
    Action("shift_left", "left", "left", "Scroll the output left",
           ("exec", "node", "job", "file", "file_review", "file_diff", "logs"), LOOKS, palette=False, added_to="node"),
    Action("forwards", "W", "forwards", "List and add port forwards",
           ("fleet", "node"), LOOKS, live=True, added=BEFORE_CUSTOM),
    Action("add_forward", "n", "add", "Forward a local port to nodes",
           ("forwards",), CHANGES, footer=True, prompt=True),
    Action("stop_forward", "delete,d", "stop", "Stop the selected forward", ("forwards",), LOOKS, footer=True),
    Action("files", "F", "files", "Browse the files of the selected node",
           _NODE_PAGES, USES_RIGHTS, live=True, footer=True, added=BEFORE_CUSTOM),
    Action("open_file", "enter,right,l", "open", "Open the file or directory",
           ("files", "file_versions"), LOOKS, footer=True),
    Action("parent_directory", "left,h", "up", "Go to the parent directory", ("files", "space"), LOOKS, footer=True),
    Action("open_path", "ctrl+o,o", "go to", "Go to a path", ("files",), LOOKS, footer=True, prompt=True),
    Action("save_file", "f4,w", "save", "Write the change to the node", ("file_review",), CHANGES, footer=True),
    Action("edit_file", "e", "edit", "Edit the file in $VISUAL or $EDITOR",
           ("files", "file", "file_review"), CHANGES, terminal=True, footer=True, prompt=True),
    Action("discard_edit", "delete,d", "discard", "Discard the edit", ("file_review",), LOOKS, footer=True),
    Action("undo_edit", "u", "undo", "Undo the file's latest edit", ("files", "file"), CHANGES, footer=True),
    Action("next_file_part", "right_square_bracket", "next part", "Show the next part", ("file",), LOOKS, footer=True),
    Action("previous_file_part", "left_square_bracket", "previous", "Show the previous part",
           ("file",), LOOKS, footer=True),
    Action("compare_file", "equals_sign", "compare", "Compare the file on the marked or all nodes",
           ("files", "file"), USES_RIGHTS, live=True, footer=True),
    Action("diff_file", "equals_sign,d", "diff", "Compare with the most common version",
           ("file_versions",), LOOKS, footer=True),
    Action("download_file", "ctrl+d,d", "download", "Download the file or directory",
           ("files", "file"), USES_RIGHTS, live=True, footer=True, prompt=True),
    Action("follow_file", "L,f", "follow", "Follow the file in the logs screen",
           ("files", "file"), USES_RIGHTS, live=True, footer=True),
    Action("encoding", "c", "encoding", "Cycle the encoding, or show hex", ("file",), LOOKS, footer=True),
    Action("sort_files", "greater_than_sign", "sort", "Sort by name, time or size", ("files",), LOOKS, footer=True),
    Action("reload_file", "R", "refresh", "Read from the node again",
           ("files", "file", "file_versions"), LOOKS, live=True, footer=True),
    Action("logs", "L", "logs", "Follow logs of the marked or selected nodes",
           (*_PLOTS, *_UNITS, "selected"), LOOKS, live=True, footer=True, added=BEFORE_CUSTOM),
    Action("pause_log", "space", "pause", "Pause or resume without losing lines", ("logs",), LOOKS, footer=True),
    Action("log_source", "u", "source", "Choose units, files, containers and nodes",
           ("logs",), LOOKS, footer=True, prompt=True),
    Action("wrap_lines", "enter,w", "wrap", "Wrap or truncate long lines", ("logs",), LOOKS, footer=True),
    Action("highlight_words", "h", "highlight", "Highlight words", ("logs",), LOOKS, footer=True, prompt=True),
    Action("save_log", "f4,s", "save", "Save the listed lines to a new file",
           ("logs",), USES_RIGHTS, footer=True, prompt=True),
    Action("log_problems", "e", "problems", "List the nodes whose log cannot be read", ("logs",), LOOKS, footer=True),
    Action("reload_log", "R", "refresh", "Read the logs again", ("logs",), LOOKS, footer=True),
    Action("add_node", "n", "add node", "Add a node to the inventory",
           ("fleet", "node"), CHANGES, prompt=True, added=BEFORE_CUSTOM),
    Action("edit_node", "E", "edit node", "Edit the node's inventory entry",
           ("fleet", "node"), CHANGES, prompt=True, added=BEFORE_CUSTOM),
    Action("delete_node", "delete", "remove node", "Remove the target nodes from the inventory",
           ("fleet", "node"), CHANGES, added=BEFORE_CUSTOM),
    Action("uninstall", "ctrl+delete", "uninstall", "Plan to take gridtui's changes off the nodes",
           ("fleet", "node"), CHANGES, added=AFTER_CUSTOM),
    Action("undo_inventory", "ctrl+u", "undo", "Undo the last inventory change",
           ("fleet", "node"), CHANGES, added=BEFORE_CUSTOM),
    Action("edit_inventory", "ctrl+e", "inventory", "Open the inventory in your editor",
           ("fleet", "node"), CHANGES, terminal=True, added=BEFORE_CUSTOM),
    Action("reload", "ctrl+r", "reload", "Reload the inventory", ("fleet",), LOOKS, live=True, added=BEFORE_CUSTOM),
    *TIME_ACTIONS,
    Action("history", "H", "history", "Switch between replay and live data", ("app",), LOOKS, footer=True),
    Action("play", "semicolon", "play", "Play or pause the replay", ("replay",), LOOKS),
    Action("step_back", "comma", "step back", "Go back one sample", ("replay",), LOOKS),
    Action("step_forward", "full_stop", "step", "Go forward one sample", ("replay",), LOOKS),
    Action("jump_back", "left_curly_bracket", "jump back", "Go back 30 samples", ("replay",), LOOKS),
    Action("jump_forward", "right_curly_bracket", "jump", "Go forward 30 samples", ("replay",), LOOKS),
    Action("previous_alert", "left_parenthesis", "previous alert", "Go to the previous alert", ("replay",), LOOKS),
    Action("next_alert", "right_parenthesis", "next alert", "Go to the next alert", ("replay",), LOOKS),
    Action("faster", "plus", "faster", "Speed up the replay", ("replay",), LOOKS),
    Action("slower", "minus", "slower", "Slow down the replay", ("replay",), LOOKS),
    Action("command_line", "colon", "command", "Enter a command",
           ("app",), LOOKS, footer=True, palette=False, prompt=True),
    Action("navigate_back", "alt+left", "back", "Go back one breadcrumb", ("app",), LOOKS, palette=False),
    Action("navigate_forward", "alt+right", "forward", "Go forward one breadcrumb", ("app",), LOOKS, palette=False),
    Action("menu", "X", "menu", "List the actions for the selected row",
           ("app",), LOOKS, footer=True, added=BEFORE_CUSTOM),
    Action("copy_row", "y", "copy row", "Copy the selected row to the clipboard", ("app",), LOOKS, added=BEFORE_CUSTOM),
    Action("copy", "Y", "copy…", "Copy a cell, the output or the node names", ("app",), LOOKS, added=BEFORE_CUSTOM),
    Action("choose", "enter", "choose", "Choose the selected entry", ("menu",), LOOKS, palette=False),
    Action("close_menu", "escape", "close", "Close the menu", ("menu",), LOOKS, palette=False),
    Action("previous_field", "up", "previous", "Go to the previous field", ("form",), LOOKS, palette=False),
    Action("next_field", "down", "next", "Go to the next field", ("form",), LOOKS, palette=False),
    Action("complete_field", "tab", "complete", "Complete, or go to the next field", ("form",), LOOKS, palette=False),
    Action("submit_form", "enter", "confirm", "Submit the form", ("form",), LOOKS, palette=False),
    Action("cancel_form", "escape", "cancel", "Close the form", ("form",), LOOKS, palette=False),
    Action("tick", "space", "tick", "Tick or untick the line", ("checklist",), LOOKS, palette=False),
    Action("tick_all", "asterisk", "all", "Tick or untick all lines", ("checklist",), LOOKS, palette=False),
    Action("use_ticked", "enter", "confirm", "Watch the ticked hosts", ("checklist",), LOOKS, palette=False),
    Action("accept_ticked", "y", "confirm", "Trust the ticked host keys", ("checklist",), LOOKS, palette=False),
    Action("close_checklist", "escape,n", "not now", "Close the list", ("checklist",), LOOKS, palette=False),
    Action("yes", "y", "yes", "Confirm", ("confirm",), LOOKS, palette=False),
    Action("no", "n,escape", "no", "Cancel", ("confirm", "signals"), LOOKS, palette=False),
    Action("decline", "escape", "cancel", "Cancel the prompt", ("secret",), LOOKS, palette=False),
    Action("activity", "A", "activity", "List running and past operations", ("app",), LOOKS, footer=True),
    Action("next_theme", "t", "theme", "Switch to the next theme", ("app",), LOOKS, footer=True),
    Action("redraw", "ctrl+l", "redraw", "Redraw the screen",
           ("app",), LOOKS, palette=False, priority=True, added=BEFORE_CUSTOM),
    Action("suspend", "ctrl+z", "suspend", "Suspend; resume with `fg`",
           ("app",), LOOKS, terminal=True, palette=False, priority=True),
    Action("help", "question_mark", "help", "Show all keys", ("app",), LOOKS, footer=True),
    Action("command_palette", "ctrl+p", "palette", "Search nodes, actions and themes", ("app",), LOOKS, palette=False),
    Action("quit", "q", "quit", "Quit the dashboard", ("app",), LOOKS, footer=True),
    Action("interrupt", "ctrl+c,ctrl+q", "interrupt", "Stop this screen's operation, or quit",
           ("app",), LOOKS, palette=False, priority=True),
)
# fmt: on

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
    "rollout": "Rollout",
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
    "selected": "Wherever a node is selected",
    "app": "Everywhere",
}
"""The section titles of the help, in order."""


def actions_for(scope: Scope) -> list[Action]:
    return [action for action in REGISTRY if scope in action.scopes]


SELECTED_NAMES = frozenset(action.name for action in actions_for("selected"))
"""The actions that work on every page on which a node is selected."""


def bindings(scope: Scope) -> list[Binding]:
    """Return Textual's key bindings for one scope.

    The id of each is the action's name, with which `App.set_keymap` assigns the user's own keys.
    """
    return [
        Binding(action.key, action.name, action.text, id=action.name, priority=action.priority, show=False)
        for action in actions_for(scope)
    ]


class Handlers:
    """Collects the `action_NAME()` and `command_NAME(arguments)` methods of some objects in two tables, by NAME.

    A `command_` method gets the text after `:NAME`. If several owners have the same method, that of the first is used.
    """

    def __init__(self, *owners: object) -> None:
        self.actions: dict[str, Callable[..., object]] = {}
        self.commands: dict[str, Callable[[str], object]] = {}
        for owner in owners:
            for method in dir(type(owner)):
                if method.startswith("action_"):
                    self.actions.setdefault(method.removeprefix("action_"), getattr(owner, method))
                elif method.startswith("command_"):
                    self.commands.setdefault(method.removeprefix("command_"), getattr(owner, method))
