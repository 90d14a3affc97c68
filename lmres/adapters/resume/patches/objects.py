"""Log what collectives on objects give the program, and give it the same during fast-forward.

The log has limited room, and each rank has its own. No rank may leave out a collective that another one runs. So these
collectives are left out only if the logs of all ranks have all results, which the ranks tell each other through torch's
store. Otherwise they all run. A call that the program did not make before the restart runs too, and so do the calls in
steps that another number of ranks has made.

A replica that joins others (``engine.is_followed``) repeats their steps alone, with the log of one of them. It decides
for each call, and only results that are the same on all ranks are logged.
"""

from __future__ import annotations

import functools
import io
import pickle
import sys
import zlib
from collections.abc import Callable
from typing import Any

import torch.distributed as dist
from torch.compiler import is_compiling

from lmres.adapters.resume.interfaces import LogEngine
from lmres.adapters.resume.journal import ARRAYS_AT_ONCE, MAX_VALUE_BYTES
from lmres.adapters.resume.patches.wrap import layer, shielded

SAME_EVERYWHERE = ("all_gather_object", "broadcast_object_list")
FILLED = {
    **dict.fromkeys((*SAME_EVERYWHERE, "recv_object_list"), (0, "object_list")),
    "gather_object": (1, "object_gather_list"),
    "scatter_object_list": (0, "scatter_object_output_list"),
    "send_object_list": (sys.maxsize, ""),
}
"""For each collective the place and the name of the list that it fills."""
LEFT_FOR_ARRAYS = ARRAYS_AT_ONCE // 2
_COMPLETE = "all collectives on objects are logged"
_KEY = "lmres/objects"
_INCOMPLETE = 1 << 32
"""Counts a rank whose log lacks results; more than there are ranks."""


def install(engine: LogEngine, is_suppressed: Callable[[str], bool]) -> None:
    """``is_suppressed`` says whether the collective of this name would be suppressed now if it were one on tensors."""
    logs = _Logs(engine)
    engine.learned[_COMPLETE] = not engine.resume_step  # a restored state brings its own

    def patched(name: str, original: Any) -> Any:
        real, (place, keyword) = shielded(engine, original), FILLED[name]

        def call(*args: Any, **kwargs: Any) -> Any:
            if is_compiling() or not engine.outside() or not logs.have(name):
                return real(*args, **kwargs)
            filled = (args[place] if len(args) > place else kwargs.get(keyword)) or []
            returned = []

            def run() -> bytes | None:
                returned.append(original(*args, **kwargs))
                return logs.entry([*filled, *returned])

            # All ranks have the same site, also if they call in different lines and one of these was edited.
            caller = f"{sys._getframe(1).f_code.co_name} {name}"
            logged = engine.read(run, (), 1 + zlib.crc32(caller.encode()) % 0xFFFF)
            if returned:
                return returned[0]
            if logged is None:
                return real(*args, **kwargs)
            if not engine.is_followed and not (is_suppressed(name) and logs.are_complete):
                real(*args, **kwargs)
            values = [*pickle.loads(logged), None]  # format 1 has only the list
            filled[:] = values[: len(filled)]
            return values[len(filled)]

        return layer(original, call)

    for name in FILLED:
        function = patched(name, getattr(dist, name))
        for owner in (dist, dist.distributed_c10d):
            setattr(owner, name, function)


class _Logs:
    """Knows which results the logs have."""

    def __init__(self, engine: LogEngine) -> None:
        self._engine = engine
        self._store: Any = None
        engine.hooks.began.append(self._tell)

    def have(self, name: str) -> bool:
        """Return whether the result of this collective is written to the log now, or may be found there."""
        engine = self._engine
        if not engine.logging or engine.is_followed:
            return engine.logging and name in SAME_EVERYWHERE
        if engine.reader is not None and engine.is_returning:
            return not (engine.reader.is_in_order or engine.reader.is_of_other_ranks)
        return bool(engine.learned.get(_COMPLETE))

    def entry(self, values: list[Any]) -> bytes | None:
        """Return the entry for these results, None if the log cannot have them."""
        engine, file = self._engine, _BoundedFile()
        try:
            pickle.dump(values, file)
            if engine.has_room(file.tell() + (0 if engine.is_followed else LEFT_FOR_ARRAYS)):
                return file.getvalue()
        except Exception:  # too large, or the list has more places than ranks, with anything in them
            file.close()
        engine.learned[_COMPLETE] = False
        return None

    def _tell(self) -> None:
        if dist.is_initialized() and not self._engine.is_followed:
            self._store = dist.distributed_c10d._get_default_store()
            count = self._store.add(f"{_KEY}/ranks", 1 + _INCOMPLETE * (not self._engine.learned.get(_COMPLETE)))
            if count % _INCOMPLETE == dist.get_world_size():
                self._store.set(_KEY, str(count // _INCOMPLETE))

    @functools.cached_property
    def are_complete(self) -> bool:
        """Whether the logs of all ranks have all results. It waits until all have begun to fast-forward."""
        return self._store is not None and int(self._store.get(_KEY)) == 0


class _BoundedFile(io.BytesIO):
    """Ends the pickling of a large object early."""

    def write(self, data: Any) -> int:
        if self.tell() + memoryview(data).nbytes > MAX_VALUE_BYTES:
            raise OverflowError
        return super().write(data)
