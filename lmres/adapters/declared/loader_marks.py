"""The position of a registered loader in a program that calls ``lmres.enable``, but not ``Session.end_step``.

Its state is captured when the position between two steps is gone: after the next batch is fetched, or after a ``break``
has dropped the pass. A job with more steps must continue that pass, unless the program has cut one short before, and so
begins each epoch anew.
"""

from collections.abc import Iterable

from lmres.adapters.capture import rng
from lmres.adapters.declared.loaders import LoaderState, State
from lmres.adapters.loaders.passes import LoaderPass


class LoaderMark:
    """Stands for a ``LoaderState`` in a snapshot.

    Attributes:
        source: The loader.
        before_next_step: The position before the next step's batch, if the loop has gone on since the mark.
    """

    def __init__(self, loader: LoaderState) -> None:
        self.loader = loader
        self.source = loader.source
        self.before_next_step: State | None = None
        self._pass: LoaderPass | None = None
        self._state: State = {}
        self._cuts_passes = False

    @property
    def is_unfinished(self) -> bool:
        """Whether the marked pass has batches left, which a longer training would use."""
        marked = self._pass
        return not (self._cuts_passes or marked is None or marked.is_over or 0 < marked.length <= marked.delivered)

    def set(self) -> None:
        """Mark the position after an optimizer step."""
        running = self.loader.running_pass()
        self._cuts_passes |= running is not self._pass and self.is_unfinished
        self._pass = running
        self._state = self.loader.state_dict()
        self.before_next_step = None

    def state_dict(self) -> State:
        return self.before_next_step or (self._state if self.is_unfinished else self.loader.state_dict())

    def load_state_dict(self, state: State) -> None:
        """Do nothing. Under an agent the running pass is moved, and without one the ``LoaderState`` is loaded."""


class HeaderFetches:
    """Finds the state between two steps at the start of a loop's body, when its header may have fetched a batch."""

    def __init__(self, states: Iterable[object]) -> None:
        self._marks = [state for state in states if isinstance(state, LoaderMark)]
        self._before: dict[LoaderMark, tuple[LoaderPass, State, bytes]] = {}

    def before_fetch(self, loader_pass: LoaderPass) -> None:
        for mark in self._marks:
            if mark.loader.running_pass() is loader_pass:
                self._before.pop(mark, None)
                self._before[mark] = loader_pass, mark.loader.state_dict(), rng.pack(rng.get_rng())

    def finish(self) -> bytes:
        """Give the marks their positions, and return the state of the global generators that belongs to them."""
        fetched = {mark: each for mark, each in self._before.items() if mark.loader.running_pass() is each[0]}
        for mark in self._marks:
            mark.before_next_step = fetched[mark][1] if mark in fetched else mark.loader.state_dict()
        return next((each[2] for each in fetched.values()), None) or rng.pack(rng.get_rng())
