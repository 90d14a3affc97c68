"""Try a recovery on the GPUs of this host, for ``lmres doctor --gpu`` and ``tests/gpu.sh``.

``trial`` starts the scripts ``probe``, ``check_assumptions`` and ``program``, and ``reports`` parses their output. Only
those scripts use CUDA, so a driver that hangs cannot block the caller.
"""
