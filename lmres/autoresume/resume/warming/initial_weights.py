"""Decide whether a warm-up iteration can run although reads of the user checkpoint are still deferred.

An unread tensor holds whatever the setup had put there before the load. That may be the initialization with which the
run's first iteration ran, or uninitialized memory. Only the former may be used, and only with evidence. The iteration
then needs neither the checkpoint nor the snapshot, so it can compile while the snapshot is being fetched.
"""

from lmres.adapters.capture.fingerprint import pick_evenly
from lmres.adapters.verification import ranks
from lmres.autoresume.resume.attempt import ResumeAttempt
from lmres.autoresume.snapshots.contents import optimizer_state_tensors
from lmres.autoresume.snapshots.identity import sample_values, sampled_parameters


def has_initial_weights(attempt: ResumeAttempt) -> bool:
    """Return whether all unread tensors are trained parameters or optimizer states, with the values of a first start.

    Frozen parameters do not qualify, because the program may keep a result that it has computed from them.
    """
    objects = attempt.engine.objects
    reads = attempt.deferred_reads
    original = attempt.engine.notes.identity
    trained = [parameter for parameter in objects.parameters(()) if parameter.requires_grad]
    states = [state for optimizer in objects.optimizers for state, _ in optimizer_state_tensors(optimizer, 0)]
    if original is None or not reads.is_limited_to([*trained, *states]):
        return False

    unread_states = pick_evenly([state for state in states if reads.is_unread(state)])
    if any(len(set(sample_values(state))) != 1 for state in unread_states):  # an optimizer begins with constants
        return False

    parameters = sampled_parameters(objects)
    if original.rank != ranks.env_rank() or len(original.weights) != len(parameters):
        return False
    samples = [
        (list(expected), sample_values(parameter))
        for expected, parameter in zip(original.weights, parameters, strict=True)
        if reads.is_unread(parameter)
    ]
    is_random = any(len(set(expected)) > 1 for expected, _ in samples)  # fresh memory can be all zeros by chance
    has_evidence = is_random or not any(map(reads.is_unread, trained))
    return has_evidence and all(expected == found for expected, found in samples)
