"""Identify the program's CUDA graphs in an object graph, and the tensors at whose addresses they work.

A resume records each graph anew (see ``program.structure``). It must then write into the tensors of the new recording
instead of replacing them, or the program would fill an input that the graph does not read. Torch does not tell which
tensors a graph uses. But the program must keep them, so all GPU tensors that it holds after a recording count as
*static* for as long as they live.
"""

import weakref
from collections.abc import Iterator, Mapping, Sequence

import torch

from lmres.adapters.runtime import cuda_graphs
from lmres.adapters.variables.nodes import Kind
from lmres.adapters.variables.tensors import SOURCE_FIELD, ValueSource
from lmres.adapters.variables.walk import WalkResult


class GraphMemory:
    """Tracks the static tensors of this process."""

    def __init__(self) -> None:
        self.has_new_recording = False
        """Whether a graph was recorded since the static tensors were last determined."""
        self._static: weakref.WeakValueDictionary[int, torch.Tensor] = weakref.WeakValueDictionary()

    def find_static(self, walked: WalkResult) -> list[int]:
        """Return the node indices of the static tensors. Those of the setup are omitted: they are never replaced."""
        if not cuda_graphs.recordings:
            return []
        tensors = {
            index: obj
            for index, (node, obj) in enumerate(zip(walked.graph, walked.objects, strict=True))
            if node.kind is Kind.TENSOR and node.data[SOURCE_FIELD] != ValueSource.KEPT and obj.is_cuda
        }
        if self.has_new_recording:
            self.has_new_recording = False
            self._static.update({id(tensor): tensor for tensor in tensors.values() if _may_be_static(tensor)})
        return [index for index, tensor in tensors.items() if id(tensor) in self._static]

    def continue_from(
        self, walked: WalkResult, matches: Mapping[int, int], graphs: Sequence[Sequence[int]], static: Sequence[int]
    ) -> list[int]:
        """Give the graphs and static tensors of this process the roles that they had in a restored snapshot.

        Args:
            walked: The program's objects after the restore.
            matches: Maps the snapshot's node indices to those of ``walked``.
            graphs: The snapshot's result of ``find_graphs``.
            static: The snapshot's result of ``find_static``.

        Returns:
            The snapshot's node indices of the graphs that this process has not recorded.
        """
        self.has_new_recording = False
        tensors = (walked.objects[matches[index]] for index in static if index in matches)
        self._static.update({id(tensor): tensor for tensor in tensors if _may_be_static(tensor)})

        missing = []
        for index, step in graphs:
            recording = cuda_graphs.recording_of(walked.objects[matches[index]]) if index in matches else None
            if recording is None:
                missing.append(index)
            else:
                recording.step = step
        return missing


def find_graphs(walked: WalkResult) -> list[tuple[int, int]]:
    """Return the node index of each recorded graph, with the number of steps that preceded its recording."""
    if not cuda_graphs.recordings:
        return []
    recordings = enumerate(map(cuda_graphs.recording_of, walked.objects))
    return [(index, recording.step) for index, recording in recordings if recording is not None]


def overwritten_gradients() -> Iterator[torch.Tensor]:
    """Yield the gradients that replays compute from scratch. A program may hold them to attach them again."""
    for recording in list(cuda_graphs.recordings):
        for gradient_ref in recording.gradients.values():
            if (gradient := gradient_ref()) is not None:
                yield gradient


def _may_be_static(tensor: torch.Tensor) -> bool:
    """Exclude parameters, which are never replaced, and which ``Module.to`` cannot swap once weakly referenced."""
    return not isinstance(tensor, torch.nn.Parameter)
