#!/bin/sh
# The commands `uv` and `uvx` of a job whose node lacks them. uv.py installs this file under both names, as
# WORKSPACES/data/sets/SET/data/NAME. The real program is program/uv beside it.

# What uv downloads stays in WORKSPACES/uv, so that `gridtui clean` removes it. A sandbox cannot write there.
downloads=${0%/*/*/*/*/*}/uv
if ! mkdir -p "$downloads" 2>/dev/null || [ ! -w "$downloads" ]; then
    downloads=$HOME/.gridtui-uv
fi
export UV_CACHE_DIR="${UV_CACHE_DIR:-$downloads/cache}"
export UV_PYTHON_INSTALL_DIR="${UV_PYTHON_INSTALL_DIR:-$downloads/python}"

if [ "${0##*/}" = uvx ]; then
    set -- tool run "$@"
fi
exec "${0%/*}/program/uv" "$@"
