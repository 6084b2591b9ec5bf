"""Private: the long-running servers behind `gridtui mcp`, `export`, `serve` and `watch`."""
