"""Private: a job's files on the controller: its logs, results and checkpoints, and the files that remain on nodes."""
