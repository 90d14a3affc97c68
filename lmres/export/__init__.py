"""List, verify and export saved training states, for ``lmres checkpoints``. The saved states are never modified.

``directory`` and ``running_job`` find the saved steps, and ``steps`` selects and verifies them. ``directory`` and
``steps`` do not import torch. For an export, ``stages`` assembles full tensors from the ranks' snapshots, ``models``
names them, and ``write`` stores them in a format that loads without lmres.
"""
