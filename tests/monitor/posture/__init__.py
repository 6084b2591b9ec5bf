"""Posture: parsing, assessment and drift."""
