"""Run a project in a workspace: a lasting directory on the node, to which only the differences are sent.

record.py       what this machine remembers of a project: its products, digests and nodes
scan.py         which files go along, as a snapshot
reader.py       reads the files that have changed, each once
git.py          the commit, and a small repository for the node
sender.py       prepares a job's workspace; index.py describes the files to runner/update.sh
transfer.py     brings to a node what it lacks, mostly through stream.py
head_start.py   begins with that while the job is being submitted
changes.py      what a job has changed, with times by this machine's clock
paths.py        absolute paths in a command, which lead out of the workspace
uv.py           uv for nodes that lack it
"""
