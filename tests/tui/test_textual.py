"""The dashboard uses private parts of Textual, which may change in any minor release. That is why pyproject.toml bounds its version.

To raise the bound: run `make upgrade` with the new one, and use each part below as the new release has it. Drop a part when Textual offers a
public way.
"""

import ast
from pathlib import Path

import pytest
import textual

ROOT = Path(__file__).parents[2]
PARTS = {
    "_GATHER_COMMANDS_GROUP": "as _closing, in the command palette",
    "_batch_count": "as _compositor",
    "_close_messages_no_wait": "end without the traceback with local variables that Textual prints",
    "_closing": "messages that reach a widget while it is removed are no errors",
    "_compositor": "frames are compared with what the terminal shows, and only the changed cells are sent",
    "_driver": "lend the terminal to a shell, set its title, and leave out frames that a slow terminal cannot take",
    "_exception": "the command line reports what ended the dashboard",
    "_exit": "keys typed behind the one that quits do nothing",
    "_get_box_model": "the height of each panel, before it is placed in a column",
    "_key_thread": "wait for the terminal's last reply only while it can be read",
    "_mounted_event": "keys wait until their screen has its widgets",
    "_mouse_down_widget": "a key waits until the click before it has done what it does",
    "_pruning": "as _closing",
    "_sync_available": "as _compositor",
    "_xterm_parser": "the terminal's replies are taken out before keys are parsed",
}
OVERRIDDEN = {
    "_context": "the module with the active message pump, for _closing (our controllers use the name too)",
    "_default_layout": "panels in columns",
    "_dispatch_action": "keys also reach the methods of controllers, which are not widgets",
    "_display": "as _compositor",
    "_extend_compose": "every screen has its path and the command line before its first key",
    "_fatal_error": "as _exception",
    "_gather_commands": "as _closing, in the command palette",
    "_action_command_list": "as _closing, in the command palette",
    "_get_terminal_size": "the size of the terminal that is drawn on, wherever standard output goes",
    "_handle_exception": "as _closing",
    "_layout_updates": "a panel that grows twice in a moment has the height of the second time",
    "_register_child": "as _screen_resized",
    "_screen_resized": "a screen that receives two sizes at once is laid out for the newest, not for both in turn without end",
    "_suggestion": "the completion shown behind the cursor",
    "_remove_worker": "close the coroutine (_work) of a worker that never started",
    "_workers": "as _remove_worker",
    "_timeout_time": "Escape takes effect sooner",
}


def names(folder, *, defined):
    """The private names that the code in a folder defines or sets, or else those that it reads."""
    found = set()
    for file in folder.rglob("*.py"):
        if defined:
            found.add(file.stem)
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and defined:
                found.add(node.name)
            elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) is defined:
                found.add(node.attr)
            elif isinstance(node, ast.ImportFrom) and not defined:
                found.update((node.module or "").split("."))
            elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store) and defined:
                found.add(node.id)
    return {name for name in found if name.startswith("_") and not name.startswith("__")}


@pytest.mark.slow
def test_each_private_part_is_known_and_still_there():
    ours, theirs = ROOT / "gridtui" / "tui", names(Path(textual.__file__).parent, defined=True)

    assert (names(ours, defined=False) - names(ours, defined=True)) & theirs == set(PARTS)
    assert set(OVERRIDDEN) <= theirs & names(ours, defined=True)
