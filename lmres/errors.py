"""The exceptions and exit codes of lmres.

Each exception class corresponds to one way of handling the error. An exception that terminates an agent carries the
process's exit code, so that a scheduler can react to the code alone. Messages state what was found, what was expected
and what to do.
"""

from enum import IntEnum
from typing import Literal


class ExitCode(IntEnum):
    """Exit codes of an agent (a torchrun process) and of the ``lmres`` command."""

    SUCCEEDED = 0
    TRAINING_FAILED = 1
    BAD_CONFIGURATION = 64
    QUARANTINED = 69
    NO_SUCH_RUN = 69
    INFRASTRUCTURE_LOST = 75
    NO_PROGRESS = 76
    STOPPED = 77
    PREEMPTED = 143  # 128 + SIGTERM, which schedulers already treat as retryable


AGENT_EXITS = {
    ExitCode.SUCCEEDED: ("training completed; standbys exit with this code too", "nothing"),
    ExitCode.TRAINING_FAILED: ("training failed, as with plain torchrun", "read the last message of the agent"),
    ExitCode.BAD_CONFIGURATION: (
        "bad configuration, an unsupported torch version, or checkpoints under this run id that the job cannot use",
        "fix the problem that the error message names",
    ),
    ExitCode.QUARANTINED: (
        "this node was quarantined or drained, and the policy says `quarantined: exit`; or a worker cannot be killed",
        "check the host; this code does not mean that the run has ended",
    ),
    ExitCode.INFRASTRUCTURE_LOST: (
        "infrastructure failed or is being preempted, such as the store, the network, a server that the program uses,"
        " a GPU, the checkpoint directory, or a host that was not replaced in time;"
        " or `lmres` itself failed, for example during a resume",
        "start the same command again on all hosts (requeue the job)",
    ),
    ExitCode.NO_PROGRESS: (
        "no progress: the program itself keeps failing",
        "fix the program first; do not requeue. With `recovery.wait_for_update_s`, a run can wait for `lmres update`"
        " before it ends",
    ),
    ExitCode.STOPPED: ("stopped on request, by `lmres stop` or Ctrl-C (SIGINT)", "do not requeue"),
    ExitCode.PREEMPTED: (
        "preempted: this agent or the job received another termination signal, such as SIGTERM or SIGUSR1",
        "start the same command again to continue, unless the job was cancelled",
    ),
}
"""The meaning and recommended action for each exit code of an agent, shown by ``lmres explain`` and the manual."""


def exit_code_for_signal(name: str) -> ExitCode:
    """Return the exit code of an agent that a signal has ended. After Ctrl-C, no script must start it again."""
    return ExitCode.STOPPED if name == "SIGINT" else ExitCode.PREEMPTED


class LmresError(Exception):
    """Base class of the errors that lmres raises deliberately.

    Attributes:
        exit_code: The exit code of a process that this error terminates.
    """

    exit_code: ExitCode = ExitCode.INFRASTRUCTURE_LOST


class ConfigError(LmresError):
    """An option, the policy or the environment is invalid. Correct it and restart."""

    exit_code = ExitCode.BAD_CONFIGURATION


class CallError(ConfigError):
    """The program omits or misuses ``Session.restore`` or ``Session.end_step``. End the run; fix the program."""


class InternalError(LmresError):
    """A bug in lmres terminated a worker. The training program is not at fault; please report the traceback."""


class ProgramError(RuntimeError):
    """The training program requested an invalid operation, or reported an error itself. Fix the program.

    This class does not derive from ``LmresError``, because lmres never handles it.
    """


class RecordError(LmresError):
    """A record from a store or socket is incomplete or unrecognized. Report and ignore it; never act on it."""


class NotTrusted(LmresError, ConnectionError):
    """The peer failed to authenticate with the run's secret. Do not use the connection."""


class StoreError(LmresError):
    """Base class of the store's errors."""


class StoreUnavailable(StoreError):
    """A store request timed out. A write may still have been applied, so read again before acting."""


class StoreRefused(StoreUnavailable):
    """No process listens at the store's endpoint."""


class StoreReplaced(StoreUnavailable):
    """A new store answers at the endpoint, without the run's records. Forget all revisions, and restore the records."""


class RunSuperseded(StoreError):
    """The store now serves an earlier run, whose agents have outlived their store. Join that run as a new agent."""


class StoreDenied(StoreUnavailable):
    """Authentication between this client and the store failed. Correct the password or the certificate."""


class StoreProtocolError(StoreError):
    """The service at the endpoint is not an lmres store, or has a different version. Check the endpoint."""


class StoreSecretMismatch(StoreProtocolError):
    """The store belongs to a run with another secret, or only one end has a secret. Use the run's ``secret_file``."""


class StoreLost(StoreError):
    """The store was unreachable for longer than allowed. The agent stops its workers and exits."""


class VaultError(LmresError):
    """A snapshot cannot be stored, read or replicated. Training continues; try the next source."""


class VaultAway(VaultError):
    """The vault died or is unresponsive. The current snapshot is lost; later ones go to its replacement."""


class TransferError(VaultError):
    """A snapshot part arrived incomplete from a peer. Discard it and fetch it from another peer."""


class PartMissing(TransferError):
    """The peer does not have, or no longer has, the part with this digest. Fetch it from another peer."""


class DigestMismatch(TransferError):
    """The received bytes do not match the digest. Do not use this copy again."""


class DurableError(VaultError):
    """A checkpoint file could not be written or read. Older files are unchanged."""


class CaptureError(LmresError):
    """The training state cannot be captured, or does not match the program. Training continues unprotected."""


class UnsupportedState(CaptureError):
    """The training state contains a kind of object that cannot be captured, so a retry would fail too."""


class StateError(VaultError):
    """This host cannot restore the complete state of the requested step. Use an older step or another source."""


ErrorHint = Literal["", "user_checkpoint", "internal", "invalid_values"]
"""What a worker tells the agents about its error, so that they need not read the message.

- ``user_checkpoint``: The resume may have failed because the setup has loaded a user checkpoint. All ranks run their
  next setup with that checkpoint hidden.
- ``internal``: The resume has failed by an unexpected error or an expired time limit, which says nothing about its
  strategy or its snapshot.
- ``invalid_values``: The worker has found a numerical fault after NCCL had failed in its process.
"""


class ResumeError(LmresError):
    """This worker cannot resume the program at the snapshot's step. The snapshot is intact; restart the workers."""

    def __init__(self, *args: object, hint: ErrorHint = "") -> None:
        super().__init__(*args)
        self.hint = hint


class StateMismatch(ResumeError):
    """The saved state has different parameters than the program, or is past its last step. Do not retry."""


class ReshardRefused(ResumeError):
    """The state was saved with a different world size and cannot be resharded. Use the original world size."""


class Unproved(ResumeError):
    """The resume strategy would not continue the same training. The snapshot is intact; try the next strategy."""


class UpdateDiffers(ResumeError):
    """The new code does not repeat the old code's results, which ``lmres update --same`` demands. Roll it back."""


class NotExact(ResumeError):
    """The resumed run would differ from an uninterrupted run, which the policy forbids. End the run."""


class Incomplete(ResumeError):
    """The snapshot lacks a part of the training state. Use the program's own checkpoint, or else end the run."""


class OtherData(ResumeError):
    """A host that has joined since the snapshot has other training data. The snapshot is intact; replace the host."""
