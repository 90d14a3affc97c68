"""What lmres knows about training frameworks: one file for each, behind one interface (``spi.framework``).

To support another framework here, add a file with a subclass, and its name to ``builtin.FRAMEWORKS``.
"""
