"""Files on nodes, through a POSIX shell: no SFTP is needed. Internal to the dashboard.

- `model`: listings, contents and errors, and the parsers of the replies
- `access`: browse, read, compare and write, with `read.sh` and `write.sh` on the node
- `content`: encodings, hex dumps and diffs
- `drafts`: local copies for the editor, which stay until they are saved or discarded
- `download`: pull without overwriting
"""
