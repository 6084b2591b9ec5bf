"""What the services have in common: the crontab line, the systemd timer and the background monitor's unit.

`setup` makes their alerts reach a person, `trial` tests that from their environment, `key` manages their dedicated SSH
key, and `startup` notifies when they cannot start.
"""
