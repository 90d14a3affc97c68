"""Resume the program's Weights & Biases or MLflow run after a restart, unless the program specifies a run.

Snapshots store the run id, keyed by the statement that started the run. Only the first call from that statement resumes
the run, so a loop that starts a run for each fold still gets new runs.
"""

import contextlib
import functools
import os
import sys
from collections.abc import Callable, Iterator
from types import FrameType, ModuleType
from typing import Any

from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.imports import when_imported
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.spi.engine import Memory
from lmres.autoresume.program.source import function_for_frame
from lmres.system.log_output import write_log_line

WANDB_FLUSH_INTERVAL_S = "0.02"
"""W&B's service process loses unflushed data when the worker dies. The default interval would lose 15 s of steps."""


class ExperimentTrackers:
    """Patches ``wandb.init`` and ``mlflow.start_run`` to resume the run from before a restart."""

    def __init__(self, engine: Memory) -> None:
        self._engine = engine
        self._seen_call_sites: set[str] = set()
        self._logged_params: dict[str, set[str]] = {}
        """The names of the parameters that each resumed MLflow run already had, by run id."""
        when_imported("wandb", self._patch_wandb, "Weights & Biases will start a new run after each restart")
        when_imported("mlflow", self._patch_mlflow, "MLflow will start a new run after each restart")

    def _find_previous_run(self, caller: FrameType) -> tuple[str, str]:
        """Return the call site's key in ``Notes.tracker_runs``, and the id of the run to resume or an empty string."""
        statement = function_for_frame(caller).statement_at(caller.f_lineno)
        source_text = statement.id.text if statement else ""
        key = f"{caller.f_code.co_name}: {source_text}"
        if key in self._seen_call_sites:
            return key, ""
        self._seen_call_sites.add(key)
        return key, self._engine.notes.tracker_runs.get(key, "")

    def _patch_wandb(self, wandb: ModuleType) -> None:
        os.environ.setdefault("WANDB_X_TRANSACTION_LOG_FLUSH_INTERVAL", WANDB_FLUSH_INTERVAL_S)
        original = wandb.init

        @patches.replacing(table.TRACKERS, wandb, "init")
        def init(*args: object, **kwargs: object) -> object:
            key, previous_id = self._find_previous_run(sys._getframe(1))
            has_explicit_run = (
                any(map(kwargs.get, ("id", "resume_from", "fork_from"))) or "WANDB_SWEEP_ID" in os.environ
            )
            run = None
            if previous_id and not has_explicit_run and os.environ.get("WANDB_RUN_ID", previous_id) == previous_id:
                run = _resume_wandb(wandb, previous_id, functools.partial(original, *args, **kwargs))
            if run is None:
                run = original(*args, **kwargs)
            self._engine.notes.tracker_runs[key] = str(getattr(run, "id", ""))
            return run

    def _patch_mlflow(self, mlflow: ModuleType) -> None:
        original = mlflow.start_run

        @patches.replacing(table.TRACKERS, mlflow, "start_run", sys.modules.get("mlflow.tracking.fluent"))
        def start_run(*args: object, **kwargs: object) -> object:
            key, previous_id = self._find_previous_run(sys._getframe(1))
            run = None
            if previous_id and not (any(args[:1]) or kwargs.get("run_id") or "MLFLOW_RUN_ID" in os.environ):
                try:
                    with _default_environment(MLFLOW_RUN_ID=previous_id):
                        run = original(*args, **kwargs)
                except Exception as error:  # the run is deleted, corrupt, or belongs to another experiment
                    reraise_if_from_signal(error)
                    write_log_line(f"lmres: failed to resume MLflow run {previous_id}; starting a new run: {error}")

            if run is not None and hasattr(mlflow, "MlflowClient"):
                if not self._logged_params:
                    _skip_logged_params(mlflow.MlflowClient, self._logged_params)
                self._logged_params[run.info.run_id] = set(run.data.params)
            if not run:
                run = original(*args, **kwargs)
            self._engine.notes.tracker_runs[key] = run.info.run_id
            return run


def _resume_wandb(wandb: ModuleType, run_id: str, init: Callable[..., object]) -> object:
    """Resume a W&B run and return it. Return None if that fails, for example because the run was deleted."""
    try:
        with _default_environment(WANDB_RUN_ID=run_id, WANDB_RESUME="allow"):  # W&B ignores these after a login
            return init(id=run_id, resume="allow")
    except Exception as error:  # if the id is not the cause, the program's original call raises the error again
        reraise_if_from_signal(error)
        write_log_line(f"lmres: failed to resume Weights & Biases run {run_id}; starting a new run: {error}")
        return None
    finally:
        with contextlib.suppress(AttributeError):  # otherwise W&B would apply the variables to all later runs
            settings = wandb.setup().settings
            settings.run_id = os.environ.get("WANDB_RUN_ID")
            settings.resume = os.environ.get("WANDB_RESUME")


def _skip_logged_params(client: Any, logged_params: dict[str, set[str]]) -> None:
    """Patch the MLflow client to ignore parameters that a resumed run already has.

    MLflow raises an error if a parameter is logged again with a different value, such as a port or a timestamp.
    """
    original_log_param = client.log_param
    original_log_batch = client.log_batch

    @patches.replacing(table.TRACKERS, client, "log_param")
    def log_param(self: object, run_id: str, key: str, value: object, *args: object, **kwargs: object) -> object:
        if key in logged_params.get(run_id, ()):
            return value
        return original_log_param(self, run_id, key, value, *args, **kwargs)

    @patches.replacing(table.TRACKERS, client, "log_batch")
    def log_batch(
        self: object, run_id: str, metrics: object = (), params: Any = (), *args: object, **kw: object
    ) -> object:
        new_params = [param for param in params if param.key not in logged_params.get(run_id, ())]
        return original_log_batch(self, run_id, metrics, new_params, *args, **kw)


@contextlib.contextmanager
def _default_environment(**values: str) -> Iterator[None]:
    """Temporarily set environment variables, except those that are already set."""
    added = {name: value for name, value in values.items() if name not in os.environ}
    os.environ.update(added)
    try:
        yield
    finally:
        for name in added:
            os.environ.pop(name, None)
