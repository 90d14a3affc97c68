"""Lead a script to its innermost loop in a real sandbox. Its audit hook stays, so this needs a process of its own."""

from __future__ import annotations

import sys
from collections.abc import Collection
from pathlib import Path
from types import FrameType, SimpleNamespace
from typing import Any

from lmres.adapters.schema.position import CallPath, LoopSite
from lmres.autoresume.program.source import function_for_frame
from lmres.autoresume.resume.seeking.seeker import Seeker
from lmres.autoresume.resume.side_effects.sandbox import Sandbox


class Way:
    """The call path is the loops ``for epoch`` and ``for step`` of the caller. ``of_loop``: names of files."""

    def __init__(self, of_loop: Collection[str] = ()) -> None:
        texts = [loop.statement.id for loop in function_for_frame(sys._getframe(1)).loops]
        route = CallPath([LoopSite((), text) for text in texts if text.text.startswith(("for epoch", "for step"))], ())
        self.engine: Any = SimpleNamespace(inside=0)
        self.sandbox = Sandbox(self.engine, lambda path: Path(path).name in of_loop)
        self._seeker = Seeker(route, self, self.sandbox, match_any_caller=False)
        self._seeker.start()

    def on_first_loop(self, frame: FrameType) -> None:
        self.sandbox.begin()

    def on_loop_head(self, frame: FrameType, loop: Any, *, is_last: bool) -> None:
        if is_last:
            self._seeker.stop()
            self.sandbox.end()
