"""Parse the modes of files as the programs of a node print them.

Our scripts prefer GNU find to stat, because the Rust stat (uutils) garbles names that are not UTF-8. They ask stat only
where find has no `-printf`, as with busybox.
"""

import stat

_TYPES = {
    "f": stat.S_IFREG,
    "d": stat.S_IFDIR,
    "l": stat.S_IFLNK,
    "p": stat.S_IFIFO,
    "s": stat.S_IFSOCK,
    "b": stat.S_IFBLK,
    "c": stat.S_IFCHR,
}
"""By the letters of `-type` in find(1)."""


def parse_mode(text: str) -> int:
    """Parse a file's type and permissions: `f:644` from `find -printf %y:%m`, or `81a4` from `stat -c %f`.

    Raises ValueError.
    """
    letter, _, permissions = text.partition(":")
    if letter in _TYPES and permissions:
        return _TYPES[letter] | (int(permissions, 8) & 0o7777)
    return int(text, 16) & 0xFFFF  # a mode has 16 bits
