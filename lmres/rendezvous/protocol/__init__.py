"""The protocol between agents: store records, control cycles and plans.

This package uses no clock, thread, socket or file, so the same code runs in a real agent and in the simulator.
"""
