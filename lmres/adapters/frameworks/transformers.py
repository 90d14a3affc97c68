"""Support for Hugging Face Transformers.

A resume seeks through the ``Trainer`` loop like through the program's own, so no patches are needed.
"""

import json
import sys
import weakref
from collections.abc import Iterator
from typing import Any, ClassVar

from torch.nn import Module

from lmres.adapters.spi.engine import Engine, Forwards
from lmres.adapters.spi.framework import Framework
from lmres.adapters.spi.registry import framework_of

_config_cache: weakref.WeakKeyDictionary[Module, tuple[object, dict[str, str]]] = weakref.WeakKeyDictionary()
"""Each model's configuration files. Serializing takes milliseconds, so it is only redone if shapes or dtypes change."""


class Transformers(Framework):
    """The framework adapter for the Transformers ``Trainer`` and models."""

    name = "transformers"
    packages: ClassVar = {"transformers.trainer": "transformers"}  # without the Trainer, the models are plain PyTorch
    versions = ("4.57", "5.27")

    def install(self, engine: Engine, forwards: Forwards) -> None:
        engine.hooks.restored.append(lambda: _clear_stop_flag(engine))

    def has_finished(self, thing: Any) -> bool:
        """Return whether the object shows that the ``Trainer`` stopped early or reached ``max_steps``."""
        callbacks = sys.modules.get("transformers.trainer_callback")
        if callbacks is None:
            return False
        if issubclass(type(thing), callbacks.EarlyStoppingCallback):
            return _has_stopped_early(thing)
        if issubclass(type(thing), callbacks.TrainerState):
            return bool(0 < thing.max_steps <= thing.global_step)
        return False

    def model_files(self, root: Module) -> Iterator[tuple[Module, dict[str, str]]]:
        """Yield each outermost ``PreTrainedModel``, with the configuration files that ``from_pretrained`` needs."""
        base_class = getattr(sys.modules.get("transformers.modeling_utils"), "PreTrainedModel", None)
        if base_class is None:
            return

        visited: set[int] = set()
        for module in root.modules():
            if not isinstance(module, base_class) or id(module) in visited:
                continue
            visited |= set(map(id, module.modules()))
            shapes = [(parameter.shape, parameter.dtype) for parameter in module.parameters()]
            cached_shapes, files = _config_cache.get(module, (None, {}))
            if cached_shapes != shapes:
                files = _config_files(module)
                _config_cache[module] = shapes, files
            yield module, files


def _has_stopped_early(callback: Any) -> bool:
    return bool(callback.early_stopping_patience_counter >= callback.early_stopping_patience)


def _clear_stop_flag(engine: Engine) -> None:
    """Let a restored ``Trainer`` continue if its ``max_steps`` was raised, unless early stopping ended the training."""
    trainers = [variables["self"] for _, variables in engine.running("transformers.trainer") if "self" in variables]
    if not trainers:
        return

    trainer = trainers[0]
    callbacks = trainer.callback_handler.callbacks
    early_stoppers = [callback for callback in callbacks if hasattr(callback, "early_stopping_patience")]
    stopped_early = any(map(_has_stopped_early, early_stoppers))
    if trainer.state.global_step < trainer.state.max_steps and not stopped_early:
        trainer.control.should_training_stop = False


def _config_files(model: Module) -> dict[str, str]:
    """Return the text of the model's configuration files, by file name.

    Like ``save_pretrained``, this fills in the architecture and dtype, but it does not modify ``model.config``.
    """
    config = json.loads(model.config.to_json_string())
    shards = {}
    for module in model.modules():
        for gathered, shard in framework_of(module).shards(module):
            shards[id(gathered)] = shard
    float_parameters = (parameter for parameter in model.parameters() if parameter.is_floating_point())
    dtypes = (shards.get(id(parameter), parameter).dtype for parameter in float_parameters)
    config["architectures"] = [framework_of(model).class_of(model).__name__]
    config["dtype"] = str(next(dtypes, "float32")).removeprefix("torch.")

    files = {"config.json": json.dumps(config, indent=2, sort_keys=True) + "\n"}
    if (generation_config := getattr(model, "generation_config", None)) is not None:
        files["generation_config.json"] = generation_config.to_json_string()
    return files
