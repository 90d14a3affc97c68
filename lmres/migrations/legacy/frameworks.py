"""Compute the counters of the training frameworks from the step, because a legacy snapshot does not store them."""

import math
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from lmres.adapters.frameworks.accelerate import Accelerate
from lmres.adapters.frameworks.ddp import Ddp
from lmres.adapters.frameworks.deepspeed import DeepSpeed
from lmres.adapters.frameworks.lightning import Lightning
from lmres.adapters.frameworks.megatron import Megatron
from lmres.adapters.frameworks.torchtitan import TorchTitan
from lmres.adapters.frameworks.transformers import Transformers
from lmres.adapters.spi.engine import Running
from lmres.adapters.spi.framework import Framework


@dataclass(frozen=True, slots=True, kw_only=True)
class Counters:
    """A framework's position in the training at a given step.

    Attributes:
        is_of_loop: Whether the framework runs the training loop.
        variables: The values of the framework's local variables, keyed by ``function.name``.
        epoch: The epoch that contains the step.
        batches: The number of batches in that epoch before the step.
        steps: The number of steps to skip in a data stream that has no epochs.
        lost: A description of any state that cannot be derived from the step number.
    """

    is_of_loop: bool = False
    variables: Mapping[str, int] = field(default_factory=dict)
    epoch: int | None = None
    batches: int | None = None
    steps: int | None = None
    lost: str = ""


def move_to(framework: Framework, step: int, running: Running) -> Counters:
    """Set a framework's counters as if it had completed ``step`` steps. Called at the first training forward pass."""
    match framework:
        case DeepSpeed():
            return _move_deepspeed(framework, step, running)
        case Lightning():
            return _move_lightning(step, running)
        case Megatron():
            return _move_megatron(step, running)
        case TorchTitan():
            return _move_torchtitan(step, running)
        case Transformers():
            return _move_transformers(step, running)
    return Counters()


def after_move(framework: Framework, running: Running) -> None:
    """Update a framework after ``move_to``, once the data loaders have been repositioned."""
    if isinstance(framework, Accelerate):
        _end_accumulation(running)


def _end_accumulation(running: Running) -> None:
    """End Accelerate's gradient accumulation if the data loader was moved to the last batch of an epoch."""
    objects = list(_objects_on_stack(running))
    accelerators = (obj for obj in objects if type(obj).__name__ == "Accelerator")
    for accelerator in accelerators:
        is_accumulating = accelerator.step and not accelerator.sync_gradients
        if not is_accumulating:
            continue
        gradient_state = accelerator.gradient_state
        if gradient_state.sync_with_dataloader and gradient_state.end_of_dataloader:
            accelerator._do_sync()
            for model in filter(Ddp().manages, objects):
                model.require_backward_grad_sync = True


def _move_deepspeed(framework: DeepSpeed, step: int, running: Running) -> Counters:
    engines = {id(obj): obj for obj in _objects_on_stack(running) if framework.manages(obj)}.values()
    for engine in engines:
        skipped_steps = step - engine.global_steps
        engine.global_steps = step
        engine.micro_steps += skipped_steps * engine.gradient_accumulation_steps()
        engine.global_samples += skipped_steps * engine.train_batch_size()
        if skipped_steps and hasattr(engine.lr_scheduler, "last_batch_iteration"):  # a DeepSpeed scheduler
            engine.lr_scheduler.step(engine.lr_scheduler.last_batch_iteration + skipped_steps)

    if any(engine.fp16_enabled() for engine in engines):
        return Counters(lost="the state lacks DeepSpeed's loss scale")
    return Counters()


def _move_lightning(step: int, running: Running) -> Counters:
    loop_scope = next((scope for name, scope in running if name == "advance" and "data_fetcher" in scope), None)
    if loop_scope is None:
        return Counters()
    loop = loop_scope["self"]
    fetcher = loop_scope["data_fetcher"]
    trainer = loop.trainer
    progress = loop.batch_progress
    batches_per_step = trainer.accumulate_grad_batches
    epoch_length = trainer.num_training_batches

    epoch = 0
    step_in_epoch = step
    if math.isfinite(epoch_length):
        epoch, step_in_epoch = divmod(step, math.ceil(epoch_length / batches_per_step))
    batch_index = step_in_epoch * batches_per_step
    total_batches = batch_index
    if epoch:  # in epoch 0, the epoch length may be infinite
        total_batches += epoch * epoch_length
    skipped_steps = step - loop._batches_that_stepped

    _advance_tracker(progress.total, total_batches - progress.total.completed)
    skipped_batches = batch_index - progress.current.completed
    fetcher.fetched += skipped_batches
    _advance_tracker(progress.current, skipped_batches)
    is_exhausted = fetcher.length is not None and fetcher.fetched >= fetcher.length
    progress.is_last_batch = is_exhausted
    fetcher.done = is_exhausted

    for tracker in (trainer.fit_loop.epoch_progress.total, trainer.fit_loop.epoch_progress.current):
        _advance_tracker(tracker, epoch - tracker.completed)
    if trainer.lightning_module.automatic_optimization:
        _advance_tracker(loop.automatic_optimization.optim_progress.optimizer.step.total, skipped_steps)
    else:
        _advance_tracker(loop.manual_optimization.optim_step_progress.total, skipped_steps * len(trainer.optimizers))
    loop._batches_that_stepped = step

    closure = next((scope["closure"] for name, scope in running if name == "run" and "closure" in scope), None)
    ends_accumulation_early = batches_per_step > 1 and batch_index + 1 == epoch_length
    if ends_accumulation_early and closure and not trainer.strategy.handles_gradient_accumulation:
        _force_optimizer_step(loop, closure, batch_index)

    return Counters(
        is_of_loop=True,
        variables={"advance.batch_idx": batch_index},
        epoch=epoch,
        batches=batch_index,
        lost="the state lacks Lightning's metrics and the counters of its callbacks",
    )


def _force_optimizer_step(loop: Any, closure: Any, batch_index: int) -> None:
    """Step the optimizer after the last batch of an epoch, although Lightning has already decided to accumulate."""
    consume_result = closure.consume_result

    def step_first() -> object:
        loop.automatic_optimization._optimizer_step(batch_index, lambda: closure._result.loss)
        return consume_result()

    closure.consume_result = step_first
    loop.trainer.strategy.model.require_backward_grad_sync = True


def _advance_tracker(tracker: object, count: int) -> None:
    """Add ``count`` to every counter of a Lightning progress tracker."""
    vars(tracker).update({name: value + count for name, value in vars(tracker).items()})


def _move_megatron(step: int, running: Running) -> Counters:
    """Estimate and set the position of the learning rate scheduler after ``step`` steps.

    Megatron-LM advances the scheduler by the global batch size in each step. Other programs advance it by one.
    """
    module = sys.modules.get("megatron.core.num_microbatches_calculator")
    calculator = getattr(module, "_GLOBAL_NUM_MICROBATCHES_CALCULATOR", None)
    increment = calculator.get_current_global_batch_size() if calculator is not None else 1
    for _, variables in running:
        for value in variables.values():
            if type(value).__name__ == "OptimizerParamScheduler":
                value.num_steps = step * increment
    return Counters(lost="the position of Megatron's learning rate schedule was estimated from the step")


def _move_torchtitan(step: int, running: Running) -> Counters:
    step_scope = next((scope for name, scope in running if name == "train_step" and "self" in scope), None)
    if step_scope is None:
        return Counters()

    trainer = step_scope["self"]
    if hasattr(trainer, "engine"):  # since 0.4
        completed_steps = trainer.engine.num_completed_steps
        trainer.engine.num_completed_steps = step
    else:
        completed_steps = trainer.step - 1
        trainer.step = step + 1
    return Counters(is_of_loop=True, steps=step - completed_steps, lost="the state lacks TorchTitan's token count")


def _move_transformers(step: int, running: Running) -> Counters:
    loop_scope = next((scope for _, scope in running if "update_step" in scope and "batch_samples" in scope), None)
    if loop_scope is None:
        return Counters()
    trainer = loop_scope["self"]
    function_name = next(name for name, scope in running if scope is loop_scope)
    state = trainer.state

    batches_per_step = trainer.args.gradient_accumulation_steps
    epoch_length = loop_scope["steps_in_epoch"]
    steps_per_epoch = -(-epoch_length // batches_per_step)  # rounded up
    epoch, step_in_epoch = divmod(step, steps_per_epoch)
    batch_index = step_in_epoch * batches_per_step

    state.global_step = step
    state.epoch = epoch + batch_index / epoch_length
    trainer._globalstep_last_logged = step - step % max(1, int(state.logging_steps))
    values = {"epoch": epoch, "update_step": step_in_epoch, "step": batch_index}

    remaining_batches = epoch_length - batch_index
    if remaining_batches < batches_per_step:  # the last step of an epoch may have fewer batches
        del loop_scope["batch_samples"][remaining_batches:]
        trainer.current_gradient_accumulation_steps = remaining_batches
    if remaining_batches == 1:
        values["do_sync_step"] = True
        trainer.model_wrapped.require_backward_grad_sync = True
        trainer.accelerator.gradient_state._set_sync_gradients(True)

    variables = {f"{function_name}.{name}": value for name, value in values.items()}
    variables["_inner_training_loop.epoch"] = epoch
    lost = "the state lacks the Trainer's log history, its best metric and the counters of its callbacks"
    return Counters(is_of_loop=True, variables=variables, epoch=epoch, batches=batch_index, lost=lost)


def _objects_on_stack(running: Running) -> Iterator[Any]:
    """Yield the value of each variable on the stack, followed by the values of its attributes."""
    for _, variables in running:
        for value in variables.values():
            yield value
            yield from tuple(getattr(value, "__dict__", {}).values())
