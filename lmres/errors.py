"""All errors of this package. Each class stands for one thing that a caller can do about the error.

An error that ends an agent carries the exit code of the process, so a scheduler can act on the code alone. A message
says what was found, what was expected and what to do.
"""

from enum import IntEnum


class ExitCode(IntEnum):
    """Exit codes of an agent (a torchrun process) and of the ``lmres`` command."""

    SUCCEEDED = 0
    TRAINING_FAILED = 1
    BAD_CONFIGURATION = 64
    QUARANTINED = 69
    NO_SUCH_RUN = 69
    INFRASTRUCTURE_LOST = 75
    NO_PROGRESS = 76


AGENT_EXITS = {
    ExitCode.SUCCEEDED: ("training completed; standbys exit with this code too", "nothing"),
    ExitCode.TRAINING_FAILED: (
        "training failed, or was stopped by `lmres stop` or a signal, as with plain torchrun",
        "read the last message of the agent",
    ),
    ExitCode.BAD_CONFIGURATION: (
        "bad configuration, an unsupported torch version, or checkpoints under this run id that the job cannot use",
        "fix the problem that the error message names",
    ),
    ExitCode.QUARANTINED: (
        "this node was quarantined, and the policy says `quarantined: exit`; or a worker cannot be killed",
        "check the host; the run continues without it",
    ),
    ExitCode.INFRASTRUCTURE_LOST: (
        "infrastructure failed or is being preempted: the store, the network, a server that the program uses,"
        " the checkpoint directory, a host without a replacement, or in quorum mode rank 0 at the end of training;"
        " or `lmres` itself failed, for example during a resume",
        "start the same command again on all hosts (requeue the job)",
    ),
    ExitCode.NO_PROGRESS: ("no progress: the program itself keeps failing", "fix the program first; do not requeue"),
}
"""What each code of an agent means, and what to do. ``lmres explain`` and the manual show it."""


class LmresError(Exception):
    """Base class of every error that this package raises on purpose."""

    exit_code: ExitCode = ExitCode.INFRASTRUCTURE_LOST


class ConfigError(LmresError):
    """An option, the policy or the environment is wrong. Correct it and start again."""

    exit_code = ExitCode.BAD_CONFIGURATION


class InternalError(LmresError):
    """A bug in this package has ended a worker. The program is not at fault: report the traceback."""


class ProgramError(RuntimeError):
    """The program asks for something that cannot be done, or has reported an error itself. Correct the program.

    It is no ``LmresError``, because no code of this package handles it."""


class RecordError(LmresError):
    """A record from a store or a socket is incomplete or foreign. Report and ignore it; never act on it."""


class NotTrusted(LmresError, ConnectionError):
    """The other end of a connection does not prove that it knows the run's secret. Do not talk to it."""


class StoreError(LmresError):
    """Base class of the store's errors."""


class StoreUnavailable(StoreError):
    """The store did not answer in time. A write may or may not have happened: read again before acting."""


class StoreRefused(StoreUnavailable):
    """No process listens at the store's endpoint."""


class StoreDenied(StoreUnavailable):
    """The store refuses this client, or this client does not trust it. Correct the password or the certificate."""


class StoreProtocolError(StoreError):
    """The service at the endpoint is not a store of this package, or has another version. Check the endpoint."""


class StoreLost(StoreError):
    """The store was unreachable for longer than allowed. This agent stops its workers and ends."""


class VaultError(LmresError):
    """The state in memory can not be kept, read or copied. Training continues; try the next source."""


class VaultAway(VaultError):
    """The vault has died or does not answer. This capture is lost; a later one goes to the next vault."""


class TransferError(VaultError):
    """A part of the state arrived incomplete from a peer. Discard it and ask another holder."""


class PartMissing(TransferError):
    """The peer has no part with this digest, or no longer. Ask another holder."""


class DigestMismatch(TransferError):
    """The received bytes do not match the digest. Do not use this copy again."""


class DurableError(VaultError):
    """A checkpoint file could not be written or read. Older files are unchanged."""


class CaptureError(LmresError):
    """The training state can not be captured, or does not fit this program. Training continues unprotected."""


class UnsupportedState(CaptureError):
    """The training state has a part of a kind that cannot be captured, so a retry would fail too."""


class StateError(VaultError):
    """This host can not restore a complete state of the step. Use an older step or another source."""


class ResumeError(LmresError):
    """This worker can not bring the program back to its step. The state is intact: start the workers again."""


class StateMismatch(ResumeError):
    """The state does not fit the program: other parameters, or more steps than it makes. Do not try again."""


class ReshardRefused(ResumeError):
    """The state is of another number of ranks, and its layout can not be resharded. Use the old number of ranks."""


class Unproved(ResumeError):
    """This way to the step would not continue the same training. The state is intact: try the next way."""


class NotExact(ResumeError):
    """The state is restored, but the run would differ from a clean one, and the policy forbids that. End the run."""
