"""Private: the dispatcher and its steps. docs/DEVELOPMENT.md shows a job's path through them."""
