"""Forty stateful classes of common libraries, each with a use that it has in training loops.

The list is a sample of what programs do, and was drawn up without regard to what lmres supports. Do not replace a class
because it fails.

The setup makes the object ``$tracked``. The loop changes it in each step or after each epoch, in place or by binding
the name again. The code of a step can use ``ids``, ``x``, ``y`` and the loss ``value``. That of an epoch can use
``epoch``, ``score``, and the ``predictions`` for ``$held_out``. A snippet's ``value`` is a number near 1 that depends
on the earlier changes. It is computed after the code of an epoch, and may change the object too.
"""

from tests.generated.snippets import Snippet

TORCH = {
    "torch.SobolEngine": Snippet(
        setup="$tracked = torch.quasirandom.SobolEngine(2, scramble=True, seed=SEED)",
        value="$tracked.draw(3).mean().item()",
    ),
    "torch.Generator": Snippet(
        setup="$tracked = torch.Generator().manual_seed(SEED)",
        step="torch.randperm(8, generator=$tracked)",
        value="torch.rand((), generator=$tracked).item()",
    ),
    "torch.GradScaler": Snippet(
        setup='$tracked = torch.amp.GradScaler("cpu", init_scale=1.0)',
        epoch="$tracked.scale(torch.tensor(score))\n$tracked.update($tracked.get_scale() + score / 10)",
        value="$tracked.get_scale()",
    ),
    "torch.AveragedModel": Snippet(
        setup="$tracked = torch.optim.swa_utils.AveragedModel($net)",
        epoch="$tracked.update_parameters($net)",
        value="$tracked.module[0].weight.abs().mean().item() + $tracked.n_averaged.item() / 10",
    ),
    "torch.Categorical": Snippet(
        setup="$tracked = torch.distributions.Categorical(logits=torch.zeros(4))",
        epoch="$tracked = torch.distributions.Categorical(logits=$tracked.logits + score * torch.eye(4)[epoch % 4])",
        value="$tracked.entropy().item()",
    ),
    "torch.WeightedRandomSampler": Snippet(
        setup="""
        seeded = torch.Generator().manual_seed(SEED)
        $tracked = torch.utils.data.WeightedRandomSampler([1.0] * 200, 16, generator=seeded)
        """,
        step="$tracked.weights[ids] += value",
        value="sum($tracked) / 1600",
    ),
    "torch.sparse_coo_tensor": Snippet(
        setup="$tracked = torch.zeros(200).to_sparse()",
        step="$tracked = ($tracked + torch.zeros(200).index_fill(0, ids, value).to_sparse()).coalesce()",
        value="$tracked.values().sum().item() / 200",
    ),
}

NUMPY = {
    "numpy.Generator": Snippet(
        setup="$tracked = np.random.Generator(np.random.Philox(SEED))",
        step="$tracked.beta(0.4, 0.4)",
        value="$tracked.random()",
    ),
    "numpy.RandomState": Snippet(setup="$tracked = np.random.RandomState(SEED)", value="$tracked.normal(1, 0.3)"),
    "numpy.SeedSequence": Snippet(
        setup="$tracked = np.random.SeedSequence(SEED)",
        value="np.random.default_rng($tracked.spawn(1)[0]).random()",
    ),
    "numpy.MaskedArray": Snippet(
        setup="$tracked = np.ma.array(np.zeros(200), mask=True)",
        step="$tracked[ids.numpy()] = value",
        value="float($tracked.mean()) + $tracked.count() / 100",
    ),
    "numpy.recarray": Snippet(
        setup='$tracked = np.zeros(EPOCHS, dtype=[("epoch", "i4"), ("score", "f8")]).view(np.recarray)',
        epoch="$tracked[epoch] = (epoch, score)",
        value="float($tracked.score.mean())",
    ),
}

SCIPY = {
    "scipy.lil_array": Snippet(
        definitions="import scipy.sparse",
        setup="$tracked = scipy.sparse.lil_array((200, 200))",
        step="$tracked[int(ids[0]), int(ids[1])] += value",
        value="float($tracked.sum()) / 50",
    ),
    "scipy.csr_matrix": Snippet(
        definitions="import scipy.sparse",
        setup="$tracked = scipy.sparse.csr_matrix(np.eye(8))",
        epoch="$tracked.data[epoch] += score",
        value="float($tracked.sum()) / 8",
    ),
    "scipy.Halton": Snippet(
        definitions="import scipy.stats",
        setup="$tracked = scipy.stats.qmc.Halton(2, seed=SEED)",
        value="float($tracked.random(3).mean())",
    ),
    "scipy.rv_frozen": Snippet(
        definitions="import scipy.stats",
        setup="$tracked = scipy.stats.beta(2, 2)\n$tracked.random_state = np.random.default_rng(SEED)",
        step="$tracked.rvs()",
        value="float($tracked.rvs())",
    ),
    "scipy.KDTree": Snippet(
        definitions="import scipy.spatial",
        setup="$tracked = scipy.spatial.KDTree(np.ones((4, 1)))",
        epoch="$tracked = scipy.spatial.KDTree(np.vstack([$tracked.data, predictions.numpy()]))",
        value="float($tracked.query([0.0], k=20)[0].mean())",
    ),
}

PANDAS = {
    "pandas.Series": Snippet(
        definitions="import pandas as pd",
        setup='$tracked = pd.Series(1.0, index=["web", "books", "code", "news"])',
        epoch="$tracked.iloc[epoch % 4] += score / 2",
        value="float($tracked.mean())",
    ),
    "pandas.DataFrame": Snippet(
        definitions="import pandas as pd",
        setup='$tracked = pd.DataFrame({"name": [f"sample{k}" for k in range(200)], "loss": 0.0, "seen": 0})',
        step='$tracked.loc[ids.unique().tolist(), "loss"] = value\n$tracked.loc[ids.unique().tolist(), "seen"] += 1',
        value='float(($tracked["loss"] * $tracked["seen"]).mean())',
    ),
    "pandas.Categorical": Snippet(
        definitions="import pandas as pd",
        setup='$tracked = pd.Categorical(["easy"] * 8, categories=["easy", "medium", "hard"], ordered=True)',
        epoch='$tracked[epoch] = "hard" if score > 1 else "medium"',
        value="float($tracked.codes.mean())",
    ),
    "pandas.Index": Snippet(
        definitions="import pandas as pd",
        setup="$tracked = pd.RangeIndex(200)",
        epoch="$tracked = $tracked.difference($tracked[epoch :: 9])",
        value="float($tracked.to_numpy().sum()) / 20_000",
    ),
}

SCIKIT_LEARN = {
    "sklearn.StandardScaler": Snippet(
        definitions="import sklearn.preprocessing",
        setup="$tracked = sklearn.preprocessing.StandardScaler()",
        step="$tracked.partial_fit(x.numpy())",
        value="float($tracked.scale_.mean())",
    ),
    "sklearn.MiniBatchKMeans": Snippet(
        definitions="import sklearn.cluster",
        setup="$tracked = sklearn.cluster.MiniBatchKMeans(3, n_init=1, random_state=SEED)",
        epoch="$tracked.partial_fit(predictions.numpy())",
        value="float(np.abs($tracked.cluster_centers_).mean())",
    ),
    "sklearn.SGDClassifier": Snippet(
        definitions="import sklearn.linear_model",
        setup='$tracked = sklearn.linear_model.SGDClassifier("log_loss", alpha=0.1, random_state=SEED)',
        step="$tracked.partial_fit(x.numpy(), (y[:, 0] > 0).numpy(), classes=[False, True])",
        value="float(np.abs($tracked.coef_).mean())",
    ),
    "sklearn.IncrementalPCA": Snippet(
        definitions="import sklearn.decomposition",
        setup="$tracked = sklearn.decomposition.IncrementalPCA(2)",
        epoch="$tracked.partial_fit(($held_out * predictions).numpy())",
        value="float($tracked.singular_values_[0]) / 10",
    ),
    "sklearn.GaussianMixture": Snippet(
        definitions="import sklearn.mixture",
        setup="$tracked = sklearn.mixture.GaussianMixture(2, tol=10, warm_start=True, random_state=SEED)",
        epoch="$tracked.fit(predictions.double().numpy())",
        value="float($tracked.weights_[0] + np.abs($tracked.means_).mean())",
    ),
}

DATASETS = {
    "datasets.Dataset": Snippet(
        definitions="import datasets",
        setup='$tracked = datasets.Dataset.from_dict({"weight": [k / 20 for k in range(20)]})',
        epoch='$tracked = $tracked.add_item({"weight": score}).shuffle(seed=epoch)',
        value='sum($tracked[:5]["weight"]) / 5',
    ),
    "datasets.IterableDataset": Snippet(
        definitions="import datasets",
        setup="""
        $tracked = datasets.Dataset.from_dict({"weight": [k / 20 for k in range(20)]}).to_iterable_dataset(4)
        $tracked = $tracked.shuffle(seed=SEED, buffer_size=8)
        """,
        epoch="$tracked.set_epoch($tracked.epoch + 1)",
        value='sum(row["weight"] for row in itertools.islice($tracked, 5)) / 5',
    ),
    "datasets.DatasetDict": Snippet(
        definitions="import datasets",
        setup="""
        $tracked = datasets.Dataset.from_dict({"weight": [k / 40 for k in range(40)]}).train_test_split(8, seed=SEED)
        """,
        epoch='$tracked["train"] = $tracked["train"].select(range(1 + epoch, len($tracked["train"])))',
        value='sum($tracked["train"][:5]["weight"]) / 5',
    ),
}

TORCHMETRICS = {
    "torchmetrics.MeanMetric": Snippet(
        definitions="import torchmetrics",
        setup="$tracked = torchmetrics.MeanMetric()",
        step="$tracked.update(value)",
        value="$tracked.compute().item()",
    ),
    "torchmetrics.BinaryAUROC": Snippet(
        definitions="import torchmetrics",
        setup="$tracked = torchmetrics.classification.BinaryAUROC()",
        step="$tracked.update(x[:, 0].sigmoid(), (y[:, 0] > 0).long())",
        value="$tracked.compute().item()",
    ),
    "torchmetrics.MetricCollection": Snippet(
        definitions="import torchmetrics",
        setup="""
        $tracked = torchmetrics.MetricCollection([torchmetrics.MeanAbsoluteError(), torchmetrics.MeanSquaredError()])
        """,
        step="$tracked.update(x[:, :1].contiguous(), y.contiguous())",
        value="sum($tracked.compute().values()).item() / 2",
    ),
    "torchmetrics.MetricTracker": Snippet(
        definitions="import torchmetrics",
        setup="$tracked = torchmetrics.wrappers.MetricTracker(torchmetrics.MeanAbsoluteError(), maximize=False)",
        epoch="$tracked.increment()\n$tracked.update(predictions, $held_out[:, -1:])",
        value="$tracked.compute_all().sum().item() / 5",
    ),
}

STANDARD_LIBRARY = {
    "random.Random": Snippet(
        setup="$tracked = random.Random(SEED)", step="$tracked.gauss(0, 1)", value="$tracked.random()"
    ),
    "collections.OrderedDict": Snippet(
        setup="$tracked = collections.OrderedDict.fromkeys(range(200), 0.0)",
        step="$tracked[int(ids[0])] += value\n$tracked.move_to_end(int(ids[0]))",
        value="sum(place * loss for place, loss in enumerate($tracked.values())) / 10_000",
    ),
    "queue.PriorityQueue": Snippet(
        setup="$tracked = queue.PriorityQueue()",
        epoch="$tracked.put((-score, epoch))\nif $tracked.qsize() > 3:\n    $tracked.get()",
        value="-sum(negated for negated, _ in $tracked.queue) / 3",
    ),
    "itertools.cycle": Snippet(
        setup="$tracked = itertools.cycle([0.5, 1.0, 1.5, 0.7, 1.2, 0.9])", value="next($tracked)"
    ),
    "io.StringIO": Snippet(
        setup="$tracked = io.StringIO()",
        epoch="print(epoch, score, file=$tracked)",
        value="sum(map(float, $tracked.getvalue().split())) / 15",
    ),
    "array.array": Snippet(
        setup='$tracked = array.array("d")', step="$tracked.append(value)", value="sum($tracked) / 50"
    ),
    "fractions.Fraction": Snippet(
        setup="$tracked = fractions.Fraction(1, 2)",
        epoch="$tracked += fractions.Fraction(1, 3 + epoch)",
        value="float($tracked)",
    ),
}

CLASSES = TORCH | NUMPY | SCIPY | PANDAS | SCIKIT_LEARN | DATASETS | TORCHMETRICS | STANDARD_LIBRARY
