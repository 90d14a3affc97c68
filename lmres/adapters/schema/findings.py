"""Findings as codes with arguments, and the sentences that display them.

A finding is a reason why a resume may not be exact. It has a code if a snapshot stores it, or if a decision depends on
which finding it is. The codes and the meaning of their arguments are part of the stored format. The sentences are not,
and can be reworded freely. Any other finding is only ever displayed, and is a plain string.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal, TypeAlias

FindingCode = Literal[
    "no_loop",
    "in_comprehension",
    "in_iterator",
    "in_driver",
    "recursion",
    "no_source",
    "no_loop_head",
    "unknown_frames",
    "loop_not_found",
    "warmup_skipped",
    "opaque_object",
    "cuda_graph_missing",
    "partial_restore",
    "discarded_state",
    "incompatible_adapter",
    "not_declared",
    "stored_at_exit",
    "estimated_position",
    "other_first_batch",
    "other_batches",
    "other_samples",
    "read_by_other_thread",
    "user_checkpoint_moved_data",
    "queue_empty",
    "queue_not_refilled",
    "random_evaluation",
    "source_uses_global_rng",
    "loader_uses_global_rng",
    "quoted",
]
ResumeAction = Literal["first_iteration", "object_iterations", "reread", "write_back", "declared"]
"""A part of the method by which a resume has restored the state."""


@dataclass(frozen=True, slots=True)
class Finding:
    """A finding that can be stored and compared. ``str`` returns its sentence.

    Attributes:
        arguments: Names and numbers from the program, or the text of an error. ``MESSAGES`` names them for each code.
    """

    code: FindingCode
    arguments: tuple[str, ...] = ()

    def __str__(self) -> str:
        return MESSAGES[self.code](*self.arguments)


Reason: TypeAlias = Finding | str
"""Any finding, with or without a code."""


def has_code(reason: Reason | None, *codes: FindingCode) -> bool:
    return isinstance(reason, Finding) and reason.code in codes


def describe_actions(actions: Sequence[ResumeAction]) -> str:
    return " and ".join(ACTION_MESSAGES[action] for action in actions)


def describe_loader(dataset: str) -> str:
    """Name a data loader, given the class name of its iterable dataset or an empty string."""
    return f"the iterable dataset {dataset}" if dataset else "a data loader"


def _describe_function(name: str) -> str:
    return "the main module" if name == "<module>" else name


_UNSOUGHT = "the position in the training loop cannot be restored"
ORDER_DIFFERS = "the data order differs"
_USES_GLOBAL_RNG = (
    "was read again and uses the global random generators, so its data may differ; give it its own generator"
)

MESSAGES: dict[FindingCode, Callable[..., str]] = {
    # why a resume cannot seek the training loop
    "no_loop": lambda: f"{_UNSOUGHT}: the training steps do not run in a for or while loop",
    "in_comprehension": lambda: f"{_UNSOUGHT}: the training steps run in a comprehension",
    "in_iterator": lambda iterator, function: (
        f"{_UNSOUGHT}: the training steps run inside an iterator of type {iterator}, in {_describe_function(function)}"
    ),
    "in_driver": lambda driver, function: (
        f"{_UNSOUGHT}: the training steps run inside {driver}(), in {_describe_function(function)}"
    ),
    "recursion": lambda function: f"{_UNSOUGHT}: {_describe_function(function)} calls itself recursively",
    "no_source": lambda function, file: (
        f"{_UNSOUGHT}: {_describe_function(function)} has no source code available ({file})"
    ),
    "no_loop_head": lambda function: (
        f"{_UNSOUGHT}: the body of the loop in {_describe_function(function)} is not on a separate line, or its source"
        " file changed"
    ),
    "unknown_frames": lambda version: f"{_UNSOUGHT}: lmres cannot read the stack frames of Python {version}",
    # the restore
    "loop_not_found": lambda: "the training loop was not found, so the state was restored at the first forward pass",
    "warmup_skipped": lambda: "the warm-up iteration was skipped, so lazy initialization may be missing",
    "opaque_object": lambda path, kind: f"{path} (a {kind}) is opaque, so any state it holds was not restored",
    "cuda_graph_missing": lambda path: f"the CUDA graph {path} was not recorded again",
    "partial_restore": lambda error_type, error: f"the state is restored only in part: {error_type}: {error}",
    "discarded_state": lambda mismatch: f"{mismatch}, so it is not restored",
    "incompatible_adapter": lambda framework, error: (
        f"the adapter for {framework} is incompatible with the installed version ({error}), so a resume may not be"
        " exact (level state)"
    ),
    "not_declared": lambda: "the snapshot is of an unchanged program, whose variables are not restored",
    "stored_at_exit": lambda name: f"{name!r} was stored as the program left it",
    # the data
    "estimated_position": lambda path: f"the position of {path} is estimated",
    "other_first_batch": lambda path: f"{ORDER_DIFFERS}: {path} has begun with another batch",
    "other_batches": lambda dataset: f"{describe_loader(dataset)} yields other batches than before the restart",
    "other_samples": lambda: f"{ORDER_DIFFERS}: a data loader returned different samples at the restored position",
    "read_by_other_thread": lambda: (
        f"{ORDER_DIFFERS}: another thread reads the data loader, so its position cannot be restored"
    ),
    "user_checkpoint_moved_data": lambda: "the program's own checkpoint may have started its data loader elsewhere",
    "queue_empty": lambda path, taken, needed: (
        f"{path} was empty after {taken} of the {needed} items needed to restore its position"
    ),
    "queue_not_refilled": lambda path: f"{path} (a queue) could not be restored",
    "random_evaluation": lambda path: f"{path}, which only an evaluation reads, yields other batches at each start",
    "source_uses_global_rng": lambda path: f"{path} {_USES_GLOBAL_RNG}",
    "loader_uses_global_rng": lambda dataset: f"{describe_loader(dataset)} {_USES_GLOBAL_RNG}",
    # a text from elsewhere, such as an adapter's reason to refuse
    "quoted": lambda text: text,
}
ACTION_MESSAGES: dict[ResumeAction, str] = {
    "first_iteration": "rerunning the first iteration",
    "object_iterations": "rerunning the iterations that created objects",
    "reread": "reading the data again",
    "write_back": "writing back",
    "declared": "restoring the declared state",
}
