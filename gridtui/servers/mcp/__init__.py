"""A Model Context Protocol server that offers the fleet to AI agents as typed tools.

access      what the user allows: visible nodes, grants, files and playbooks
redaction   removes secrets and control characters from text
tools       what a tool is, and how its findings become a result of bounded size
queries     the tools that only read
inspection  those of them that look at processes, units and disks
changes     `exec` and `push`
jobs        the job tools
approval    shows a change, and applies it once it is confirmed
server      the protocol, on standard input and output

Importing this package loads no optional library.
"""
