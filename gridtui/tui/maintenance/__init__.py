"""The weekly chores: updates and reboots, full disks, and people."""
