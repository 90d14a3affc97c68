"""What lmres knows about training frameworks: one file for each, behind one interface (``spi.framework``).

``own.py`` attaches an adapter that a user has written (``adapter`` in the policy). To support another framework here,
add a file with a subclass, and its name to ``builtin.FRAMEWORKS``.
"""
