"""The detectors that run after the checkpointer in each step, in their order.

The checks for NaN and the replay are not listed, because a snapshot depends on their results. See ``attachment.py``.
"""

from lmres.adapters.detectors.comparison import ForwardObservation, WriteCounting
from lmres.adapters.detectors.detector import Detector

DETECTORS: list[type[Detector]] = [
    ForwardObservation,
    WriteCounting,
]
