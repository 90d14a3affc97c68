"""Importing this registers the detector from the recipe in ``CONTRIBUTING.md``. For ``Cluster.imported``."""

import re
from pathlib import Path

from lmres.adapters.detectors.registry import DETECTORS

_recipe = (Path(__file__).parents[3] / "CONTRIBUTING.md").read_text().partition("# Add a detector in the worker")[2]
_names = {}
exec(re.findall(r"```python\n(.*?)```", _recipe, re.DOTALL)[0], _names)
DETECTORS.append(_names["LargeWeights"])
