"""The commands of gridtui, one module for each. `main.COMMANDS` lists them.

Each module defines `command`, and imports heavy modules only when the command runs. The docstring of a command's
function is its help text. In all of them, `where` and `exclude` are the selections that the user gave with -w and -x.
"""
