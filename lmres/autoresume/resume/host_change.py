"""Recognize a rank that resumes on another host, whose data, files and software may differ from those of the first."""

from lmres.adapters.verification import ranks
from lmres.autoresume.resume.attempt import ResumeAttempt


def describe_host_change(attempt: ResumeAttempt) -> str:
    """Return a clause such as "rank 1 has moved from a to b", or an empty string. Call it at the end of the setup."""
    notes = attempt.captured.metadata
    old_node = notes.set_up.node
    new_node = attempt.contents.setup_metadata.node
    if old_node and old_node != new_node:
        return f"rank {ranks.env_rank()} has moved from {old_node} to {new_node}"

    # A replacement can have the old name, as a pod does. Its vault began empty, and had to fetch the snapshot.
    hints = attempt.hashes.retry_hints
    source = attempt.captured.restored.source
    is_fetched = source in ("peer", "replica") and not attempt.hashes.read(notes.process, "batches")
    if is_fetched or hints.previous.get("new_host"):
        hints.record(new_host=True)
        return f"rank {ranks.env_rank()} runs on a new instance of {new_node}"
    return ""
