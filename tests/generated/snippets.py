"""The pieces of ordinary training code that ``source`` combines, by axis and choice.

``$name`` is a variable that lasts as long as the training. It becomes a global, a local, a closure's variable or an
attribute, depending on the program's structure. ``weight`` is the relative frequency of a choice.
"""

import re
from dataclasses import dataclass, replace

_LAYERS = {
    **dict.fromkeys(("datasets", "pandas", "scipy", "sklearn"), "libraries"),
    "torchmetrics": "frameworks",  # it would import the torchvision of the libraries, which needs a CUDA build of torch
    "wandb": "trackers",
}


@dataclass(frozen=True, kw_only=True)
class Snippet:
    """The code that one choice adds to each place of the program."""

    weight: float = 1
    definitions: str = ""
    """Classes and functions of the module."""
    setup: str = ""
    step: str = ""
    epoch: str = ""
    end: str = ""
    value: str = ""
    """An expression: the batches of an epoch, the number that a state contributes, or the output folder."""
    save: str = "None"
    """An expression for a complete checkpoint, which ``load`` gets as ``part``."""
    load: str = ""
    wrapper: str = ""
    """A shell script that torchrun starts instead of the program."""
    added: str = ""
    """The object that a program with the two calls registers, in place of ``save`` and ``load``."""
    flush: str = ""
    """What such a program does before ``end_step``."""
    policy: str = ""
    """A line that the policy needs."""

    @property
    def layer(self) -> str:
        """The layer of ``tests/environments.py`` that has what the definitions import, or an empty name."""
        imported = re.findall(r"^\s*import (\w+)", self.definitions, re.MULTILINE)
        return next((_LAYERS[name] for name in imported if name in _LAYERS), "")


FOLDERS = {
    "exist_ok": Snippet(weight=5, setup="os.makedirs($out, exist_ok=True)"),
    "rmtree": Snippet(weight=2, setup="shutil.rmtree($out, ignore_errors=True)\nos.makedirs($out)"),
    "shell_rm": Snippet(weight=2, setup='os.system(f"rm -rf {$out} && mkdir -p {$out}")'),
    "remove_files": Snippet(
        setup="""
        os.makedirs($out, exist_ok=True)
        for stale in Path($out).iterdir():
            if not stale.is_dir():
                stale.unlink()
        """
    ),
    "find_delete": Snippet(
        setup="""
        os.makedirs($out, exist_ok=True)
        subprocess.run(["find", $out, "-name", "*.pt", "-delete", "-o", "-name", "*.json", "-delete"], check=True)
        """
    ),
    "refuse": Snippet(
        setup="""
        if os.path.isdir($out) and os.listdir($out):
            raise SystemExit(f"{$out} is not empty")
        os.makedirs($out, exist_ok=True)
        """
    ),
    "backup": Snippet(
        weight=0.5,
        setup="""
        if os.path.exists($out):
            shutil.rmtree($out + ".old", ignore_errors=True)
            os.rename($out, $out + ".old")
        os.makedirs($out)
        """,
    ),
    "dated": Snippet(value='f"runs/{datetime.datetime.now():%Y%m%d-%H%M%S-%f}"', setup="os.makedirs($out)"),
    "numbered": Snippet(value="""f"runs/exp{len(glob.glob('runs/exp*')):02d}\"""", setup="os.makedirs($out)"),
    "wrapper_rm": Snippet(weight=0.5, wrapper="rm -rf out\nmkdir out\npython -u train.py"),
    "wrapper_tee": Snippet(weight=0.3, wrapper="mkdir -p out\npython -u train.py | tee out/console.log"),
}
"""What rank 0 does to the output folder in the setup."""

_DATASET = """
class Samples(torch.utils.data.Dataset):
    def __init__(self, table, noise=0.0):
        self.table = table
        self.noise = noise

    def __len__(self):
        return len(self.table)

    def __getitem__(self, index):
        x = self.table[index, :-1]
        if self.noise:
            x = x + self.noise * torch.randn(x.shape)
        return index, x, self.table[index, -1:]
"""
_PACKED = """
class Packed(torch.utils.data.IterableDataset):
    def __init__(self, table):
        self.table = table
        self.document = RANK
        self.pending = []

    def state_dict(self):
        return {STATE}

    def load_state_dict(self, state):
        vars(self).update(copy.deepcopy(state))

    def __iter__(self):
        while True:
            while len(self.pending) < BATCH:
                self.pending += [(7 * self.document + k) % len(self.table) for k in range(1 + self.document % 5)]
                self.document += WORLD
            ids, self.pending = self.pending[:BATCH], self.pending[BATCH:]
            yield make_batch(self.table, ids)
"""
_PACKED_SETUP = "$stream = iter(torch.utils.data.DataLoader(Packed($table), batch_size=None))"
_SAMPLER = "$sampler = torch.utils.data.DistributedSampler(Samples($table), WORLD, RANK, seed=SEED)\n"

DATA = {
    "random_ids": Snippet(value="(make_batch($table, torch.randint(len($table), (BATCH,))) for _ in range(STEPS))"),
    "randperm": Snippet(
        value="[make_batch($table, ids) for ids in torch.randperm(len($table))[: STEPS * BATCH].split(BATCH)]"
    ),
    "shuffled_list": Snippet(
        setup="$order = list(range(RANK, len($table), WORLD))",
        epoch="random.shuffle($order)",
        value="(make_batch($table, $order[at : at + BATCH]) for at in range(0, len($order), BATCH))",
        save="$order",
        load="$order = part",
    ),
    "numpy_generator": Snippet(
        setup="$rng = np.random.default_rng(SEED + RANK)",
        value="(make_batch($table, $rng.choice(len($table), BATCH)) for _ in range(STEPS))",
        save="$rng.bit_generator.state",
        added="$rng",
        load="$rng.bit_generator.state = part",
    ),
    "shuffling_loader": Snippet(
        weight=2,
        definitions=_DATASET,
        setup="""
        $shard = torch.utils.data.Subset(Samples($table, noise=0.1), range(RANK, len($table), WORLD))
        $loader = torch.utils.data.DataLoader($shard, BATCH, shuffle=True)
        """,
        value="$loader",
        added="$loader",
    ),
    "sampler": Snippet(
        weight=2,
        definitions=_DATASET,
        setup=_SAMPLER + "$loader = torch.utils.data.DataLoader(Samples($table), BATCH, sampler=$sampler)",
        epoch="$sampler.set_epoch(epoch)",
        value="$loader",
        added="$loader",
    ),
    "loader_worker": Snippet(
        definitions=_DATASET,
        setup=_SAMPLER
        + "$loader = torch.utils.data.DataLoader(Samples($table, 0.1), BATCH, sampler=$sampler, num_workers=1)",
        epoch="$sampler.set_epoch(epoch)",
        value="$loader",
        added="$loader",
    ),
    "shuffle_buffer": Snippet(
        definitions="""
        class Shuffled(torch.utils.data.IterableDataset):
            def __init__(self, table):
                self.table = table

            def __iter__(self):
                rng = random.Random(SEED)
                buffer = []
                for index in itertools.cycle(range(RANK, len(self.table), WORLD)):
                    buffer.append(index)
                    if len(buffer) > 12:
                        chosen = buffer.pop(rng.randrange(len(buffer)))
                        yield chosen, self.table[chosen, :-1], self.table[chosen, -1:]
        """,
        setup="$stream = iter(torch.utils.data.DataLoader(Shuffled($table), BATCH))",
    ),
    "file_reader": Snippet(
        definitions="""
        def read_batches(path):
            rows = []
            while True:
                with open(path) as file:
                    for number, line in enumerate(file):
                        if number % WORLD == RANK and number % 7:
                            rows.append([number, *map(float, line.split(","))])
                        if len(rows) == BATCH:
                            block = torch.tensor(rows)
                            rows = []
                            yield block[:, 0].long(), block[:, 1:-1], block[:, -1:]
        """,
        setup="$stream = read_batches(DATA)",
    ),
    "prefetch_thread": Snippet(
        weight=0.7,
        definitions="""
        def produce(table, ready):
            rng = np.random.default_rng(SEED + RANK)
            while True:
                ready.put(make_batch(table, rng.choice(len(table), BATCH)))


        def consume(ready):
            while True:
                yield ready.get()
        """,
        setup="""
        $ready = queue.Queue(3)
        threading.Thread(target=produce, args=($table, $ready), daemon=True).start()
        $stream = consume($ready)
        """,
    ),
    "stateful_dataset": Snippet(
        weight=0.7,
        definitions=_PACKED.replace("STATE", '"document": self.document, "pending": list(self.pending)'),
        setup=_PACKED_SETUP,
    ),
    "state_omits_pending": Snippet(
        weight=0.7, definitions=_PACKED.replace("STATE", '"document": self.document'), setup=_PACKED_SETUP
    ),
}
"""A source with a ``value`` starts again in each epoch, after its ``epoch`` code. The others set up an endless
``$stream``."""

STATES = {
    "number": Snippet(
        weight=3,
        setup="$average = 0.0",
        step="$average = 0.9 * $average + 0.1 * value",
        value="$average",
        save="$average",
        load="$average = part",
    ),
    "object": Snippet(
        weight=3,
        definitions="""
        class Meter:
            def __init__(self):
                self.window = collections.deque(maxlen=15)
                self.count = 0

            def add(self, value):
                self.window.append(value)
                self.count += 1
        """,
        setup="$meter = Meter()",
        step="$meter.add(value)",
        value="sum($meter.window) / 15 + $meter.count / 100",
        save="vars($meter)",
        added="$meter",
        load="vars($meter).update(part)",
    ),
    "closure": Snippet(
        weight=2,
        definitions="""
        def make_tracker(total=0.0):
            def track(value=0.0):
                nonlocal total
                total += value
                return total

            return track
        """,
        setup="$track = make_tracker()",
        step="$track(value)",
        value="$track() / 50",
        save="$track()",
        load="$track = make_tracker(part)",
    ),
    "global_counter": Snippet(
        weight=2,
        definitions="SEEN = collections.Counter()",
        step="SEEN.update(ids.tolist())",
        value="sum(count * count for count in SEEN.values()) / 1000",
        save="dict(SEEN)",
        added="SEEN",
        load="SEEN.update(part)",
    ),
    "class_attribute": Snippet(
        definitions="class Statistics:\n    losses = []",
        step="Statistics.losses.append(value)",
        value="sum(Statistics.losses) / 50",
        save="Statistics.losses",
        added="Statistics.losses",
        load="Statistics.losses = part",
    ),
    "heap": Snippet(
        setup="$hardest = [(0.0, 0)] * 8",
        step="heapq.heappushpop($hardest, (value, $step))",
        value="sum(loss for loss, _ in $hardest) / 8",
        save="$hardest",
        added="$hardest",
        load="$hardest = part",
    ),
    "average_model": Snippet(
        weight=2,
        setup="$shadow = copy.deepcopy($net).requires_grad_(False)",
        step="""
        for mean, weight in zip($shadow.parameters(), $net.parameters()):
            mean.lerp_(weight.detach(), 0.1)
        """,
        value="$shadow[0].weight.abs().mean().item()",
        save="$shadow.state_dict()",
        added="$shadow",
        load="$shadow.load_state_dict(part)",
    ),
    "tensor": Snippet(
        weight=2,
        setup="$sample_losses = torch.zeros(1000)",
        step="$sample_losses[ids] += value",
        value="$sample_losses.sum().item() / 200",
        save="$sample_losses",
        added="$sample_losses",
        load="$sample_losses = part",
    ),
    "package_global": Snippet(
        definitions="import curriculum",
        step="curriculum.report(value)",
        value="curriculum.difficulty()",
        save="curriculum.state_dict()",
        added="curriculum",
        load="curriculum.load_state_dict(part)",
    ),
    "large_buffer": Snippet(
        weight=0.5,
        setup="$replay = collections.deque(((k, 0.0) for k in range(70_000)), maxlen=100_000)",
        step="$replay.append(($step, value))",
        value="sum(loss for _, loss in itertools.islice(reversed($replay), 100)) / 50",
        save="$replay",
        added="$replay",
        load="$replay = part",
    ),
    "large_array": Snippet(
        weight=0.7,
        setup='$priorities = np.zeros(6_000_000, dtype="float32")',
        step="$priorities[$step * 7919] = value",
        value="float($priorities[::7919].sum()) / 50",
        save="$priorities",
        added="$priorities",
        load="$priorities = part",
    ),
    "large_dict": Snippet(
        weight=0.7,
        setup='$documents = {f"doc{k}": 0.0 for k in range(30_000)}',
        step='$documents[f"doc{$step * 499}"] = value',
        value='sum($documents[f"doc{k}"] for k in range(0, 30_000, 499)) / 50',
        save="$documents",
        added="$documents",
        load="$documents = part",
    ),
}
"""State besides the model. Each step changes it, and its ``value`` is printed and may scale the inputs."""

_BACKWARD = """
loss = F.mse_loss($model(x), y)
loss.backward()
faults.point("backward", $step)
"""
_ADAM = "$optimizer = torch.optim.AdamW($net.parameters(), 0.03)\n"

UPDATES = {
    "plain": Snippet(weight=3, setup=_ADAM, step=f"$optimizer.zero_grad(){_BACKWARD}$optimizer.step()"),
    "scheduler": Snippet(
        weight=2,
        setup=_ADAM + "$scheduler = torch.optim.lr_scheduler.CosineAnnealingLR($optimizer, EPOCHS * STEPS)",
        step=_BACKWARD
        + "nn.utils.clip_grad_norm_($net.parameters(), 1.0)\n"
        + "$optimizer.step()\n$scheduler.step()\n$optimizer.zero_grad()",
        save="$scheduler.state_dict()",
        load="$scheduler.load_state_dict(part)",
    ),
    "plateau": Snippet(
        setup=_ADAM + "$scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau($optimizer, factor=0.5, patience=0)",
        step=f"$optimizer.zero_grad(){_BACKWARD}$optimizer.step()",
        epoch="$scheduler.step(score)",
        save="$scheduler.state_dict()",
        load="$scheduler.load_state_dict(part)",
    ),
    "manual_rate": Snippet(
        weight=2,
        setup="$optimizer = torch.optim.SGD($net.parameters(), 0.05, momentum=0.9)",
        step='for group in $optimizer.param_groups:\n    group["lr"] = 0.05 * min(1, ($step + 1) / 8) * 0.98**$step'
        + f"{_BACKWARD}$optimizer.step()\n$optimizer.zero_grad(set_to_none=False)",
    ),
    "micro_batches": Snippet(
        setup=_ADAM,
        step="""
        for inputs, targets in zip(x.chunk(2), y.chunk(2)):
            loss = F.mse_loss($model(inputs), targets) / 2
            loss.backward()
            faults.point("backward", $step)
        $optimizer.step()
        $optimizer.zero_grad()
        """,
    ),
    "accumulation": Snippet(
        setup=_ADAM, step=f"{_BACKWARD}if $step % 2 == 1:\n    $optimizer.step()\n    $optimizer.zero_grad()"
    ),
    "skips_updates": Snippet(
        weight=0.5, setup=_ADAM, step=f"$optimizer.zero_grad(){_BACKWARD}if $step % 9 != 8:\n    $optimizer.step()"
    ),
}
"""How a batch updates the model."""

MODELS = {
    "plain": Snippet(weight=2, value="nn.Tanh(), nn.Dropout(0.1)"),
    "batch_norm": Snippet(value="nn.BatchNorm1d(8), nn.Tanh(), nn.Dropout(0.1)"),
}
"""The layers between the two linear ones. Under DDP, each rank ends an epoch with its own statistics."""

_CRITIC = Snippet(
    setup="""
    $critic = nn.Linear(FEATURES + 1, 1)
    $critic_model = WRAP($critic)
    $second_optimizer = torch.optim.Adam($critic.parameters(), 0.02, betas=(0.5, 0.9))
    """,
    step="""
    if DUE:
        with torch.no_grad():
            pairs = torch.cat([torch.cat([x, y], 1), torch.cat([x, $net(x)], 1)])
        real, fake = $critic_model(pairs).chunk(2)
        $second_optimizer.zero_grad()
        (F.softplus(-real) + F.softplus(fake)).mean().backward()
        $second_optimizer.step()
    with torch.no_grad():
        y = y + 0.1 * $critic(torch.cat([x, y], 1))
    """,
    save="($critic.state_dict(), $second_optimizer.state_dict())",
    load="$critic.load_state_dict(part[0])\n$second_optimizer.load_state_dict(part[1])",
)

OPTIMIZERS = {
    "one": Snippet(weight=6),
    "body_and_head": Snippet(
        weight=1.5,
        setup="$second_optimizer = torch.optim.RMSprop($net[-1].parameters(), 0.01, momentum=0.5)",
        save="$second_optimizer.state_dict()",
        load="$second_optimizer.load_state_dict(part)",
    ),
    "critic": replace(_CRITIC, step=_CRITIC.step.replace("DUE", "$net.training")),
    "rare_critic": replace(_CRITIC, step=_CRITIC.step.replace("DUE", "$step % 3 == 2")),
}
"""A second optimizer. That of the head steps with the first one, and that of a critic has its own backward pass."""

_VALIDATION_LOADER = Snippet(
    setup="""
    examples = torch.utils.data.TensorDataset(torch.arange(len($held_out)), $held_out[:, :-1])
    $validation = torch.utils.data.DataLoader(examples, 6OPTIONS)
    """,
    epoch="""
    predictions = torch.zeros(len($held_out), 1)
    for places, inputs in $validation:
        predictions[places] = $net(inputs)
    """,
)

VALIDATIONS = {
    "tensor": Snippet(weight=4, epoch="predictions = $net($held_out[:, :-1])"),
    **{
        name: replace(_VALIDATION_LOADER, weight=weight, setup=_VALIDATION_LOADER.setup.replace("OPTIONS", options))
        for name, weight, options in (
            ("loader", 2, ""),
            ("shuffling_loader", 1, ", shuffle=True"),
            ("loader_worker", 0.5, ", num_workers=1"),
        )
    },
}
"""How the ``predictions`` of an epoch are made. Each pass over a loader draws from torch's global generator."""

STOPPING = {
    "none": Snippet(weight=5),
    "counter": Snippet(
        setup="$stale = 0",
        epoch='$stale = 0 if is_best else $stale + 1\nreport(f"epoch {epoch} stale {$stale}")',
        value="$stale >= 2",
        save="$stale",
        load="$stale = part",
    ),
    "best_weights": Snippet(
        definitions="""
        class EarlyStopping:
            def __init__(self, patience):
                self.left = self.patience = patience
                self.lowest = float("inf")
                self.weights = None

            def __call__(self, score, net):
                self.left -= 1
                if score < 0.98 * self.lowest:
                    self.left = self.patience
                    self.lowest = score
                    self.weights = copy.deepcopy(net.state_dict())
        """,
        setup="$stopper = EarlyStopping(3)",
        epoch="$stopper(score, $net)",
        value="$stopper.left <= 0",
        end="$net.load_state_dict($stopper.weights)",
        save="vars($stopper)",
        load="vars($stopper).update(part)",
    ),
}
"""Early stopping. ``value`` is its condition. Such a program may run more epochs, and stops only after the faults."""

FORMATS = {
    "torch": Snippet(
        weight=2, value=".pt", save="torch.save(contents, PATH)", load="saved = torch.load(PATH, weights_only=False)"
    ),
    "pickle": Snippet(
        value=".pkl",
        save='with open(PATH, "wb") as file:\n    pickle.dump(contents, file)',
        load='with open(PATH, "rb") as file:\n    saved = pickle.load(file)',
    ),
    "numpy": Snippet(
        value=".npy", save="np.save(PATH, contents)", load="saved = np.load(PATH, allow_pickle=True).item()"
    ),
}
"""How the program writes its own checkpoint. ``value`` is the suffix of the file."""

_BEST_LINK = """
if os.path.lexists(f"{$out}/best.pt"):
    os.remove(f"{$out}/best.pt")
os.symlink(NAME, f"{$out}/best.pt")
"""

OUTPUTS = {
    "models": Snippet(weight=3, epoch='torch.save($net.state_dict(), f"{$out}/model-{epoch}.pt")'),
    "best_model": Snippet(weight=2, epoch='if is_best:\n    torch.save($net.state_dict(), f"{$out}/best-model.pt")'),
    "best_link": Snippet(
        weight=2,
        setup='torch.save($net.state_dict(), f"{$out}/weights-initial.pt")'
        + _BEST_LINK.replace("NAME", '"weights-initial.pt"'),
        epoch='if is_best:\n    torch.save($net.state_dict(), f"{$out}/weights-{epoch}.pt")'
        + _BEST_LINK.replace("NAME", 'f"weights-{epoch}.pt"').replace("\n", "\n    "),
    ),
    "small_files": Snippet(
        weight=2, epoch='Path($out, f"eval-{epoch}.json").write_text(json.dumps({"score": round(score, 6)}))'
    ),
    "small_file_in_place": Snippet(
        setup='Path($out, "best.txt").write_text("none")',
        epoch='if is_best:\n    Path($out, "best.txt").write_text(f"{epoch} {score:.6f}")',
    ),
    "updated_json": Snippet(
        setup='if not Path($out, "scores.json").exists():\n    Path($out, "scores.json").write_text("{}")',
        epoch="""
        scores = json.loads(Path($out, "scores.json").read_text())
        scores[str(epoch)] = score
        Path($out, "scores.tmp").write_text(json.dumps(scores))
        os.replace(f"{$out}/scores.tmp", f"{$out}/scores.json")
        """,
    ),
    "epoch_folders": Snippet(
        epoch="""
        os.makedirs(f"{$out}/epoch-{epoch}", exist_ok=True)
        np.save(f"{$out}/epoch-{epoch}/predictions.npy", predictions.numpy())
        """
    ),
    "published_folders": Snippet(
        weight=0.5,
        epoch="""
        os.makedirs(f"{$out}/export.tmp", exist_ok=True)
        torch.save($net.state_dict(), f"{$out}/export.tmp/model.pt")
        os.rename(f"{$out}/export.tmp", f"{$out}/export-{epoch}")
        """,
    ),
    "appended_log": Snippet(
        weight=2,
        step="""
        with open(f"{$out}/metrics.jsonl", "a") as file:
            file.write(json.dumps({"step": $step, "loss": value}) + "\\n")
        """,
    ),
    "open_csv": Snippet(
        weight=2,
        setup="""
        $csv_file = open(f"{$out}/losses.csv", "w", newline="")
        $rows = csv.writer($csv_file)
        $rows.writerow(["step", "loss"])
        """,
        step="$rows.writerow([$step, value])",
        flush="$csv_file.flush()",
        epoch="$csv_file.flush()",
        end="$csv_file.close()",
    ),
    "logging": Snippet(
        weight=2,
        setup="""
        $logger = logging.getLogger("train")
        $logger.propagate = False
        $logger.setLevel(logging.INFO)
        $logger.addHandler(logging.FileHandler(f"{$out}/train.log"))
        $logger.info("seed %d", SEED)
        """,
        step='$logger.info("step %d loss %.6f", $step, value)',
    ),
    "gzip_log": Snippet(
        weight=0.5,
        epoch="""
        with gzip.open(f"{$out}/scores.log.gz", "at") as file:
            file.write(f"{epoch} {score}\\n")
        """,
    ),
    "sqlite": Snippet(
        weight=1.5,
        setup="""
        $database = sqlite3.connect(f"{$out}/metrics.db")
        $database.execute("create table if not exists epochs (epoch integer primary key, score real)")
        """,
        epoch='$database.execute("insert or replace into epochs values (?, ?)", (epoch, score))\n$database.commit()',
        end="$database.close()",
    ),
    "sqlite_wal": Snippet(
        weight=0.7,
        setup="""
        $journal = sqlite3.connect(f"{$out}/steps.db")
        $journal.execute("pragma journal_mode=wal")
        $journal.execute("create table if not exists steps (step integer, loss real)")
        """,
        step='$journal.execute("insert into steps values (?, ?)", ($step, value))',
        flush="$journal.commit()",
        epoch="$journal.commit()",
        end="$journal.close()",
    ),
    "subprocess_copy": Snippet(
        epoch="""
        np.savetxt(f"{$out}/predictions.txt", predictions.numpy())
        subprocess.run(["cp", f"{$out}/predictions.txt", f"{$out}/predictions-{epoch}.txt"], check=True)
        """
    ),
    "shell_log": Snippet(epoch='os.system(f"echo epoch {epoch} {score} >> {$out}/summary.log")'),
    "rotation_by_name": Snippet(
        epoch="""
        torch.save($net.state_dict(), f"{$out}/recent-{epoch}.pt")
        if epoch >= 2:
            os.remove(f"{$out}/recent-{epoch - 2}.pt")
        """
    ),
    "rotation_by_listing": Snippet(
        epoch="""
        torch.save($net.state_dict(), f"{$out}/kept-{$step:04d}.pt")
        for old in sorted(glob.glob(f"{$out}/kept-*.pt"))[:-3]:
            os.remove(old)
        """
    ),
    "rotation_by_rename": Snippet(
        weight=0.5,
        epoch="""
        if os.path.exists(f"{$out}/current.pt"):
            os.replace(f"{$out}/current.pt", f"{$out}/previous.pt")
        torch.save($net.state_dict(), f"{$out}/current.pt")
        """,
    ),
    "memory_map": Snippet(
        weight=0.5,
        setup='$curve = np.lib.format.open_memmap(f"{$out}/curve.npy", "w+", "float32", (EPOCHS * STEPS,))',
        step="$curve[$step - 1] = value",
        end="$curve.flush()",
    ),
    "configuration": Snippet(
        setup="""
        shutil.copy(__file__, f"{$out}/source.txt")
        Path($out, "config.json").write_text(json.dumps({"seed": SEED, "status": "running"}))
        """,
        end='Path($out, "config.json").write_text(json.dumps({"seed": SEED, "status": "done"}))',
    ),
    "summary": Snippet(
        end="""
        names = sorted(name for name in os.listdir($out) if name.endswith(".pt"))
        Path($out, "index.txt").write_text("\\n".join(names))
        """
    ),
}
"""What rank 0 writes. A program has several of these."""

FILES = {
    "none": Snippet(weight=5),
    "cache": Snippet(
        definitions="""
        VERSION = "".join(sys.argv[1:]) or "final"


        def preprocess():
            for number in range(3):
                path = Path("cache", f"{number}.txt")
                if not path.exists():
                    path.write_text(VERSION)
                if path.read_text() != VERSION:
                    report(f"the cache has a stale entry {number}")
        """,
        setup="""
        if not Path("cache/version").exists() or Path("cache/version").read_text() != VERSION:
            shutil.rmtree("cache", ignore_errors=True)
            os.mkdir("cache")
            Path("cache/version").write_text(VERSION)
        """,
        epoch="preprocess()",
        end="preprocess()",
    ),
    "read_back": Snippet(
        epoch="""
        with open(f"{$out}/labels.txt", "a") as file:
            file.write(f"{epoch} {score:.6f}\\n")
        report(f"epoch {epoch} has {len(Path($out, 'labels.txt').read_text().splitlines())} labels")
        """
    ),
    "interrupted_save": Snippet(
        epoch="""
        with open(f"{$out}/last.bin", "wb", buffering=0) as file:
            file.write(f"{epoch} ".encode())
            faults.point("save", $step)
            file.write(f"{score:.6f}".encode())
        """
    ),
}
"""Further files of rank 0, which the program reads back or in which a fault strikes. The first of two jobs has another
argument, so that its cache is stale."""

LOOPS = {
    "epochs": Snippet(
        weight=4,
        step="""
        for epoch in range($step // STEPS, EPOCHS):
            <begin>
            for batch in <batches>:
                <step>
                <break>
            <leave>
            <epoch>
        """,
    ),
    "while_epochs": Snippet(
        step="""
        epoch = $step // STEPS
        while epoch < EPOCHS:
            <begin>
            for index, batch in enumerate(<batches>):
                <step>
                <break>
            <leave>
            <epoch>
            epoch += 1
        """
    ),
    "steps": Snippet(
        weight=2,
        step="""
        batches = <endless>
        for iteration in range($step, EPOCHS * STEPS):
            batch = next(batches)
            <step>
            if $step % STEPS == 0:
                epoch = iteration // STEPS
                <epoch>
            <break>
        """,
    ),
    "until_break": Snippet(
        weight=2,
        step="""
        for batch in <endless>:
            if $step >= EPOCHS * STEPS:
                break
            <step>
            if $step % STEPS == 0:
                epoch = $step // STEPS - 1
                <epoch>
            <break>
        """,
    ),
    "stop_iteration": Snippet(
        step="""
        batches = iter(())
        while $step < EPOCHS * STEPS:
            try:
                batch = next(batches)
            except StopIteration:
                epoch = $step // STEPS
                <begin>
                batches = iter(<batches>)
                batch = next(batches)
            <step>
            if $step % STEPS == 0:
                <epoch>
            <break>
        """
    ),
    "two_phases": Snippet(
        step="""
        for first, last, decay in ((0, 2, 0.0), (2, EPOCHS, 0.1)):
            $optimizer.param_groups[0]["weight_decay"] = decay
            for epoch in range(max(first, $step // STEPS), last):
                <begin>
                for batch in <batches>:
                    <step>
                    <break>
                <leave>
                <epoch>
            <leave>
        """
    ),
}
"""The shapes of the loop. ``source`` fills the slots in angle brackets."""

_REST_OF_EPOCH = "range($step % STEPS, STEPS)"
_EPOCH_START = "if $step % STEPS == 0:\n    "

WITH_CALLS = {
    **{
        name: replace(DATA[name], value=DATA[name].value.replace("range(STEPS)", _REST_OF_EPOCH))
        for name in ("random_ids", "numpy_generator")
    },
    "randperm": Snippet(
        setup="$order = None",
        epoch=_EPOCH_START + "$order = torch.randperm(len($table)).split(BATCH)",
        value=f"[make_batch($table, $order[at]) for at in {_REST_OF_EPOCH}]",
        save="$order",
        load="$order = part",
    ),
    "shuffled_list": replace(
        DATA["shuffled_list"],
        epoch=_EPOCH_START + DATA["shuffled_list"].epoch,
        value=f"(make_batch($table, $order[at * BATCH : (at + 1) * BATCH]) for at in {_REST_OF_EPOCH})",
    ),
    "stop_iteration": Snippet(
        step=LOOPS["stop_iteration"].step.replace(
            "iter(<batches>)\n                batch = next(batches)", "iter(<batches>)\n                continue"
        )
    ),
}
"""The choices that differ in a program with ``restore`` and ``end_step``, which can begin in the middle of an epoch."""

WITHOUT_PATCHES = {
    "published_folders": Snippet(
        epoch=OUTPUTS["published_folders"].epoch.replace(
            "os.rename(", 'shutil.rmtree(f"{$out}/export-{epoch}", ignore_errors=True)\n        os.rename('
        )
    ),
    "rotation_by_name": Snippet(
        epoch="""
        torch.save($net.state_dict(), f"{$out}/recent-{epoch}.pt")
        Path($out, f"recent-{epoch - 2}.pt").unlink(missing_ok=True)
        """
    ),
}
"""The outputs that differ under ``workers.resume: declared``, where a step's file operations must bear repeating."""
