"""The parts of the fleet that `gridtui demo` replaces. `demo_fleet` puts them together."""
