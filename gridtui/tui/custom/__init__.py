"""Custom commands: their placeholders (`template`), definitions and storage (`model`), runs (`controls`) and list (`screen`)."""
