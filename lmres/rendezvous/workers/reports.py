"""What the agent remembers of the messages of one worker."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from lmres.rendezvous.workers.output import LastWords

MAX_SAVES = 8


@dataclass(slots=True)
class Reported:
    """What a worker has reported about itself.

    - ``attached``: the bootstrap runs in it. ``stepped``: it has completed a new step.
    - ``failed``: it has raised an exception. ``holding``: it has printed its traceback and waits for its end.
    - ``unwatched``: why its progress can not be recorded, empty if it can. None before the report, which comes when the
      program has imported torch.
    - ``stacks``: the signal that makes it write its stacks, and the file descriptor that it writes them to.
    - ``paused_at``: the step at whose boundary it waits with its state saved. ``unprotected``: it can not save it.
    - ``kept_open``: checksums of the files that it keeps open for writing. None before its first step.
    - ``last_words``: what its compiled code has printed last. ``restore_bytes``: the size of the state it restores.
    - ``seeks``: it restores a state, and its set-up has ended.
    - ``has_exited``: its exit was noticed, so all of its reports are read.
    - ``signal``: the last one that it has received, unless its training has reached its end since.
    - ``is_left_out``: a rank of its node has taken their replica out of the training, so it will end by itself.
    - ``loop_ended_at``: the step after which it has left its training loop, with its state captured.
      ``has_stopped_itself``: it has done so by a clock.
    - ``saves``: the paths of its last own checkpoints. ``loads``: the last one that its set-up has begun to load.
    """

    attached: bool = False
    stepped: bool = False
    failed: bool = False
    is_left_out: bool = False
    holding: bool = False
    unwatched: str | None = None
    stacks: tuple[int, int] | None = None
    paused_at: int | None = None
    unprotected: bool = False
    kept_open: frozenset[int] | None = None
    last_words: LastWords | None = None
    restore_bytes: int = 0
    seeks: bool = False
    has_exited: bool = False
    signal: str = ""
    loop_ended_at: int | None = None
    has_stopped_itself: bool = False
    saves: deque[str] = field(default_factory=lambda: deque(maxlen=MAX_SAVES))
    loads: str = ""
