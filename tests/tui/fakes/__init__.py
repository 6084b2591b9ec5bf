"""Stand-ins for the fleet and its parts, with reproducible values and without SSH."""
