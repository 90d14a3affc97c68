"""Declarations of all the patches that lmres installs in a worker.

``lmres doctor --patches`` displays this table, and the manual lists the optional patches.
"""

from __future__ import annotations

ALWAYS = "always"
DURING_SETUP = "until the first step"
QUORUM = "in quorum mode"
PINNED = "with `workers.code: pinned`"
ON_GPU = "once CUDA is used"
RECORDED = "in the steps whose collectives are recorded"
IMPORTED = "once it is imported"

BOTH_MODES = "both"
AUTO = "auto"
"""The mode of a patch that a worker never has under ``workers.resume: declared``."""

ESSENTIAL = ""
"""The name of a patch that cannot be turned off by itself."""
OPTIONAL = {
    "breakpoints": "A `breakpoint()` in the loop stops a resume at a prompt that cannot be seen.",
    "build_locks": "After an interrupted build of a C++ extension, the next workers can hang on its lock file.",
    "deferred_reads": "A restarted program reads its whole DCP checkpoint, although the snapshot replaces it.",
    "fast_connect": "The ranks can take longer to connect after a restart.",
    "group_timeouts": "A long pause can count as a hang, although the program's own timeout allows it.",
    "leftovers": "A setup that fails on a lock or a working file of a killed worker can end the run.",
    "lightning_loggers": "After a restart, Lightning's loggers can start a new version folder, or a new CSV file.",
    "peer_errors": "When a rank dies, the other ranks get an exception.",
    "pinned_tracebacks": "After an edit, tracebacks show the lines on disk instead of those that run.",
    "precompiled_headers": "A standby's first compiled step on the CPU can take some seconds longer.",
    "repeated_file_ops": "Creating or removing a path again, or removing one from a lost host, can fail.",
    "signal_deferral": "Signal handlers are not wrapped, so a signal to all processes can lose the steps since the"
    " last snapshot.",
    "tensorboard": "TensorBoard gets the data points of repeated steps twice.",
    "trackers": "Each restart starts a new run in W&B or MLflow, unless the program resumes a run itself.",
}
"""What is lost without each optional intervention, by its name in the policy's ``workers.disable``."""

TABLE: list[Patch] = []


class Patch:
    """The declaration of a patch. Creating an instance appends it to ``TABLE``.

    Args:
        targets: The dotted names of the replaced attributes, separated by spaces. A name that starts with a dot belongs
            to the same module or class as the previous name.
        name: A key of ``OPTIONAL``, or ``ESSENTIAL``.
        mode: Under which value of ``workers.resume`` the patch may be installed.
        when: When the patch is installed.
        purpose: What lmres uses the patch for.
        reason: Why a hook cannot be used instead.
    """

    __slots__ = ("mode", "name", "purpose", "reason", "targets", "when")

    def __init__(
        self, targets: str, *, name: str, mode: str = BOTH_MODES, when: str = ALWAYS, purpose: str, reason: str
    ) -> None:
        self.targets: list[str] = []
        for target in targets.split():
            if target.startswith("."):
                previous_owner = self.targets[-1].rpartition(".")[0]
                self.targets.append(previous_owner + target)
            else:
                self.targets.append(target)
        self.name = name
        self.mode = mode
        self.when = when
        self.purpose = purpose
        self.reason = reason
        TABLE.append(self)


# -- every worker ------------------------------------------------------------------------------------------------------

FORWARDS = Patch(
    "torch.nn.modules.module.Module.__call__",
    name=ESSENTIAL,
    purpose="discover the models and the start of each step; record the phase for hang reports",
    reason="a global forward hook slows down every submodule, and `torch.compile` traces it",
)
BACKWARDS = Patch(
    "torch.autograd._engine_run_backward",
    name=ESSENTIAL,
    purpose="record the phase for hang reports; count the steps of a program without an optimizer",
    reason="no hook runs before and after a backward pass",
)
OPTIMIZERS = Patch(
    "torch.optim.optimizer.Optimizer.__init__ .profile_hook_step",
    name=ESSENTIAL,
    purpose="discover the optimizers; finish a snapshot before parameters change; count steps",
    reason="no hook fires when an optimizer is created or a step raises",
)
SCHEDULERS = Patch(
    "torch.optim.lr_scheduler.LRScheduler.__init__ torch.optim.lr_scheduler.ReduceLROnPlateau.__init__",
    name=ESSENTIAL,
    when=DURING_SETUP,
    purpose="discover learning rate schedulers and their initial settings",
    reason="schedulers have no hooks",
)
SCALERS = Patch(
    "torch.amp.grad_scaler.GradScaler.__init__",
    name=ESSENTIAL,
    purpose="discover gradient scalers",
    reason="gradient scalers have no hooks",
)
LOADERS = Patch(
    "torch.utils.data.dataloader._BaseDataLoaderIter.__init__ ._next_index .__next__"
    " torch.utils.data.dataloader.DataLoader.__iter__",
    name=ESSENTIAL,
    purpose="track the position of each data loader; record waits for input",
    reason="data loaders have no hooks and do not expose their state",
)
TORCH_CHECKPOINTS = Patch(
    "torch.serialization._open_zipfile_writer ._open_file_like",
    name=ESSENTIAL,
    purpose="detect the program's own checkpoints; let a save finish before a restart",
    reason="`torch.save` and `torch.load` have no hooks",
)
COLLECTIVE_WAITS = Patch(
    "torch.distributed.Work.wait torch.distributed._broadcast_coalesced",
    name=ESSENTIAL,
    when=RECORDED,
    purpose="distinguish a waiting rank from a hung or slow rank",
    reason="the dispatcher shows when a collective starts, but not which ranks wait for it",
)
NEW_GROUPS = Patch(
    "torch.distributed.init_process_group .new_group ._verify_params_across_processes"
    " torch.distributed.distributed_c10d.init_process_group .new_group",
    name=ESSENTIAL,
    when=DURING_SETUP,
    purpose="record that a rank is waiting for the setup of other ranks",
    reason="these functions block on the store or in C++",
)
GROUP_TIMEOUTS = Patch(
    "torch.distributed.distributed_c10d._check_valid_timeout ._set_pg_timeout .set_timeout"
    " torch.distributed.set_timeout",
    name="group_timeouts",
    purpose="wait for a busy worker at least as long as the program's own timeout",
    reason="a process group does not tell whether the program has chosen its timeout",
)
PEER_ERRORS = Patch(
    "torch.distributed.c10d_logger._get_msg_dict",
    name="peer_errors",
    purpose="withhold the error about a lost peer while a recovery is coming; torch calls it only after an error",
    reason="no hook fires when a collective raises",
)
GROUP_STORE = Patch(
    "torch.distributed.rendezvous._create_c10d_store",
    name="fast_connect",
    when=DURING_SETUP,
    purpose="connect as soon as rank 0 listens",
    reason="torch waits half a second or more between connection attempts",
)
MASTER_PORT = Patch(
    "torch.distributed.TCPStore.__init__",
    name=ESSENTIAL,
    when="under `lmres run`, if the command has a master port",
    purpose="redirect a store that the program opens on that port to rank 0",
    reason="the lmres store occupies the port, and rank 0 may move to another host",
)
FILE_STORE = Patch(
    "torch.distributed.rendezvous.FileStore",
    name=ESSENTIAL,
    when="in a restarted worker",
    purpose="give each generation its own file for `init_method=file://`",
    reason="the old file still contains the addresses of the stopped workers",
)
SETUP_READS = Patch(
    "builtins.open io.open",
    name=ESSENTIAL,
    mode=AUTO,
    when=DURING_SETUP,
    purpose="under `lmres run --checkpoints` without `--id`: record the files that the setup reads",
    reason="an audit hook cannot be removed, and would slow every step",
)
_PATH_FUNCTIONS = (
    "builtins.open io.open os.open .stat .lstat .access .listdir .scandir .mkdir .link .symlink .rename .replace"
    " _posixshmem.shm_open"
)
SETUP_PATHS = Patch(
    _PATH_FUNCTIONS,
    name="leftovers",
    mode=AUTO,
    when=DURING_SETUP,
    purpose="record which paths the setup finds missing, so that a failed setup can be retried with the same answers",
    reason="an audit hook sees neither `stat` nor the result of a call",
)
DESTROY_GROUPS = Patch(
    "torch.distributed.destroy_process_group torch.distributed.distributed_c10d.destroy_process_group",
    name=ESSENTIAL,
    purpose="record the wait; let gloo's threads finish, so that the process does not hang at exit",
    reason="no hook fires after a process group is destroyed",
)
TRACERS = Patch(
    "sys.settrace .gettrace",
    name=ESSENTIAL,
    mode=AUTO,
    when="during a resume, and between a step and the next iteration if a snapshot is due or the mode is quorum",
    purpose="let a debugger or `coverage` attach and detach while `lmres` traces",
    reason="a thread has only one trace function",
)
CRASHES = Patch(
    "sys.excepthook",
    name=ESSENTIAL,
    purpose="report an uncaught exception to the agent, then call the previous hook",
    reason="this is Python's standard hook for uncaught exceptions",
)

# -- the job's own version of the code ---------------------------------------------------------------------------------

PINNED_MODULES = Patch(
    "importlib.machinery.SourceFileLoader.get_code .get_data importlib.machinery.PathFinder.find_spec",
    name=ESSENTIAL,
    when=PINNED,
    purpose="import the program's modules from the job's copies",
    reason="an import finder does not see a module that is loaded by its path",
)
PINNED_SCRIPT = Patch(
    "runpy._run_module_as_main",
    name=ESSENTIAL,
    when=f"{PINNED}, at startup, if the main script has changed on the disk",
    purpose="run the job's copy of the script",
    reason="the interpreter opens the script in C",
)
PINNED_FILES = Patch(
    "builtins.open io.open .open_code os.rename .replace .remove .unlink",
    name=ESSENTIAL,
    when=f"{PINNED}, {DURING_SETUP}; afterwards only if the job keeps a configuration file",
    purpose="give the setup the job's copies of configuration files; notice the files that the program writes or polls",
    reason="an audit hook cannot redirect a call, and would slow every step",
)
STORED_WRAPPERS = Patch(
    "bz2._builtin_open tarfile.bltn_open tokenize._builtin_open numpy.lib._datasource._open"
    " pathlib._NormalAccessor.open .rename .replace .unlink",
    name=ESSENTIAL,
    when="if the setup or the fork server imports the module",
    purpose="a side effect: the module keeps a reference to a patched function (`pathlib` only in Python 3.10)",
    reason="a program may read its configuration before it imports these modules",
)
PINNED_LISTINGS = Patch(
    "os.stat .lstat .listdir .scandir",
    name=ESSENTIAL,
    when=DURING_SETUP,
    purpose="with `workers.code: pinned`: show a restarted setup the pinned files as they were, and hide modules that"
    " were added",
    reason="these functions have no hooks",
)
PINNED_LINES = Patch(
    "linecache.updatecache sys.excepthook .__excepthook__ threading.excepthook .__excepthook__",
    name="pinned_tracebacks",
    when=f"{PINNED}; the hooks only before Python 3.13",
    purpose="show the lines of the running version in tracebacks and in `inspect`",
    reason="Python asks a module's loader for the source only if the file is missing",
)
PRINTED_LINES = Patch(
    "io.open",
    name="pinned_tracebacks",
    when=f"{PINNED}, before Python 3.13, while the interpreter prints a traceback",
    purpose="show the lines of the running version",
    reason="the interpreter does not use `linecache`",
)
PINNED_CHILDREN = Patch(
    "multiprocessing.util.spawnv_passfds",
    name=ESSENTIAL,
    when=f"{PINNED}, {IMPORTED}",
    purpose="give spawned processes, such as data loader workers, the job's copies",
    reason="an environment variable would reach all other child processes too",
)

# -- only where the program uses them ----------------------------------------------------------------------------------

IMPORTS = Patch(
    "builtins.__import__",
    name=ESSENTIAL,
    mode=AUTO,
    when=DURING_SETUP,
    purpose="after a warm start, check that the program sets the environment variables with which its modules were"
    " pre-imported",
    reason="no hook fires when an already loaded module is imported",
)
COMPILER = Patch(
    "torch._dynamo.trace_rules.check_file",
    name=ESSENTIAL,
    when=f"{IMPORTED}, in older versions of torch",
    purpose="prevent `torch.compile` from compiling `lmres` functions",
    reason="in these versions, a call from traced code into a package on the skip list causes a graph break",
)
SKIPPED_STEPS = Patch(
    "torch.amp.grad_scaler.GradScaler.step",
    name=ESSENTIAL,
    when="once an enabled scaler exists, or with `lmres.enable`",
    purpose="count a step that the scaler skips",
    reason="optimizer hooks do not run for a skipped step",
)
INHERITED_STEPS = Patch(
    "torch.optim.Optimizer.step",
    name=ESSENTIAL,
    when="in the base classes of a custom optimizer, and in optimizer classes that an import already used",
    purpose="detect a step that is called through `super()`",
    reason="torch adds its hooks only to the class that is instantiated",
)
PERSISTENT_WORKERS = Patch(
    "torch.utils.data.dataloader._BaseDataLoaderIter._reset",
    name=ESSENTIAL,
    when="once a loader has persistent workers",
    purpose="detect the start of the loader's next pass",
    reason="the loader reuses its iterator",
)
FETCHERS = Patch(
    "torch.utils.data._utils.fetch._MapDatasetFetcher.fetch"
    " torch.utils.data._utils.fetch._IterableDatasetFetcher.fetch multiprocessing.sharedctypes.Synchronized.value",
    name=ESSENTIAL,
    when="in a loader's worker",
    purpose="send that worker's state, and its changes to shared values, back with a batch",
    reason="`worker_init_fn` runs only once",
)
LOADER_PROCESSES = Patch(
    "multiprocessing.process.BaseProcess.start multiprocessing.spawn.get_preparation_data",
    name="signal_deferral",
    purpose="let a loader's workers survive a signal to all processes of the job",
    reason="a worker may start threads before `worker_init_fn` runs",
)
LOADER_THREADS = Patch(
    "threading.Thread.start",
    name="signal_deferral",
    when="in a loader's workers",
    purpose="block the job's signals again after the start of a subprocess, so that no new thread receives them",
    reason="before Python 3.12, the start of a thread has no audit event",
)
FORK_SERVER = Patch(
    "multiprocessing.forkserver.ForkServer.ensure_running",
    name="signal_deferral",
    when=IMPORTED,
    purpose="let the fork server, and so a loader's workers, survive a signal to all processes of the job",
    reason="the program may replace the list of modules that the server preloads",
)
CUDA_GRAPHS = Patch(
    "torch.cuda.graphs.CUDAGraph.capture_begin .capture_end .replay",
    name=ESSENTIAL,
    when=ON_GPU,
    purpose="avoid device calls during CUDA graph capture; observe the forwards, losses and steps in graph replays",
    reason="not all supported torch versions have CUDA graph hooks",
)
CUDA_STREAMS = Patch(
    "torch.cuda.streams.Stream.wait_event",
    name=ESSENTIAL,
    when=f"{ON_GPU}, {RECORDED}",
    purpose="distinguish a slow GPU from a waiting GPU",
    reason="streams have no hooks",
)
LIBRARY_CHECKPOINTS = Patch(
    "torch.distributed.checkpoint.save .async_save .save_state_dict .load .load_state_dict"
    " torch.distributed.checkpoint.state_dict_saver.save .async_save .save_state_dict"
    " torch.distributed.checkpoint.state_dict_loader.load .load_state_dict"
    " safetensors.torch.save_file .save_model .load_file .load_model"
    " transformers.modeling_utils.PreTrainedModel.save_pretrained",
    name=ESSENTIAL,
    when=IMPORTED,
    purpose="detect the program's own checkpoints; let a save finish before a restart",
    reason="these functions have no hooks",
)
STATE_INIT_STEPS = Patch(
    "torch.distributed.checkpoint.state_dict._init_optim_state"
    " torchtitan.components.optimizer.optimizer.init_optim_state"
    " deepspeed.runtime.engine.DeepSpeedEngine._configure_optimizer",
    name=ESSENTIAL,
    when=IMPORTED,
    purpose="do not count the step that only creates an optimizer's state",
    reason="a hook cannot distinguish it from a training step",
)
TENSORBOARD = Patch(
    "torch.utils.tensorboard.writer.FileWriter.add_event",
    name="tensorboard",
    mode=AUTO,
    when=f"{IMPORTED}, on rank 0",
    purpose="avoid duplicate data points for steps that are repeated after a restart",
    reason="the writer has no hooks",
)
TRACKERS = Patch(
    "wandb.init mlflow.start_run mlflow.tracking.fluent.start_run mlflow.tracking.client.MlflowClient.log_param"
    " .log_batch",
    name="trackers",
    mode=AUTO,
    when=IMPORTED,
    purpose="resume the experiment tracker's run after a restart",
    reason="an environment variable would merge all runs of a process, and MLflow raises if a parameter changes",
)
BUILD_LOCKS = Patch(
    "torch.utils.file_baton.FileBaton.try_acquire .wait .release",
    name="build_locks",
    when=IMPORTED,
    purpose="take over the lock of a build that was interrupted",
    reason="the lock file does not identify its owner",
)
EXITS = Patch(
    "os._exit .execv .execve",
    name=ESSENTIAL,
    when="if a wrapper script starts the program",
    purpose="record the exit code for the agent",
    reason="these functions skip all exit handlers",
)
REPLAY_WARNINGS = Patch(
    "warnings.showwarning",
    name=ESSENTIAL,
    when="during a replay on a GPU",
    purpose="detect nondeterministic kernels",
    reason="torch reports them only through a warning",
)

# -- a program that calls ``Session.restore`` --------------------------------------------------------------------------

REGISTERED_LOADERS = Patch(
    "torch.utils.data.dataloader.DataLoader.__iter__ torchdata.stateful_dataloader.StatefulDataLoader.__iter__",
    name=ESSENTIAL,
    when="after `session.restore`, if a data loader is registered",
    purpose="continue the pass of a registered data loader, without drawing random numbers",
    reason="data loaders have no hooks",
)
WEIGHT_LOADS = Patch(
    "torch.nn.Module.load_state_dict",
    name=ESSENTIAL,
    when="after `session.restore`",
    purpose="take the snapshot of the last step before the program loads other weights",
    reason="a hook would be copied and pickled with the model",
)

# -- after a failure ---------------------------------------------------------------------------------------------------

SANDBOX = Patch(
    "builtins.open io.open os.remove os.unlink os.rmdir os.mkdir tarfile.bltn_open",
    name=ESSENTIAL,
    mode=AUTO,
    when="in a restarted worker, until its state is restored",
    purpose="keep rerun code from changing files, and a returning replica from deleting those of the others",
    reason="an audit hook can reject a call, but cannot redirect or skip it",
)
SETUP_COMMANDS = Patch(
    "os.system subprocess.Popen.wait",
    name=ESSENTIAL,
    when="in a restarted worker, until the end of its setup",
    purpose="see which outputs a command has destroyed, and release the others",
    reason="no audit event marks the end of a command",
)
SOCKET_SENDS = Patch(
    "socket.socket.send .sendall .sendto .sendmsg ssl.SSLSocket.send",
    name=ESSENTIAL,
    mode=AUTO,
    when="in a restarted worker that runs a profiler written in C, until its state is restored",
    purpose="prevent rerun code from sending its messages again",
    reason="the profiler occupies the profile function, which normally intercepts these calls",
)
BREAKPOINTS = Patch(
    "bdb.Bdb.set_trace",
    name="breakpoints",
    mode=AUTO,
    when="during the warm-up iteration of a resume",
    purpose="skip `breakpoint()`, whose prompt would be hidden with the rest of that iteration's output",
    reason="`sys.breakpointhook` does not cover `pdb.set_trace`",
)
HIDDEN_OUTPUTS = Patch(
    _PATH_FUNCTIONS,
    name=ESSENTIAL,
    mode=AUTO,
    when="in a restarted worker, until its state is restored; in a loader worker, for the first batch of a stream"
    " that is reread",
    purpose="hide what this run has left on the disk from a setup that has failed",
    reason="moving the files away would risk losing them",
)
DEFERRED_READS = Patch(
    "torch.distributed.checkpoint.filesystem.FileSystemReader.read_data",
    name="deferred_reads",
    mode=AUTO,
    when="in a restarted worker, until its state is restored",
    purpose="defer reading checkpoint tensors that the restore will overwrite",
    reason="the program chooses its reader and its planner",
)
DEFERRED_MEMORY_ACCESS = Patch(
    "torch.Tensor.data_ptr .untyped_storage .numpy .tolist .__dlpack__",
    name="deferred_reads",
    mode=AUTO,
    when="while a tensor's checkpoint read is deferred",
    purpose="load the tensor before its memory is accessed",
    reason="a dispatch mode sees only operators",
)
PRECOMPILED_HEADERS = Patch(
    "torch._inductor.codecache._precompile_header",
    name="precompiled_headers",
    when="on a host that received compiled CPU kernels, until its first compiled step",
    purpose="skip header precompilation for kernels that are already built",
    reason="torch's setting for this is part of the cache keys",
)
REPEATED_FILE_OPS = Patch(
    "os.remove .unlink .mkdir .rename .replace .link .symlink .rmdir shutil.rmtree .move pathlib.Path.unlink",
    name="repeated_file_ops",
    mode=AUTO,
    when="after a restore",
    purpose="let the program create a path that a lost step has created, and delete or rename a path that is gone."
    " Delete a checkpoint's links in earlier output folders with it",
    reason="an audit hook does not see the error",
)
REUSED_NAMES = Patch(
    "builtins.open io.open os.rename .replace torch.serialization._open_zipfile_writer"
    " safetensors.torch.serialize_file",
    name=ESSENTIAL,
    mode=AUTO,
    when="after a change in the number of ranks has lowered a step counter",
    purpose="keep a numbered file from before that change, when the program writes its name again",
    reason="an audit hook would slow down every step, and does not see a save from C code",
)

# -- frameworks --------------------------------------------------------------------------------------------------------

ACCELERATE = Patch(
    "accelerate.accelerator.Accelerator.save_state",
    name=ESSENTIAL,
    when=IMPORTED,
    purpose="overwrite a checkpoint from a step that was rolled back",
    reason="`save_state` rejects an existing directory before its hooks run",
)
DEEPSPEED = Patch(
    "deepspeed.runtime.engine.DeepSpeedEngine.step deepspeed.ops.adam.cpu_adam.DeepSpeedCPUAdam.__init__ .step",
    name=ESSENTIAL,
    when=IMPORTED,
    purpose="count each engine step once; track the optimizer state that DeepSpeed keeps in C++",
    reason="the DeepSpeed engine has no hooks",
)
LIGHTNING = Patch(
    "lightning.pytorch.callbacks.model_checkpoint.ModelCheckpoint.file_exists"
    " lightning.pytorch.loops.training_epoch_loop._TrainingEpochLoop._broadcast_sigterm_tensor"
    " lightning.pytorch.strategies.strategy._ForwardRedirection.__call__"
    " lightning.fabric.utilities.throughput.Throughput.update",
    name=ESSENTIAL,
    when=f"{IMPORTED}, also as `pytorch_lightning`",
    purpose="continue existing checkpoints; hide a resume's warm-up step; run without rank 0 in quorum mode",
    reason="Lightning callbacks cannot intercept these methods",
)
LIGHTNING_LOGGERS = Patch(
    "lightning.fabric.loggers.csv_logs._ExperimentWriter.__init__ .save ._check_log_dir_exists"
    " lightning.fabric.loggers.csv_logs.CSVLogger._get_next_version"
    " lightning.fabric.loggers.tensorboard.TensorBoardLogger._get_next_version"
    " lightning.pytorch.loggers.tensorboard.TensorBoardLogger._get_next_version",
    name="lightning_loggers",
    when=f"{IMPORTED}, also as `pytorch_lightning`",
    purpose="continue existing logs",
    reason="Lightning callbacks cannot intercept these methods",
)
MEGATRON = Patch(
    "megatron.core.tensor_parallel.random.initialize_rng_tracker"
    " megatron.core.optimizer.optimizer.MixedPrecisionOptimizer.step"
    " megatron.core.optimizer.optimizer.ChainedOptimizer.step"
    " megatron.core.distributed.fsdp.mcore_fsdp_adapter.FullyShardedDataParallel.__init__",
    name=ESSENTIAL,
    when=IMPORTED,
    purpose="capture Megatron's RNG states; count skipped steps; detect Megatron's own FSDP, which is unsupported",
    reason="these functions have no hooks",
)
ZERO_OVERLAP = Patch(
    "torch.distributed.optim.zero_redundancy_optimizer.ZeroRedundancyOptimizer.__init__",
    name=ESSENTIAL,
    when=IMPORTED,
    purpose="detect `overlap_with_ddp=True`, which is unsupported",
    reason="with this setting the program never calls `step`, so no optimizer hook runs",
)
TORCHDATA = Patch(
    "torchdata.stateful_dataloader.stateful_dataloader._StatefulSingleProcessDataLoaderIter.__init__"
    " torchdata.stateful_dataloader.stateful_dataloader._StatefulMultiProcessingDataLoaderIter.__init__",
    name=ESSENTIAL,
    when=IMPORTED,
    purpose="count skipped batches once",
    reason="this works around a bug in torchdata",
)

# -- quorum mode -------------------------------------------------------------------------------------------------------

ELASTIC_GROUPS = Patch(
    "torch.distributed.distributed_c10d._new_process_group_helper ._tensor_to_object"
    " torch.distributed.rendezvous._rendezvous_handlers",
    name=ESSENTIAL,
    mode=AUTO,
    when=QUORUM,
    purpose="provide process groups that survive the loss of a replica",
    reason="a registered backend would require a different backend name in the program",
)
BACKENDS = Patch(
    "torch.distributed.distributed_c10d.ProcessGroupGloo .ProcessGroupNCCL .ProcessGroupNCCL2 .ProcessGroupNCCLLazy",
    name=ESSENTIAL,
    mode=AUTO,
    when=f"{QUORUM}, while a process group is created",
    purpose="make torch create a fault-tolerant process group instead of its built-in one",
    reason="torch chooses the class by the name of the backend",
)
ELASTIC_DDP = Patch(
    "torch.nn.parallel.distributed.DistributedDataParallel.__init__ ._check_default_group ._register_builtin_comm_hook"
    " ._find_common_rank torch.nn.parallel.distributed._DDPJoinHook.main_hook"
    " torch.distributed.algorithms.join.Join.__enter__ .notify_join_context",
    name=ESSENTIAL,
    mode=AUTO,
    when=QUORUM,
    purpose="average gradients over the live replicas, including inside `join()`",
    reason="DDP allows only one communication hook, which is left to the program",
)
ELASTIC_CHECKPOINTS = Patch(
    "torch.distributed.checkpoint.state_dict_saver._save_state_dict ._ThreadBasedAsyncCheckpointExecutor"
    " ._ProcessBasedAsyncCheckpointExecutor torch.distributed.checkpoint.state_dict_loader._DistWrapper"
    " torch.distributed.checkpoint.utils._DistWrapper.gather_object .scatter_object",
    name=ESSENTIAL,
    mode=AUTO,
    when=f"{QUORUM}, {IMPORTED}",
    purpose="save only when all replicas are present; load independently of other replicas",
    reason="a checkpoint planner cannot control this",
)
ELASTIC_FILES = Patch(
    "builtins.open io.open",
    name=ESSENTIAL,
    mode=AUTO,
    when=QUORUM,
    purpose="notice that a collective follows the writing of a file, and so may serve as a barrier",
    reason="an audit hook would slow every step",
)
