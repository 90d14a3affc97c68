"""Each object that lmres replaces in a worker: what for, why no hook serves, and when.

``lmres doctor --patches`` and the manual show this table. A name is relative to the one before it if it
begins with a dot.
"""

from __future__ import annotations

ALWAYS = "always"
SET_UP = "until the first step"
QUORUM = "in quorum mode"
ON_GPU = "once CUDA is used"
IMPORTED = "once it is imported"

TABLE: list[Patch] = []


class Patch:
    """One row. ``targets``: full dotted names. ``when``: the time in which it is in force."""

    __slots__ = ("purpose", "reason", "targets", "when")

    def __init__(self, targets: str, *, when: str = ALWAYS, purpose: str, reason: str) -> None:
        self.targets: list[str] = []
        for name in targets.split():
            self.targets.append(self.targets[-1].rpartition(".")[0] + name if name[0] == "." else name)
        self.when = when
        self.purpose = purpose
        self.reason = reason
        TABLE.append(self)


# -- every worker ------------------------------------------------------------------------------------------------------

FORWARDS = Patch(
    "torch.nn.modules.module.Module.__call__",
    purpose="find the models, and where a step begins; record the phase for hang reports",
    reason="a global forward hook slows every inner module, and `torch.compile` traces it",
)
BACKWARDS = Patch(
    "torch.autograd._engine_run_backward",
    purpose="record the phase; count the steps of a program without an optimizer",
    reason="no hook surrounds a backward",
)
OPTIMIZERS = Patch(
    "torch.optim.optimizer.Optimizer.__init__ .profile_hook_step",
    purpose="find the optimizers; finish a snapshot before parameters change; count steps",
    reason="no hook sees a new optimizer, or a step that raises",
)
SCHEDULES = Patch(
    "torch.optim.lr_scheduler.LRScheduler.__init__ torch.optim.lr_scheduler.ReduceLROnPlateau.__init__",
    when=SET_UP,
    purpose="find schedulers, and the settings with which they are built",
    reason="they have no hooks",
)
SCALERS = Patch(
    "torch.amp.grad_scaler.GradScaler.__init__",
    purpose="find gradient scalers",
    reason="they have no hooks",
)
LOADERS = Patch(
    "torch.utils.data.dataloader._BaseDataLoaderIter.__init__ ._next_index .__next__"
    " torch.utils.data.dataloader.DataLoader.__iter__",
    purpose="know the place in the data; record waiting for input",
    reason="loaders have no hooks and no state",
)
FILES = Patch(
    "torch.serialization._open_zipfile_writer ._open_file_like",
    purpose="notice the program's own checkpoints; let a save finish before a restart",
    reason="`torch.save` and `torch.load` have no hooks",
)
WAITS = Patch(
    "torch.distributed.Work.wait torch.distributed._broadcast_coalesced",
    purpose="tell a rank that waits from one that hangs or is slow",
    reason="the dispatcher shows where a collective begins, but not who waits for it",
)
NEW_GROUPS = Patch(
    "torch.distributed.init_process_group .new_group ._verify_params_across_processes"
    " torch.distributed.distributed_c10d.init_process_group .new_group",
    when=SET_UP,
    purpose="record that a rank waits for the set-up of others",
    reason="these wait at the store, or in C++",
)
GROUP_STORE = Patch(
    "torch.distributed.rendezvous._create_c10d_store",
    when=SET_UP,
    purpose="connect as soon as rank 0 listens",
    reason="torch waits half a second or more between two tries",
)
MASTER_PORT = Patch(
    "torch.distributed.TCPStore.__init__",
    when="under `lmres run`, if the command has a master port",
    purpose="redirect a store that the program opens on that port to rank 0",
    reason="the store of lmres has the port, and rank 0 may move to another host",
)
FILE_STORE = Patch(
    "torch.distributed.rendezvous.FileStore",
    when="in a restarted worker",
    purpose="give each generation its own file for `init_method=file://`",
    reason="the file of stopped workers keeps their addresses",
)
SETUP_READS = Patch(
    "builtins.open io.open",
    when=SET_UP,
    purpose="under `lmres run --checkpoints` without `--id`: record the files that the setup reads",
    reason="an audit hook cannot be removed, and would slow every step",
)
END_OF_GROUPS = Patch(
    "torch.distributed.destroy_process_group torch.distributed.distributed_c10d.destroy_process_group",
    purpose="record the wait; let gloo's threads finish, or the process may hang at its end",
    reason="no hook follows the end of a group",
)
TRACERS = Patch(
    "sys.settrace .gettrace",
    when="during a resume, and between a step and the next iteration if a snapshot is due or the mode is quorum",
    purpose="let a debugger or `coverage` attach and detach while `lmres` traces",
    reason="a thread has only one trace function",
)
CRASHES = Patch(
    "sys.excepthook",
    purpose="report an exception to the agent, then call the earlier hook",
    reason="it is Python's hook",
)

# -- only where the program uses them ----------------------------------------------------------------------------------

IMPORTS = Patch(
    "builtins.__import__",
    when=SET_UP,
    purpose="check in a warm worker that the program sets the variables that its imports have had",
    reason="no hook sees the import of a module that is loaded",
)
COMPILER = Patch(
    "torch._dynamo.trace_rules.check_file",
    when=f"{IMPORTED}, in older versions of torch",
    purpose="keep `torch.compile` from compiling functions of `lmres`",
    reason="there, a package on the list of skipped files causes a graph break where traced code calls it",
)
SKIPPED_STEPS = Patch(
    "torch.amp.grad_scaler.GradScaler.step",
    when="once a scaler exists, and with `lmres.enable`",
    purpose="count a step that the scaler skips",
    reason="the optimizer's hooks do not run then",
)
INHERITED_STEPS = Patch(
    "torch.optim.Optimizer.step",
    when="in the bases of an optimizer that is not torch's, and in one that an import has used",
    purpose="see a step that is made through `super()`",
    reason="torch adds its hooks only to the class that is instantiated",
)
KEPT_WORKERS = Patch(
    "torch.utils.data.dataloader._BaseDataLoaderIter._reset",
    when="once a loader has persistent workers",
    purpose="notice its next pass",
    reason="it makes no new iterator",
)
FETCHERS = Patch(
    "torch.utils.data._utils.fetch._MapDatasetFetcher.fetch"
    " torch.utils.data._utils.fetch._IterableDatasetFetcher.fetch",
    when="in a loader's worker",
    purpose="send that worker's state back with a batch",
    reason="`worker_init_fn` runs only once",
)
GRAPHS = Patch(
    "torch.cuda.graphs.CUDAGraph.capture_begin .capture_end .replay",
    when=ON_GPU,
    purpose="leave the device alone while a graph is recorded; count the steps of its replays",
    reason="graphs have no hooks in all supported versions",
)
STREAMS = Patch(
    "torch.cuda.streams.Stream.wait_event",
    when=ON_GPU,
    purpose="tell a slow GPU from one that waits",
    reason="streams have no hooks",
)
OTHER_FILES = Patch(
    "torch.distributed.checkpoint.save .async_save .save_state_dict .load .load_state_dict"
    " torch.distributed.checkpoint.state_dict_saver.save .async_save .save_state_dict"
    " torch.distributed.checkpoint.state_dict_loader.load .load_state_dict"
    " safetensors.torch.save_file .save_model .load_file .load_model"
    " transformers.modeling_utils.PreTrainedModel.save_pretrained",
    when=IMPORTED,
    purpose="notice the program's own checkpoints; let a save finish before a restart",
    reason="they have no hooks",
)
EMPTY_STEPS = Patch(
    "torch.distributed.checkpoint.state_dict._init_optim_state"
    " torchtitan.components.optimizer.optimizer.init_optim_state"
    " deepspeed.runtime.engine.DeepSpeedEngine._configure_optimizer",
    when=IMPORTED,
    purpose="do not count the step that only creates an optimizer's state",
    reason="to a hook it looks like any step",
)
TENSORBOARD = Patch(
    "torch.utils.tensorboard.writer.FileWriter.add_event",
    when=f"{IMPORTED}, on rank 0",
    purpose="show lost steps once",
    reason="the writer has no hooks",
)
TRACKERS = Patch(
    "wandb.init mlflow.start_run mlflow.tracking.fluent.start_run mlflow.tracking.client.MlflowClient.log_param"
    " .log_batch",
    when=IMPORTED,
    purpose="continue the tracker's run",
    reason="a variable alone would join all runs of a process, and MLflow raises if a parameter changes",
)
BUILD_LOCKS = Patch(
    "torch.utils.file_baton.FileBaton.try_acquire .wait .release",
    when=IMPORTED,
    purpose="take over the lock of a build that was interrupted",
    reason="the lock does not say whose it is",
)
EXITS = Patch(
    "os._exit .execv .execve",
    when="below a wrapper script",
    purpose="leave the exit code where the agent reads it",
    reason="these skip all exit handlers",
)
REPLAY_WARNINGS = Patch(
    "warnings.showwarning",
    when="during a replay on a GPU",
    purpose="find kernels that are not deterministic",
    reason="torch tells that only in a warning",
)

# -- after a failure ---------------------------------------------------------------------------------------------------

SANDBOX = Patch(
    "builtins.open io.open os.remove os.unlink os.rmdir os.mkdir os.rename os.replace"
    " torch.serialization._open_zipfile_writer safetensors.torch.serialize_file",
    when="in a restarted worker, until its state is restored",
    purpose="keep the files that the loop has written",
    reason="an audit hook can refuse a call, but not give another file, or skip it",
)
SENDS = Patch(
    "socket.socket.send .sendall .sendto .sendmsg ssl.SSLSocket.send",
    when="in a restarted worker that runs a profiler written in C, until its state is restored",
    purpose="keep repeated code from sending its messages again",
    reason="the profiler has the profile function, which otherwise shows these calls",
)
BREAKPOINTS = Patch(
    "bdb.Bdb.set_trace",
    when="during the warm-up iteration of a resume",
    purpose="skip `breakpoint()`, whose prompt would be hidden with the rest of that iteration's output",
    reason="`sys.breakpointhook` does not cover `pdb.set_trace`",
)
HIDING = Patch(
    "os.stat os.lstat os.listdir os.scandir os.mkdir",
    when="after a restarted worker has failed in its set-up, until its state is restored; in a loader worker, for"
    " the first batch of a stream that is read again",
    purpose="let the set-up run without the checkpoints that the loop has written",
    reason="moving them away would endanger them",
)
LATE_READS = Patch(
    "torch.distributed.checkpoint.filesystem.FileSystemReader.read_data",
    when="in a restarted worker, until its state is restored",
    purpose="put off reading what the restore will overwrite",
    reason="the program chooses its reader and its planner",
)
UNREAD_MEMORY = Patch(
    "torch.Tensor.data_ptr .untyped_storage .numpy .tolist .__dlpack__",
    when="while such a tensor is unread",
    purpose="read it before its memory is used",
    reason="a dispatch mode sees only operators",
)
HEADERS = Patch(
    "torch._inductor.codecache._precompile_header",
    when="on a host that has got compiled CPU kernels, until its first compiled step",
    purpose="do not precompile a header for kernels that are there",
    reason="the setting for that is part of the caches' keys",
)
REPEATS = Patch(
    "os.remove .unlink .mkdir .rename .replace .link .symlink shutil.rmtree",
    when="after a restore",
    purpose="let lost steps create or remove a path again; each path is excused once",
    reason="an audit hook does not see the error",
)

# -- frameworks --------------------------------------------------------------------------------------------------------

ACCELERATE = Patch(
    "accelerate.accelerator.Accelerator.save_state",
    when=IMPORTED,
    purpose="replace the checkpoint of a lost step",
    reason="it refuses before its hooks run",
)
DEEPSPEED = Patch(
    "deepspeed.runtime.engine.DeepSpeedEngine.step deepspeed.ops.adam.cpu_adam.DeepSpeedCPUAdam.__init__ .step",
    when=IMPORTED,
    purpose="count one step for all its parts; follow the state that it keeps in C++",
    reason="its engine has no hooks",
)
LIGHTNING = Patch(
    "lightning.pytorch.callbacks.model_checkpoint.ModelCheckpoint.file_exists"
    " lightning.pytorch.loops.training_epoch_loop._TrainingEpochLoop._broadcast_sigterm_tensor"
    " lightning.pytorch.strategies.strategy._ForwardRedirection.__call__"
    " lightning.fabric.loggers.csv_logs._ExperimentWriter.__init__ .save ._check_log_dir_exists"
    " lightning.fabric.loggers.csv_logs.CSVLogger._get_next_version"
    " lightning.fabric.utilities.throughput.Throughput.update"
    " lightning.fabric.loggers.tensorboard.TensorBoardLogger._get_next_version"
    " lightning.pytorch.loggers.tensorboard.TensorBoardLogger._get_next_version",
    when=f"{IMPORTED}, also as `pytorch_lightning`",
    purpose="continue logs and checkpoints in place; hide the step of a resume; go on without rank 0 in quorum mode",
    reason="callbacks do not reach these",
)
MEGATRON = Patch(
    "megatron.core.tensor_parallel.random.initialize_rng_tracker"
    " megatron.core.optimizer.optimizer.MixedPrecisionOptimizer.step"
    " megatron.core.optimizer.optimizer.ChainedOptimizer.step"
    " megatron.core.distributed.fsdp.mcore_fsdp_adapter.FullyShardedDataParallel.__init__",
    when=IMPORTED,
    purpose="keep its generators; count skipped steps; refuse its own FSDP",
    reason="they have no hooks",
)
TORCHDATA = Patch(
    "torchdata.stateful_dataloader.stateful_dataloader._StatefulSingleProcessDataLoaderIter.__init__"
    " torchdata.stateful_dataloader.stateful_dataloader._StatefulMultiProcessingDataLoaderIter.__init__",
    when=IMPORTED,
    purpose="count skipped batches once",
    reason="it corrects a fault there",
)

# -- quorum mode -------------------------------------------------------------------------------------------------------

ELASTIC_GROUPS = Patch(
    "torch.distributed.distributed_c10d._new_process_group_helper ._tensor_to_object"
    " torch.distributed.rendezvous._rendezvous_handlers",
    when=QUORUM,
    purpose="give the program groups that outlive a replica",
    reason="a registered backend would need another name in the program",
)
BACKENDS = Patch(
    "torch.distributed.distributed_c10d.ProcessGroupGloo .ProcessGroupNCCL .ProcessGroupNCCL2 .ProcessGroupNCCLLazy",
    when=f"{QUORUM}, while a group is made",
    purpose="let torch build such a group in place of its own",
    reason="torch chooses the class by the name of the backend",
)
ELASTIC_DDP = Patch(
    "torch.nn.parallel.distributed.DistributedDataParallel.__init__ ._check_default_group ._register_builtin_comm_hook"
    " ._find_common_rank torch.nn.parallel.distributed._DDPJoinHook.main_hook"
    " torch.distributed.algorithms.join.Join.__enter__ .notify_join_context",
    when=QUORUM,
    purpose="average gradients over the living replicas, also within `join()`",
    reason="the one communication hook belongs to the program",
)
ELASTIC_FILES = Patch(
    "torch.distributed.checkpoint.state_dict_saver._save_state_dict ._ThreadBasedAsyncCheckpointExecutor"
    " ._ProcessBasedAsyncCheckpointExecutor torch.distributed.checkpoint.state_dict_loader._DistWrapper"
    " torch.distributed.checkpoint.utils._DistWrapper.gather_object .scatter_object",
    when=f"{QUORUM}, {IMPORTED}",
    purpose="save only with all replicas, and load without them",
    reason="a planner cannot decide that",
)
