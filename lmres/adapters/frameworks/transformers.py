"""Transformers: the loop of its ``Trainer`` is sought like a program's own. That needs no patch."""

import json
import sys
import weakref
from collections.abc import Iterator
from typing import Any, ClassVar

from torch.nn import Module

from lmres.adapters.spi.engine import Engine, Forwards
from lmres.adapters.spi.framework import Counters, Framework, Running
from lmres.adapters.spi.registry import framework_of
from lmres.adapters.variables.scopes import module_of, scope_of, stack

_known: weakref.WeakKeyDictionary[Module, tuple[object, dict[str, str]]] = weakref.WeakKeyDictionary()
"""The files of each model. Serializing takes milliseconds, so it is done again only if the shapes change."""


class Transformers(Framework):
    name = "transformers"
    packages: ClassVar = {"transformers.trainer": "transformers"}  # its models alone are plain PyTorch
    versions = ("4.57", "5.27")

    def install(self, engine: Engine, forwards: Forwards) -> None:
        engine.hooks.restored.append(_go_further)

    def has_finished(self, thing: Any) -> bool:
        callbacks = sys.modules.get("transformers.trainer_callback")
        if callbacks is not None and issubclass(type(thing), callbacks.EarlyStoppingCallback):
            return bool(thing.early_stopping_patience_counter >= thing.early_stopping_patience)
        is_state = callbacks is not None and issubclass(type(thing), callbacks.TrainerState)
        return is_state and bool(0 < thing.max_steps <= thing.global_step)

    def move_to(self, step: int, running: Running) -> Counters:
        loop = next((each for _, each in running if "update_step" in each and "batch_samples" in each), None)
        if loop is None:
            return Counters()
        trainer = loop["self"]
        name = next(name for name, each in running if each is loop)
        state = trainer.state
        size = trainer.args.gradient_accumulation_steps
        length = loop["steps_in_epoch"]
        epoch, made = divmod(step, -(-length // size))
        state.global_step = step
        state.epoch = epoch + made * size / length
        trainer._globalstep_last_logged = step - step % max(1, int(state.logging_steps))
        values = {"epoch": epoch, "update_step": made, "step": made * size}
        if (left := length - made * size) < size:  # the last step of an epoch may have fewer batches
            del loop["batch_samples"][left:]
            trainer.current_gradient_accumulation_steps = left
        if left == 1:
            values["do_sync_step"] = True
            trainer.model_wrapped.require_backward_grad_sync = True
            trainer.accelerator.gradient_state._set_sync_gradients(True)
        variables = {f"{name}.{key}": value for key, value in values.items()} | {"_inner_training_loop.epoch": epoch}
        lost = "the state lacks the Trainer's log history, its best metric and what its callbacks have counted"
        return Counters(is_of_loop=True, variables=variables, epoch=epoch, batches=made * size, lost=lost)

    def model_files(self, root: Module) -> Iterator[tuple[Module, dict[str, str]]]:
        """Yield the outermost models of Transformers, each with what ``from_pretrained`` needs beside the weights."""
        kind = getattr(sys.modules.get("transformers.modeling_utils"), "PreTrainedModel", None)
        if kind is None:
            return
        inside: set[int] = set()
        for module in root.modules():
            if isinstance(module, kind) and id(module) not in inside:
                inside |= set(map(id, module.modules()))
                shapes = [(each.shape, each.dtype) for each in module.parameters()]
                if module not in _known or _known[module][0] != shapes:
                    _known[module] = shapes, _files(module)
                yield module, _known[module][1]


def _go_further() -> None:
    """Let a Trainer that had reached its ``max_steps`` go on if it has more now. One that has stopped early stays."""
    frames = (each for each in stack(sys._getframe()) if module_of(each) == "transformers.trainer")
    running = (scope_of(each).variables() for each in frames)
    for trainer in [each["self"] for each in running if "self" in each][:1]:
        waits = [each for each in trainer.callback_handler.callbacks if hasattr(each, "early_stopping_patience")]
        is_early = any(each.early_stopping_patience_counter >= each.early_stopping_patience for each in waits)
        if trainer.state.global_step < trainer.state.max_steps and not is_early:
            trainer.control.should_training_stop = False


def _files(model: Module) -> dict[str, str]:
    """``save_pretrained`` writes class and type into the model's configuration. Here only the text gets them."""
    config = json.loads(model.config.to_json_string())
    shards = {id(gathered): shard for each in model.modules() for gathered, shard in framework_of(each).shards(each)}
    floats = (shards.get(id(each), each).dtype for each in model.parameters() if each.is_floating_point())
    config["architectures"] = [framework_of(model).class_of(model).__name__]
    config["dtype"] = str(next(floats, "float32")).removeprefix("torch.")
    files = {"config.json": json.dumps(config, indent=2, sort_keys=True) + "\n"}
    if (generation := getattr(model, "generation_config", None)) is not None:
        files["generation_config.json"] = generation.to_json_string()
    return files
