"""Use kept states outside their run: list them, verify them, and export them to formats that plain torch loads.

``steps`` says what is kept and which step is meant, and ``directory`` finds that in files. These do not import torch.
For an export, ``stages`` joins tensors, ``models`` names them, and ``write`` writes them. No kept state is changed.
"""
