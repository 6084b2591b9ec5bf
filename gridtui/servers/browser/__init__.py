"""The dashboard in a browser, through textual-serve.

- `server`: the web server on loopback, and its access rules
- `session`: the dashboard process of one browser tab
"""
