"""``lmres.enable``: checkpoints in files for a program that no agent has started.

``session`` is the program's interface. ``state`` has its objects and restores them, from what ``reading`` finds.
``saver`` captures them at the end of an iteration, which ``Session.end_step`` or ``autoresume.enabled`` reports, and
``files`` writes them. Under an agent, ``attached`` only continues from the directory.
"""
