"""What the ranks tell each other about a repeated step."""

from typing import NamedTuple

from lmres.errors import ErrorHint


class StepVote(NamedTuple):
    """One rank's result for a repeated step, or the combined result of all ranks.

    Every field is a string, and a flag is true if it is not empty. The combined vote has, for each field, the first
    rank's value that is not empty (``ranks.first_nonempty``). So a flag says "on some rank": if rank 0 repeats its
    batch and rank 1 does not, both ``has_same_batch`` and ``has_different_batch`` are set. A rank has *moved* if its
    snapshot was taken on another host, and has *stayed* otherwise.
    """

    # -- what the restore has found (``ResumeFindings``) ---------------------------------------------------------------

    differences: str
    """The differences and the equivalences."""
    possible_differences: str
    unverified: str
    matched: str
    """Whether the restore itself has found the same "weights" or "batches"."""
    has_other_setup: str
    """Whether the setup has computed another value that may explain a deviation."""

    # -- how the step compares with its first execution (``ComparedStep``) ---------------------------------------------

    deviation: str
    """How it differs."""
    is_explained: str
    """Whether the deviation has a known cause, and so does not fail the attempt."""
    suspects_checkpoint: str
    """Whether the user checkpoint may have caused the deviation."""
    is_nondeterministic: str
    is_equal: str
    has_same_bits: str
    has_same_batch: str
    has_different_batch: str
    has_other_first_loss: str
    has_next_step: str
    """Whether a further step can be compared."""

    # -- whether a new host has other data -----------------------------------------------------------------------------

    host_change: str
    """Names a rank that has moved, as the possible cause of a deviation."""
    host_differences: str
    """Names a rank that has moved, and the data that differs on its new host."""
    other_first_batch: str
    """Names a rank that has moved, and whose first batch of the run differs there."""
    repeats_first_batch: str
    """Whether a rank has had its first batch again.

    If none has, the program may begin differently at each start, and ``other_first_batch`` says nothing about a host.
    """
    other_batch: str
    """Names a rank that has moved, and whose batches at the restored position differ there."""
    repeats_batch: str
    """Whether a rank that has stayed had the same batches at that position."""
    moved_data: str
    """This field and the next three are those of ``DataReport.encode``."""
    stayed_data: str
    redrawn_data: str
    unchanged_data: str

    @property
    def hint(self) -> ErrorHint:
        """The hint for the error with which a deviation fails the attempt."""
        return "user_checkpoint" if self.suspects_checkpoint else ""

    @property
    def has_other_data(self) -> bool:
        """Whether a rank has certainly read other data on its new host."""
        return bool(self._other_batches)

    @property
    def _other_batches(self) -> str:
        if self.other_first_batch and self.repeats_first_batch:
            return self.other_first_batch
        return self.other_batch if self.repeats_batch else ""

    @property
    def host_evidence(self) -> str:
        """What suggests that a rank has other data on its new host, or an empty string."""
        return self.host_differences or self._other_batches

    @property
    def suspected_host(self) -> str:
        """``host_change``, unless a rank that has stayed deviates before any gradient of the new host reaches it."""
        return "" if self.has_different_batch or self.has_other_first_loss else self.host_change
