"""Continue with a snapshot that another number of ranks has taken.

This rank has the snapshot of one old rank, its *donor*, and takes it by the rules of ``other_rank``. Several ranks may
have the same donor. ``progress`` converts its counts of batches and steps. Shards in the program's variables are
restored only if they can be resharded.
"""

import os
from collections.abc import Callable, Mapping, Sequence

import torch

from lmres.adapters.capture.reshard import Resharding
from lmres.adapters.program.registry import ProgramObjects
from lmres.adapters.proof.proof import ResumeProof, sentence
from lmres.adapters.resume.other_rank import OtherRank
from lmres.adapters.resume.progress import Progress
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots.captured import Captured
from lmres.adapters.snapshots.contents import ProgramContents
from lmres.adapters.variables import nodes
from lmres.adapters.variables.compare import VariableDifference
from lmres.adapters.variables.nodes import Kind
from lmres.adapters.variables.tensors import Described, ValueSource
from lmres.adapters.variables.walk import Walk
from lmres.errors import ReshardRefused
from lmres.gemini.reading import StepSource
from lmres.link.settings import ResumeSettings
from lmres.system.log_output import say
from lmres.system.torch_names import describe
from lmres.system.words import counted, first_few


def resharding(captured: Captured, source: StepSource, settings: ResumeSettings, report: Reporter) -> Resharding:
    """Check the layout, before the program has made its process group. Raises StateError and ReshardRefused."""
    rank = int(os.environ.get("RANK", "0"))
    count = int(os.environ.get("WORLD_SIZE", "1"))
    made = Resharding(source, captured.loaded, rank, count, on_progress=report.alive)
    if settings.exact_only:
        raise ReshardRefused(
            f"{made.change}, so the run would not continue exactly. Set workers.resume: auto, or start it with"
            f" {counted(made.old_count, 'rank')}"
        )
    captured.reshard(made)
    return made


def report_later(
    resharded: Resharding, progress: Progress | None, objects: ProgramObjects, settings: Sequence[VariableDifference]
) -> Callable[[], None]:
    """Return what prints the meaning of the change. Call it after the next step: only then is a learning rate known
    that the program computes by itself. ``objects`` must still have the captured rate."""
    then = _rate(objects)
    more = []
    if progress is not None and progress.left is not None:
        more.append("The loop had at most {} steps left, and now has at most {}".format(*progress.left))
    if progress is not None and progress.counters:
        more.append(f"These counters follow the new length of an epoch: {sentence(progress.counters)}")
    if settings:
        more.append(f"These settings of the program take effect: {sentence(settings)}")
    meaning = resharded.meaning(progress.batch if progress is not None else None)

    def report() -> None:
        now = _rate(objects)
        if then and now:
            rate = [f"The learning rate was {then}, and is {now}"]
        else:
            rate = []
        say(f"lmres: {'. '.join([meaning, *rate, *more])}")

    return report


def _rate(objects: ProgramObjects) -> str:
    rates = (group.get("lr") for optimizer in objects.optimizers for group in optimizer.param_groups)
    return next((f"{float(rate):.4g}" for rate in rates if isinstance(rate, (int, float, torch.Tensor))), "")


class OldRank(OtherRank):
    """The rules for the snapshot of a rank from before the change."""

    def __init__(
        self, captured: Captured, contents: ProgramContents, resharded: Resharding, proof: ResumeProof
    ) -> None:
        super().__init__(captured, contents)
        self.progress = Progress(captured, self.heads, resharded.old_count / resharded.count)
        self._resharded = resharded
        self._differences = proof.findings.differences

    def own_nodes(self, twins: Mapping[int, int], present: Walk) -> set[int]:
        try:
            self.progress.convert(twins, present, self._contents.baseline.graph)
        except Exception as error:  # a sampler of the program, for example. The snapshot is worth more than its place
            pass_on(error)
            self._differences.append(f"the counts of steps could not be converted ({describe(error):.300})")
        captured = self._captured
        resharded = self._resharded
        lost = set()
        trained = [each for each in present.objects if issubclass(type(each), torch.Tensor) and each.requires_grad]
        parameters = [each for each in trained if hasattr(type(each), "device_mesh")]
        has_moved = bool(parameters) and not resharded.has_donors_boxes(parameters)
        items = captured.items
        whole = {tuple(each.shape) for each in trained if each.is_leaf}
        for index, twin in twins.items():
            node = captured.graph[index]
            if node.kind in (Kind.TENSOR, Kind.ARRAY) and node.data[0] == ValueSource.STORED:
                described = Described(*node.data)
                item = items.get(described.where[0], "")
                is_shard = has_moved and node.first is not None and item and resharded.is_like_parameter(item)
                if is_shard and (shape := tuple(described.shape)) == present.objects[twin].shape and shape in whole:
                    is_shard = False  # it has the shape of a whole parameter, then and now
                if is_shard or (described.is_sharded and item and not resharded.fits(item, present.objects[twin])):
                    lost.add(index)
        if lost:
            ids = {id(captured.graph[index]) for index in lost}
            names = {path.partition("[")[0] for path, node in nodes.below(captured.graph, [0]) if id(node) in ids}
            self._differences.append(
                f"the tensors in {first_few(sorted(names), 20)} cannot be resharded and are not restored: use DTensors"
            )
        return lost | super().own_nodes(twins, present)
