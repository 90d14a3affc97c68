"""A speech recipe: modules without parameters make the features, then an encoder and a head with an optimizer each."""

import os
import sys

import torch
from fault import after_step, result

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "site-packages"))
from speech_recipe import Normalize, Recipe, Spectrum


class Speakers(Recipe):
    def loss_of(self, batch):
        waves, labels = batch
        features = self.modules.normalize(self.modules.spectrum(waves))
        encoded, _ = self.modules.encoder(features)
        return torch.nn.functional.cross_entropy(self.modules.head(encoded.mean(1)), labels)

    def after_batch(self):
        after_step(self.steps)


def padded(samples):
    waves, labels = zip(*samples)
    return torch.nn.utils.rnn.pad_sequence(waves, batch_first=True), torch.tensor(labels)


torch.manual_seed(0)
data = [(torch.randn(int(torch.randint(60, 160, ()))), i % 3) for i in range(32)]
loader = torch.utils.data.DataLoader(data, batch_size=4, shuffle=True, collate_fn=padded)
modules = dict(
    spectrum=Spectrum(), normalize=Normalize(), encoder=torch.nn.GRU(8, 8, batch_first=True), head=torch.nn.Linear(8, 3)
)
recipe = Speakers(
    modules,
    [torch.optim.Adam(modules["encoder"].parameters(), 0.01), torch.optim.SGD(modules["head"].parameters(), 0.1)],
)
recipe.fit(loader, epochs=7)
result(recipe.modules, recipe.steps)
