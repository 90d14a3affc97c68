"""The process groups of a connected membership epoch, and the agreement on the step after which to enter it."""

import itertools
import threading
from collections.abc import Callable
from dataclasses import dataclass, field

import torch.distributed as dist

from lmres.quorum.collectives.gloo import GlooGroup
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.epoch import entry_step
from lmres.rendezvous.protocol.records import Epoch

_MIN_POLL_S = 0.001
_MAX_POLL_S = 0.05


class StepAgreement:
    """Lets all ranks agree on the step after which they enter a new membership epoch.

    The ranks of a replica depend on each other, so a joining replica must receive the state of the same step in every
    lane. While training continues, the ranks use the run's store to agree on a step in the near future. A rank that
    reaches the proposed step before all ranks have answered waits there.

    Args:
        store: A store whose keys no other epoch has used.
        num_ranks: The total number of ranks in all replicas of the epoch.
        condition: Held whenever the result of ``get_step`` changes.
        get_step: Returns the number of completed steps, or None while this process is not training.
        sync_every: The number of steps between two synchronizations (see ``entry_step``).
        requests_variables: Whether this process is waiting for the program's variables in this epoch.
    """

    def __init__(
        self,
        store: RunStore,
        num_ranks: int,
        condition: threading.Condition,
        get_step: Callable[[], int | None],
        sync_every: int = 1,
        *,
        requests_variables: bool = False,
    ) -> None:
        self._store = store
        self._num_ranks = num_ranks
        self._condition = condition
        self._get_step = get_step
        self._sync_every = sync_every
        self._requests_variables = requests_variables
        self._has_variables_request = False
        """Whether any rank requests the variables."""
        self._late_step = 0
        """The step of a rank that rejected the last proposal. With local steps, it may be far ahead of this rank."""
        self._promised_step: int | None = None
        self._is_agreed = False

    def agree(self) -> None:
        """Block until all ranks have agreed on a step, or until ``close`` is called.

        Raises:
            RuntimeError: The store failed. All ranks then need a new epoch, because this rank's answer is missing.
        """
        store = self._store
        try:
            if self._requests_variables:
                store.set("variables", "1")
            if store.add("connected", 1) == self._num_ranks:
                store.set("all", "1")
            store.get("all")  # promise no step yet, so that a rank that cannot connect does not stall training
            self._has_variables_request = self._sync_every > 1 and store.check(["variables"])
            for attempt in itertools.count():
                if self._try_agree(f"{attempt}/", steps_ahead=2**attempt):
                    return
        except RuntimeError:
            if not store.is_closed:
                self.close()
                raise

    def _try_agree(self, prefix: str, steps_ahead: int) -> bool:
        """Vote on one proposed step, and return whether all ranks accepted it. A rank rejects a step it has reached."""
        store = self._store
        proposed_step = self._propose_step(f"{prefix}step", steps_ahead)
        with self._condition:
            step = self._get_step()
            is_late = step is not None and step >= proposed_step
            self._promised_step = None if is_late else proposed_step

        if is_late:
            store.set(f"{prefix}late", str(step))
        is_last_to_answer = store.add(f"{prefix}answers", 1) == self._num_ranks
        if is_last_to_answer:
            store.set(f"{prefix}result", store.find(f"{prefix}late") or "agreed")

        result = store.get(f"{prefix}result")
        is_agreed = result == b"agreed"
        if not is_agreed:
            self._late_step = int(result)
        with self._condition:
            self._is_agreed = is_agreed
            if not is_agreed:
                self._promised_step = None
            self._condition.notify_all()
        return is_agreed

    def _propose_step(self, key: str, steps_ahead: int) -> int:
        """Propose a step, and return the first proposal that any rank wrote to ``key``.

        Only a training rank can propose. If all ranks are reconfiguring, this waits until one resumes training.
        """
        poll_interval_s = _MIN_POLL_S  # start fast, because other ranks may be stalled until this rank answers
        while (step := self._get_step()) is None:
            proposed = self._store.find(key)
            if proposed is not None:
                return int(proposed)
            with self._condition:
                self._condition.wait(poll_interval_s)
            poll_interval_s = min(1.5 * poll_interval_s, _MAX_POLL_S)

        earliest = max(step, self._late_step) + steps_ahead
        target_step = entry_step(earliest, self._sync_every, has_variables_request=self._has_variables_request)
        return int(self._store.compare_set(key, "", str(target_step)))

    @property
    def is_settled(self) -> bool:
        """Whether the ranks have agreed, or never will."""
        return self._is_agreed or self._store.is_closed

    @property
    def agreed_step(self) -> int | None:
        """The step after which all ranks enter the epoch, or None if there is none yet."""
        return self._promised_step if self._is_agreed else None

    def is_agreed_step(self, step: int) -> bool:
        """Return whether all ranks enter the epoch after ``step``. Blocks while the vote on that step is open."""
        with self._condition:
            self._condition.wait_for(lambda: self._is_agreed or self._promised_step != step)
            return self._promised_step == step

    def discard_if_missed(self, step: int) -> bool:
        """Discard the agreed step if ``step`` is already past it, and return whether it was discarded.

        This can happen because a rank accepts any proposal while it is reconfiguring.
        """
        with self._condition:
            is_missed = self._is_agreed and self._promised_step is not None and self._promised_step < step
            if is_missed:
                self._promised_step = None
            return is_missed

    def close(self) -> None:
        """Stop negotiating, and wake the threads that wait for the result."""
        self._store.close()
        with self._condition:
            if not self._is_agreed:
                self._promised_step = None
            self._condition.notify_all()


@dataclass(slots=True)
class ConnectedEpoch:
    """A membership epoch whose control group is connected.

    Attributes:
        epoch: The committed record.
        store: The rendezvous store of this epoch. This reference keeps the Python object alive, because gloo holds only
            its C++ part.
        control: The process group of all members, which is used for reconciliation.
        participants: The indices of the members that take part in the program's collectives.
        groups: The backend of each process group of the program, by group id. Each is connected on first use.
        is_participating: Whether this process is a participant. Even if not, its connections must stay open for the
            other members.
        agreement: Determines the step after which all ranks enter this epoch. None for a solo epoch.
        refusal: Why this process cannot heal joining replicas in this epoch, or empty.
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
        """The slots of the participants."""
        return tuple(self.epoch.members[i].slot for i in self.participants)

    @property
    def incarnations(self) -> tuple[str, ...]:
        """The incarnation ids of the participants, which distinguish a replica from its replacement in a slot."""
        return tuple(self.epoch.members[i].life for i in self.participants)

    def set_participants(self, participants: tuple[int, ...]) -> None:
        """Set the participants, by member index, as the reconciliation determined them."""
        self.participants = participants
        self.is_participating = self.control.rank in participants

    def close_agreement(self) -> None:
        if self.agreement is not None:
            self.agreement.close()

    def abort(self) -> None:
        """Abort the collectives of this epoch on all members. Any thread may call this."""
        self.close_agreement()
        for group in [self.control, *self.groups.values()]:
            group.abort()

    def abort_and_wait(self) -> None:
        """Abort all groups, and wait until their collectives no longer write to any tensor."""
        self.abort()
        for group in [self.control, *self.groups.values()]:
            group.abort_and_wait()

    def free(self) -> None:
        """Free the groups and close the store, which takes 10 ms or more. Call ``abort_and_wait`` first."""
        for group in [self.control, *self.groups.values()]:
            group.free()
        if isinstance(self.store, RunStore):
            self.store.close()
