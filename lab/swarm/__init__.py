"""Swarm testing: each seed mixes its own subset of the public calls on shared keys, under its own constants.

lab/swarm/mix.py lists the calls, and lab/swarm/run.py runs them on a simulated cluster. docs/simulation.md explains the
method.
"""
