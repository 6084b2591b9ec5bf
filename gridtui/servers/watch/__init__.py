"""The background monitor, which `gridtui watch` runs.

`server` keeps a fleet running and serves its socket; `checks` answers `check` from its samples. Clients are
`watch_socket.ask_check` and `monitor.attached`.
"""
