"""Custom commands: shell commands with placeholders, which the user defines once and runs from the dashboard.

`template` fills in the placeholders, `model` defines and stores the commands, `tasks` builds their command lines,
`controls` runs them, and `screen` lists them.
"""
