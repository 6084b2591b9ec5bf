"""Resolve the effective ssh_config of a node with OpenSSH, without connecting."""

from __future__ import annotations

from ..._base.compat import install_aliases
from .files import ConfigFiles, home
from .query import (
    PORT,
    ConfigQuery,
    Options,
    build_query,
    config_file_args,
    find_cached,
    has_other_home,
    inventory_args,
    local_user,
    options,
    query_control_path,
    query_options,
    quote_path,
    run_query,
    run_query_async,
)

__all__ = [
    "PORT",
    "ConfigFiles",
    "ConfigQuery",
    "Options",
    "build_query",
    "config_file_args",
    "find_cached",
    "has_other_home",
    "home",
    "inventory_args",
    "local_user",
    "options",
    "query_control_path",
    "query_options",
    "quote_path",
    "run_query",
    "run_query_async",
]


install_aliases(__name__)
