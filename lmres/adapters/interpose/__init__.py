"""All that lmres changes in a worker's Python and torch. ``table`` lists it, and only ``patches`` replaces anything.

A worker imports these modules before the program begins, so they import nothing slow.
"""
