"""Patches and hooks that lmres installs in a worker's Python interpreter, torch and other libraries.

``table`` declares every patch, and only ``patches`` installs them. A worker imports these modules before the program
starts, so they must not import anything slow.
"""
