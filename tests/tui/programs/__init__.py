"""Dashboards that tests start as processes in a real terminal."""
