"""Record the collectives of a CUDA graph at each replay, where no dispatcher kernel sees them.

The inside of a graph cannot be observed. A replay therefore counts as the launch of all its collectives, followed by
one wait that lasts as long as the graph. That identifies a rank which never starts the replay, or which starts it late.
It does not identify a GPU that hangs or is slow within the graph, and the agent is told so.
"""

import functools
import weakref
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from lmres.adapters.detectors.watch.groups import WatchedGroup
from lmres.adapters.detectors.watch.worker_watch import WorkerWatch
from lmres.adapters.runtime.cuda_graphs import Recording
from lmres.adapters.runtime.step_hooks import BACKWARD

GRAPH_OP = b"CUDA graph"
LIMIT_REASON = (
    "a CUDA graph contains the collectives, so a GPU that is slow or hangs inside the graph cannot be told from the"
    " GPUs that wait for it. Hangs are still detected, and a slow or stuck host is still named"
)


@dataclass(slots=True, kw_only=True)
class _Contents:
    """The operations in one graph: the collectives by group, and the sends and receives by peer."""

    device: int
    collectives: Counter[WatchedGroup] = field(default_factory=Counter)
    transfers: Counter[int] = field(default_factory=Counter)
    reductions: int = 0


class GraphedCollectives:
    """Counts the operations while a graph is recorded, and publishes them at each replay."""

    def __init__(self, watch: WorkerWatch) -> None:
        self._watch = watch
        self._contents: weakref.WeakKeyDictionary[Recording, _Contents] = weakref.WeakKeyDictionary()
        self._has_reported = False

    @property
    def has_collectives(self) -> bool:
        """Whether a graph of the program contains operations with other ranks."""
        return bool(self._contents)

    def add(
        self, recording: Recording, device: int, group: WatchedGroup, peer: int | None, *, is_counted: bool
    ) -> None:
        """Add an operation to the graph that is being recorded.

        Args:
            recording: The recording in progress.
            device: The index of the CUDA device.
            group: The operation's process group.
            peer: The global rank of the peer of a send or receive, or None.
            is_counted: Whether the operation gets a sequence number.
        """
        contents = self._contents.get(recording)
        if contents is None:
            contents = _Contents(device=device)
            self._contents[recording] = contents
            recording.launch = functools.partial(self._launch, contents)
        contents.collectives[group] += int(is_counted)
        if BACKWARD in self._watch.phase_stack:
            contents.reductions += 1
        if peer is not None:
            contents.transfers[peer] += 1

    def _launch(self, contents: _Contents, replay: Callable[[], object]) -> object:
        watch = self._watch
        timeline = watch.timeline
        if not watch.enabled:
            return replay()

        try:
            if not self._has_reported:
                self._has_reported = True
                watch.report_limit(LIMIT_REASON)
            watch.reductions += contents.reductions
            watch.transfers.update(contents.transfers)
            for group, count in contents.collectives.items():
                seq = watch.record_op_entered(group, GRAPH_OP, b"", count=count)
                if group.started < 0 and seq:
                    watch.record_op_started(group, seq - count)
                timeline.close(timeline.launch(contents.device, group, seq))
        except Exception as error:
            watch.handle_error(error)
        return timeline.run_in_wait_span(replay)
