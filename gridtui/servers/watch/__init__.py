"""The background monitor. `server` keeps a fleet running and serves its socket; `checks` answers `check` from its samples.

Clients are `watch_socket.ask_check` and `monitor.attached`.
"""
