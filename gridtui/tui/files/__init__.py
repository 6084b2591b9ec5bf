"""Files on nodes: the browser, the viewer, editing, comparison across nodes and downloads."""
