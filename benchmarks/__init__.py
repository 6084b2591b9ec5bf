"""Comparisons with other tools.

Run all with `make bench`, or one with `python -m benchmarks.NAME`. A missed target is printed.
"""
