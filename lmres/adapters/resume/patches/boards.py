"""Let TensorBoard show the lost steps once, although they are written again after a restart.

The highest step that was written to each folder is captured with the state. Before it continues there, the next
process writes a ``SessionLog.START``, as ``purge_step`` does. Readers then drop the older events from that step on.
The highest step may be incomplete, so its events are captured too if they are small, and written again after the purge.
The set-up of the next process does not write its values for step 0 again.

Readers drop events for all tags. So values with lower numbers, such as epochs beside steps, stay twice. Only rank 0
purges, because other ranks may write to its folder. In doubt an event stays.
"""

from __future__ import annotations

import functools
import os
from typing import Any

from lmres.adapters.bootstrap.import_watch import when_imported
from lmres.adapters.resume.engine import ResumeEngine

MAX_EVENTS = 64
MAX_EVENT_BYTES = 256


def install(engine: ResumeEngine) -> None:
    if os.environ.get("RANK", "0") == "0":
        patch = functools.partial(_purge_lost_steps, engine)
        when_imported("torch.utils.tensorboard.writer", patch, "TensorBoard may show lost steps twice")


def _purge_lost_steps(engine: ResumeEngine, module: Any) -> None:
    original, start = module.FileWriter.add_event, module.SessionLog(status=module.SessionLog.START)
    continued: set[str] = set()

    @functools.wraps(original)
    def add_event(self: Any, event: Any, step: Any = None, walltime: Any = None) -> Any:
        if step is None or engine.is_followed:
            return original(self, event, step, walltime)
        name, journal = f"highest step in {self.get_logdir()}", engine.journal
        step = step if type(step) is int else _number(engine, step)
        highest, events = engine.learned.get(name, (-1, None))
        if engine.phase == "setup" and step == 0 <= highest:
            return None
        if engine.phase != "live" or journal is None or step < highest or (step == highest and events is None):
            return original(self, event, step, walltime)
        events = events if step == highest else []
        # The log begins later if the program has continued from a newer checkpoint. Then no step is repeated.
        if name in engine.learned and name not in continued and not journal.start:
            for _ in range(2):  # one of TensorBoard's readers ignores the first start in a folder
                original(self, module.Event(session_log=start), step)
            for text in events:
                self.event_writer.add_event(module.Event.FromString(bytes.fromhex(text)))
        continued.add(name)
        original(self, event, step, walltime)
        is_kept = step > 0 and len(events) < MAX_EVENTS and event.ByteSize() <= MAX_EVENT_BYTES
        engine.learned[name] = step, [*events, event.SerializeToString().hex()] if is_kept else None
        return None

    module.FileWriter.add_event = add_event


def _number(engine: ResumeEngine, step: Any) -> int:
    """Return a step that may be a tensor. Fast-forward does not repeat this read, so it must not be logged."""
    if not engine.outside():
        return int(step)
    with engine.ours:
        return int(step)
