"""``whole_state.py extra|adam8|adam4|float8 [cuda]``: state that is no plain parameter or buffer.

``extra``: a scale that only ``get_extra_state`` shows. The others use torchao's tensor subclasses.
"""

import ctypes
import sys

import torch
from torch import nn

kind, device = sys.argv[1], "cuda" if "cuda" in sys.argv else "cpu"


class Scaled(nn.Linear):
    def __init__(self, *sizes):
        super().__init__(*sizes)
        self.memory = ctypes.create_string_buffer(8)  # as a library in C keeps it

    def get_extra_state(self):
        return {"amax": torch.tensor(ctypes.c_double.from_buffer(self.memory).value, dtype=torch.float64)}

    def set_extra_state(self, state):
        ctypes.c_double.from_buffer(self.memory).value = float(state["amax"])

    def forward(self, x):
        amax = 0.9 * float(self.get_extra_state()["amax"]) + float(x.detach().abs().max())
        self.set_extra_state({"amax": amax})
        return super().forward(x) / amax


torch.manual_seed(0)
model = nn.Sequential(nn.Linear(64, 128), nn.Tanh(), (Scaled if kind == "extra" else nn.Linear)(128, 64)).to(device)
make = torch.optim.AdamW
if kind.startswith("adam"):
    import torchao.optim

    make = torchao.optim.AdamW8bit if kind == "adam8" else torchao.optim.AdamW4bit
if kind == "float8":
    from torchao.float8 import Float8LinearConfig, convert_to_float8_training

    convert_to_float8_training(model, config=Float8LinearConfig(emulate=True, enable_fsdp_float8_all_gather=True))
optimizer = make(model.parameters(), lr=1e-2)
for _ in range(10):
    loss = model(torch.randn(16, 64).to(device)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
print("FINAL", loss.item().hex(), model(torch.ones(16, 64, device=device)).sum().item().hex())
