"""List the longest pauses that have ended by themselves, which show how short a run's timeouts could be."""

from collections.abc import Iterable

import msgspec

from lmres.system.formatting import format_duration

MAX_LISTED = 10


class _Pause(msgspec.Struct):
    event: str
    node_id: str
    duration_s: float
    rank: int | None = None
    step: int | None = None
    place: str = ""

    def describe(self) -> str:
        duration = format_duration(self.duration_s)
        if self.event == "silence_ended":
            return f"{duration}: the heartbeat of {self.node_id} was overdue"
        place = f", at {self.place}" if self.place else ""
        return f"{duration}: rank {self.rank} on {self.node_id} made no progress after step {self.step}{place}"


def describe_pauses(event_lines: Iterable[bytes]) -> str:
    """Return a line for each of the longest pauses in the lines of event files, the longest first."""
    pauses = []
    for line in event_lines:
        if b'"pause_ended"' in line or b'"silence_ended"' in line:
            try:
                pauses.append(msgspec.json.decode(line, type=_Pause))
            except msgspec.MsgspecError:  # an agent was killed while it wrote, or another event quotes the name
                continue
    pauses.sort(key=lambda pause: pause.duration_s, reverse=True)
    return "".join(f"{pause.describe()}\n" for pause in pauses[:MAX_LISTED]) or "none\n"
