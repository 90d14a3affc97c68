"""Replaying whole layers in a program with several models."""

import functools
from typing import Any

import pytest
import torch
from torch import nn

from lmres.adapters.detectors.replay.player import Replayer


@functools.cache
def digests(*, wrong: int | None = None) -> dict[str, str]:
    """Return the digest of each part. In the model ``wrong``, a function between the modules of one layer is wrong."""
    torch.manual_seed(1)
    models = [nn.Sequential(*(nn.TransformerEncoderLayer(4, 1, 8) for _ in range(4))) for _ in range(2)]
    if wrong is not None:
        models[wrong][2].activation = lambda x: x.relu() * 1.01
    said: list[dict[str, Any]] = []
    player = Replayer(1, on_result=lambda **fields: said.append(fields), on_coverage=lambda *_: None)
    x = torch.randn(2, 3, 4)
    player.on_step_boundary(0, models, ((x,), {}))
    models[1](models[0](x))
    while not said or len(said) < said[0]["parts"]:
        player.stop_recording_inputs()
        player.on_step_boundary(len(said) + 1, models, ((x,), {}))
        assert said
    return {each["what"].split(" ")[0]: each["digest"] for each in said}


@pytest.mark.slow
@pytest.mark.parametrize(("model", "layer"), [(0, "2"), (1, "1.2")])
def test_a_wrong_function_shows_in_the_whole_layer_of_either_model(model: int, layer: str) -> None:
    right, wrong = digests(), digests(wrong=model)
    assert [name for name in right if right[name] != wrong[name]] == [layer]
