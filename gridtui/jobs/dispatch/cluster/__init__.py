"""The dispatcher's side of self-placing engines, whose scheduler chooses the nodes.

constraints   the nodes that a job may use
start         hands jobs over as arrays
poll          polls the scheduler, and reports its outages
requests      cancels, holds and releases
drains        forwards drains
"""
