"""A connected epoch: the step after which its members enter it, and the groups that they share."""

import itertools
import math
import threading
from collections.abc import Callable
from dataclasses import dataclass, field

import torch.distributed as dist

from lmres.quorum.collectives.gloo import GlooGroup
from lmres.quorum.collectives.torch_store import RunStore
from lmres.rendezvous.protocol.records import Epoch

_MIN_POLL_S = 0.001
_MAX_POLL_S = 0.05


class StepAgreement:
    """The agreement of all ranks on the step after which they enter one epoch.

    The ranks of a replica depend on each other, so a newcomer must get the state of the same step from all of them.
    While the training goes on, the ranks agree on a step a little ahead, through the run's store. A rank that reaches
    this step before all have answered waits there.

    Args:
        store: Must be new to this epoch.
        ranks: The number of processes in all its replicas.
        changed: Is held whenever the result of ``step`` changes.
        step: Returns how many steps this process has made, None if it does not train now.
        every: The agreed step is a multiple of this.
    """

    def __init__(
        self,
        store: RunStore,
        num_ranks: int,
        condition: threading.Condition,
        get_step: Callable[[], int | None],
        step_multiple: int = 1,
    ) -> None:
        self._store = store
        self._num_ranks = num_ranks
        self._condition = condition
        self._get_step = get_step
        self._step_multiple = step_multiple
        self._promised_step: int | None = None
        self._is_agreed = False

    def agree(self) -> None:
        """Agree on a step with the others. Returns also when ``close`` is called before that. Raises RuntimeError if
        the store fails. Then all ranks need a new epoch, because this one did not answer."""
        store = self._store
        try:
            if store.add("connected", 1) == self._num_ranks:
                store.set("all", "1")
            store.get("all")  # a rank that can not connect must not delay the training
            for attempt in itertools.count():
                if self._try_agree(f"{attempt}/", steps_ahead=2**attempt):
                    return
        except RuntimeError:
            if not store.is_closed:
                self.close()
                raise

    def _try_agree(self, prefix: str, steps_ahead: int) -> bool:
        store = self._store
        proposed_step = self._propose_step(f"{prefix}step", steps_ahead)
        with self._condition:
            step = self._get_step()
            is_late = step is not None and step >= proposed_step
            self._promised_step = None if is_late else proposed_step

        if is_late:
            store.set(f"{prefix}late", "1")
        is_last_to_answer = store.add(f"{prefix}answers", 1) == self._num_ranks
        if is_last_to_answer:
            is_any_late = store.check([f"{prefix}late"])
            store.set(f"{prefix}result", "late" if is_any_late else "agreed")

        is_agreed = store.get(f"{prefix}result") == b"agreed"
        with self._condition:
            self._is_agreed = is_agreed
            if not is_agreed:
                self._promised_step = None
            self._condition.notify_all()
        return is_agreed

    def _propose_step(self, key: str, steps_ahead: int) -> int:
        """Return the step that the first training rank has proposed. At first perhaps none trains, because all meet."""
        poll_interval_s = _MIN_POLL_S  # the others may stand still until this rank has answered
        while (step := self._get_step()) is None:
            proposed = self._store.find(key)
            if proposed is not None:
                return int(proposed)
            with self._condition:
                self._condition.wait(poll_interval_s)
            poll_interval_s = min(1.5 * poll_interval_s, _MAX_POLL_S)

        target_step = math.ceil((step + steps_ahead) / self._step_multiple) * self._step_multiple
        return int(self._store.compare_set(key, "", str(target_step)))

    @property
    def is_settled(self) -> bool:
        """Whether the ranks have agreed, or never will."""
        return self._is_agreed or self._store.is_closed

    def is_agreed_step(self, step: int) -> bool:
        """Return whether all ranks enter after this step, which this process has just completed."""
        with self._condition:
            self._condition.wait_for(lambda: self._is_agreed or self._promised_step != step)
            return self._promised_step == step

    def discard_if_missed(self, step: int) -> bool:
        """Forget the agreed step if it is before this one, and return whether it was. A rank that was in a
        meeting has agreed to any step."""
        with self._condition:
            is_missed = self._is_agreed and self._promised_step is not None and self._promised_step < step
            if is_missed:
                self._promised_step = None
            return is_missed

    def close(self) -> None:
        """End the agreement. No rank waits for it any more."""
        self._store.close()
        with self._condition:
            if not self._is_agreed:
                self._promised_step = None
            self._condition.notify_all()


@dataclass(slots=True)
class ConnectedEpoch:
    """An epoch whose members are connected. Members are given by their index.

    Attributes:
        store: New to this epoch. Python must keep it alive, because gloo holds only its C++ part.
        control: The group of all members, in which they meet.
        present: The members that take part in collectives.
        groups: Those of the program, by their number. Each is connected when it is first used.
        takes_part: Whether this process is present. If not, the others need its connections nevertheless.
        entry: The step after which all ranks enter. None in the epoch of a process alone.
        refusal: Why this process gives its state to no newcomer in this epoch.
    """

    epoch: Epoch
    store: dist.Store
    control: GlooGroup
    participants: tuple[int, ...]
    groups: dict[int, GlooGroup] = field(default_factory=dict)
    is_participating: bool = True
    agreement: StepAgreement | None = None
    refusal: str = ""

    @property
    def slots(self) -> tuple[int, ...]:
        """The slots of the present members."""
        return tuple(self.epoch.members[i].slot for i in self.participants)

    @property
    def incarnations(self) -> tuple[str, ...]:
        """The ``life`` of each present member. It differs between a replica and the next one in the same slot."""
        return tuple(self.epoch.members[i].life for i in self.participants)

    def set_participants(self, participants: tuple[int, ...]) -> None:
        """Note which members take part, as all have agreed."""
        self.participants = participants
        self.is_participating = self.control.rank in participants

    def close_agreement(self) -> None:
        if self.agreement is not None:
            self.agreement.close()

    def abort(self) -> None:
        """End all collectives of all members. Any thread may call it."""
        self.close_agreement()
        for group in [self.control, *self.groups.values()]:
            group.abort()

    def abort_and_wait(self) -> None:
        """Cut the groups, and wait until nothing writes to the tensors of their collectives."""
        self.abort()
        for group in [self.control, *self.groups.values()]:
            group.abort_and_wait()

    def free(self) -> None:
        """Free the groups and the store, which takes 10 ms or more. Call ``leave`` before."""
        for group in [self.control, *self.groups.values()]:
            group.free()
        if isinstance(self.store, RunStore):
            self.store.close()
