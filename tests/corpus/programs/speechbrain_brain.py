"""A recipe of SpeechBrain: filter banks, a global normalization, padded batches, validation and annealing. With
``--checkpoints`` it saves after each epoch, and begins at its newest checkpoint."""

import sys

import cpu_builds  # noqa: F401
import speechbrain as sb
import torch
from fault import after_step, result
from speechbrain.lobes.features import Fbank
from speechbrain.nnet.schedulers import NewBobScheduler, update_learning_rate
from speechbrain.processing.features import InputNormalization
from speechbrain.utils.checkpoints import Checkpointer
from speechbrain.utils.epoch_loop import EpochCounter


class Speakers(sb.Brain):
    def compute_forward(self, batch, stage):
        waves, lengths = batch.wave
        features = self.modules.normalize(self.modules.features(waves), lengths, epoch=counter.current)
        return self.modules.head(self.modules.encoder(features)[0].mean(1))

    def compute_objectives(self, scores, batch, stage):
        return torch.nn.functional.cross_entropy(scores, batch.speaker)

    def on_fit_batch_end(self, batch, outputs, loss, should_step):
        after_step(self.optimizer_step)

    def on_stage_end(self, stage, loss, epoch=None):
        if stage == sb.Stage.VALID:
            update_learning_rate(self.optimizer, annealing(loss)[1])
            if self.checkpointer is not None:
                self.checkpointer.save_checkpoint(name=f"epoch-{epoch}")


def utterances(count):
    rows = {str(i): {"wave": torch.randn(800 + 160 * (i % 5)), "speaker": i % 3} for i in range(count)}
    return sb.dataio.dataset.DynamicItemDataset(rows, output_keys=["id", "wave", "speaker"])


torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
modules = {
    "features": Fbank(n_mels=8),
    "normalize": InputNormalization(norm_type="global"),
    "encoder": torch.nn.GRU(8, 8, batch_first=True),
    "head": torch.nn.Linear(8, 3),
}
counter, annealing = EpochCounter(4), NewBobScheduler(0.01)
saved = {name: modules[name] for name in ("normalize", "encoder", "head")} | {"counter": counter, "lr": annealing}
brain = Speakers(
    modules,
    lambda parameters: torch.optim.Adam(parameters, 0.01),
    hparams={},
    run_opts={"device": "cpu", "distributed_backend": "gloo", "noprogressbar": True},
    checkpointer=Checkpointer("out", saved) if "--checkpoints" in sys.argv else None,
)
brain.fit(
    counter,
    utterances(32),
    utterances(8),
    train_loader_kwargs={"batch_size": 4, "shuffle": True},
    valid_loader_kwargs={"batch_size": 4},
)
result(brain.modules, brain.optimizer_step, annealing.metric_values)
torch.distributed.destroy_process_group()
