"""The command line: a thin front end over `FleetCore`. Only the commands that open the dashboard load Textual.

Private, except for the names that docs/reference/python.md documents.
"""
