"""Entry point of the `gridtui` command."""

from __future__ import annotations

import sys


def main() -> None:
    """Run the command line and exit with its status."""
    if sys.argv[1:] == ["--version"]:
        # Scripts and shell prompts call this often, so answer before importing anything.
        from . import __version__

        sys.stdout.write(f"gridtui {__version__}\n")
        return
    if sys.platform == "win32":
        sys.exit("gridtui does not run on Windows itself: install it in WSL (`wsl --install`)")
    try:
        # A running background monitor can answer `gridtui check`, which saves the slow imports below.
        # Options may come before the command, so look for the word anywhere.
        if "check" in sys.argv[1:]:
            from ._base.watch_socket import ask_check

            status = ask_check(sys.argv[1:])
            if status is not None:  # a monitor has answered, and its report has been printed
                sys.exit(status)
        from ._base import gc_policy, library_warnings

        gc_policy.apply()  # makes the garbage collector run rarely, to save time
        library_warnings.hide()
        from .cli.main import main as run
    except KeyboardInterrupt:  # Ctrl-C during startup must not print a traceback
        sys.exit(130)  # 128 + SIGINT, as a shell reports it
    sys.exit(run(sys.argv[1:]))


if __name__ == "__main__":
    main()
