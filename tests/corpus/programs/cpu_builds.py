"""Import torchvision and torchaudio beside a CPU build of torch, where their compiled parts for CUDA do not load.

The libraries import both, but the programs here use none of their operators.
"""

import sys
from unittest import mock

import torch

if "torchvision" not in sys.modules and torch.version.cuda is None:
    with mock.patch.object(torch.library, "register_fake", lambda name: lambda function: function):
        import torchvision  # noqa: F401

if "torchaudio" not in sys.modules and torch.version.cuda is None:
    with mock.patch("pathlib.Path.glob", return_value=[]):  # it does without a library that it does not find
        import torchaudio  # noqa: F401
