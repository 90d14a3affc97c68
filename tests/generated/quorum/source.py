"""Write the source of a program in quorum mode: ordinary DDP, which prints a record of each step and evaluation."""

from __future__ import annotations

from collections import defaultdict

from tests.generated.quorum import snippets
from tests.generated.quorum.choices import EPOCHS, EVALUATION_PERIOD, STEPS, Program
from tests.generated.source import fill, under

RECORD = "record "
"""Starts a line of output whose rest is a JSON object."""

_DEFINITIONS = """
    import contextlib
    import json
    import os
    import random
    import sys
    import time

    import numpy as np
    import torch
    import torch.distributed as dist
    import torch.nn.functional as F
    from torch import nn
    from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

    <constants>
    BATCH, FEATURES, BATCHES = 4, 3, STEPS * ACCUMULATION
    SAMPLES = WORLD * BATCHES * BATCH
    table = torch.randn(SAMPLES + 10 * WORLD, FEATURES + 1, generator=torch.Generator().manual_seed(SEED))
    inputs, targets = table[:, 1:], table[:, :1] + table[:, 1:2]  # noisy, so that any evaluation can be the best

    def make_model():
        return nn.Sequential(nn.Linear(FEATURES, 3), nn.Tanh(), nn.Linear(3, 1))

    def validation_errors(model, rank):
        mine = torch.arange(SAMPLES, len(table)).chunk(WORLD)[rank]
        return (model(inputs[mine]) - targets[mine]).detach().square().flatten()

    <definitions>
"""
_FUNCTIONS = f"""
    sys.path.append(os.path.abspath("../site-packages"))
    import faults

    def report(kind, model, rank, step, **fields):
        weights = nn.utils.parameters_to_vector(model.parameters()).tolist()
        record = dict(kind=kind, rank=rank, step=step, **fields, pid=os.getpid(), weights=weights)
        sys.stdout.write("{RECORD}" + json.dumps(record) + "\\n")
        sys.stdout.flush()

    <decorator>
    def evaluate(model, rank, step):
        <enter_evaluation>
        errors = validation_errors(<evaluated>, rank)
        report("shard", model, rank, step)
        faults.point("evaluation", step)
        <reduce>
        report("evaluation", model, rank, step, value=value)
        <leave_evaluation>
        return value
"""
_TRAINING = """
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(SEED)
    model = nn.parallel.DistributedDataParallel(make_model())
    optimizer = <optimizer>
    <loss_setup>
    <data_setup>
    <local_setup>
    <update_setup>
    step, best = 0, float("inf")
    for epoch in range(EPOCHS):
        <data_epoch>
        <local_epoch>
        <loop>
            <fetch>
            <passes>
            <accumulate>
            faults.point("backward", step)
            optimizer.step()
            optimizer.zero_grad()
            step += 1
            <local_before>
            <local_step>
            report("step", model, rank, step, epoch=epoch, samples=<samples><local_fields><step_fields>)
            <update_end>
            <log>
            <periodic>
            faults.point("step", step)
            faults.pace()
        <each_epoch>
    <final>
    report("end", model, rank, step)
    time.sleep(0.1)  # without lmres, gloo can hang at exit if one of its threads still holds a collective
    dist.destroy_process_group()
"""
_PASSES = """
    <loss>
    faults.point("forward", step)
    loss.backward()
"""
_BATCHES = """
    def batches_of_rank(rank):
        <data_setup>
        for epoch in range(EPOCHS):
            <data_epoch>
            <loop>
                <fetch>
                yield epoch, ids
"""
_TABLES = {
    "data": snippets.DATA,
    "rank_local": snippets.RANK_LOCAL,
    "logging": snippets.LOGGING,
    "loss": snippets.LOSSES,
    "update": snippets.UPDATES,
    "optimizer": snippets.OPTIMIZERS,
    "metric": snippets.METRICS,
    "evaluation_mode": snippets.EVALUATION_MODES,
    "best": snippets.BEST,
}


def _slots(program: Program) -> dict[str, str]:
    slots: dict[str, str] = defaultdict(str)
    for axis, table in _TABLES.items():
        slots.update(table[program[axis]])
    values = (program.seed, program.replicas, EPOCHS, STEPS, 2 if slots["accumulate"] else 1)
    slots["constants"] = f"SEED, WORLD, EPOCHS, STEPS, ACCUMULATION = {', '.join(map(str, values))}"
    passes = fill(_PASSES, slots)
    slots["passes"] = under(f"with {slots['context']}:", passes) if slots["context"] else passes
    if slots["local"]:
        slots["local_before"] = f"before = {slots['local']}"
        slots["local_fields"] = f", local=[before, {slots['local']}]"
    for place in program["evaluation"].split("_and_"):
        slots[place] = slots["evaluate"]
    slots["periodic"] = under(f"if step % {EVALUATION_PERIOD} == 0:", slots["periodic"])
    return slots


def source_of(program: Program) -> str:
    slots = _slots(program)
    training = fill(_TRAINING, slots)
    if program["structure"] == "main":
        training = f"{under('def main():', training)}\n\nmain()"
    return "\n\n".join([fill(_DEFINITIONS, slots), fill(_FUNCTIONS, slots), training]) + "\n"


def reference_source_of(program: Program) -> str:
    """Return the program's data and model, and ``batches_of_rank`` in place of its training."""
    slots = _slots(program)
    return "\n\n".join([fill(_DEFINITIONS, slots), fill(_BATCHES, slots)])
