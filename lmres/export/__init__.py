"""Use kept states outside their run: list them, verify them, and export them to formats that plain torch loads.

``steps`` says what is kept and which step is meant, ``directory`` finds that in files, and ``verify`` reads it. These
do not import torch. For an export, ``stages`` joins tensors, ``models`` and ``optimizers`` give them their names, and
``safetensors_file`` or ``dcp`` writes them; ``write`` connects these. Nothing here changes a kept state.
"""
