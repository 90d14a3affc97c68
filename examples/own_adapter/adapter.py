"""The adapter for ``trainer.py``: it lets lmres capture and restore the state of each ``Trainer``.

    adapter: adapter:HouseTrainer        # in the policy; this folder is that of the program

``lmres/adapters/spi/framework.py`` describes all that an adapter can do.
"""

from __future__ import annotations

import functools
from typing import Any

from lmres.adapters.frameworks.interface import Framework


class HouseTrainer(Framework):
    name = "house trainer"

    def install(self, engine: Any, forwards: Any) -> None:
        """Wait for the program to import its trainer. Nothing of the program has run yet."""

        def patch(module: Any) -> None:
            create = module.Trainer.__init__
            count = 0

            @functools.wraps(create)
            def __init__(trainer: Any, *args: Any, **kwargs: Any) -> None:
                nonlocal count
                create(trainer, *args, **kwargs)
                count += 1
                self.keep(engine, f"trainer {count}", trainer)  # it has state_dict and load_state_dict

            module.Trainer.__init__ = __init__

        self.after_import(engine, "trainer", patch)
