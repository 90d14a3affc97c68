"""Transformers: the loop of its ``Trainer`` is sought like a program's own. That needs no adapter."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, ClassVar

from lmres.adapters.frameworks.transformers_config import configurations
from lmres.adapters.spi.framework import Framework


class Transformers(Framework):
    name = "transformers"
    packages: ClassVar = {"transformers.trainer": "transformers"}  # its models alone are plain PyTorch
    versions = ("4.57", "5.27")

    def model_files(self, root: Any) -> Iterator[tuple[Any, dict[str, str]]]:
        return configurations(root)
