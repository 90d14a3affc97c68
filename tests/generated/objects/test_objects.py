"""The objects of libraries that a loop changes survive a killed worker, or are named before it."""

import re
import textwrap
from dataclasses import replace

import pytest

from tests.generated.choices import Origin
from tests.generated.objects.classes import CLASSES
from tests.generated.objects.trial import run_trial
from tests.generated.runner import IMPORTED, Runner
from tests.generated.snippets import Snippet

REFUSED: set[str] = set()
"""The classes that lmres cannot store. At most four of the forty may be among them."""


def run(snippet, folder, **more):
    return run_trial(Runner(IMPORTED, [Origin(snippet.layer)]), snippet, folder, **more)


@pytest.mark.parametrize("name", CLASSES)
def test_an_object_resumes_exactly_or_is_named_before_the_failure(tmp_path, name):
    assert len(CLASSES.keys() - REFUSED) >= 36
    trial = run(CLASSES[name], tmp_path)
    assert trial.verdict == ("refused" if name in REFUSED else "exact"), str(trial)


def test_an_object_that_starts_anew_is_noticed(tmp_path):
    """No snapshot can have the random generator of the C library."""
    snippet = Snippet(
        definitions="import ctypes",
        setup="ctypes.CDLL(None).srand(1)",
        value="ctypes.CDLL(None).rand() / 2**31",
    )
    trial = run(snippet, tmp_path)
    assert trial.verdict == "reset", str(trial)


_METRICS = Snippet(
    definitions="import pandas as pd",
    setup='began = time.time()\nmetrics = pd.DataFrame(columns=["epoch", "score", "seconds", "at"])',
    epoch="metrics.loc[len(metrics)] = [epoch, score, time.time() - began, pd.Timestamp.now()]",
    value='float(metrics["score"].mean())',
    end="""report(f"rows {metrics[['epoch', 'score']].to_numpy().tolist()} {metrics.dtypes.tolist()}")""",
)

USES = {
    "three objects that change once an epoch": (
        Snippet(
            definitions="import pandas as pd\nimport scipy.sparse",
            setup="""
            level = pd.Series(1.0, index=list("abcdef"))
            engine = torch.quasirandom.SobolEngine(6, scramble=True, seed=0)
            graph = scipy.sparse.csr_matrix(np.eye(6))
            """,
            epoch="level.iloc[epoch] += 0.5\ngraph.data *= 0.9",
            value="float(level.mean() + graph.sum() / 6)",
        ),
        {"begin": "shift = engine.draw(1)", "batch": "x = x + shift"},
    ),
    "labels that are the codes of a categorical column": (
        Snippet(
            definitions="import pandas as pd",
            setup="""
            kinds = pd.CategoricalDtype(["zebra", "unused", "cat", "ant"], ordered=True)
            frame = pd.DataFrame({"label": pd.Series(["cat", "zebra"] * 100, dtype=kinds), "weight": 1.0})
            """,
            epoch='frame.loc[epoch::7, "label"] = "ant"\nframe["weight"] *= 0.9',
            value='float(frame["weight"].mean())',
            end="""report(f"codes {frame['label'].cat.codes.tolist()} of {frame['label'].dtype!r}")""",
        ),
        {"begin": 'labels = torch.tensor(frame["label"].cat.codes.tolist())', "batch": "y = labels[ids, None] / 3"},
    ),
    "a dataset that each epoch shuffles again": (
        Snippet(
            definitions="import datasets",
            setup='data = datasets.Dataset.from_dict({"row": table[: STEPS * BATCH].tolist()})',
            value="0.0",
        ),
        {
            "begin": "data = data.shuffle(seed=epoch)",
            "batch": 'x, y = torch.tensor(data[index * BATCH : (index + 1) * BATCH]["row"]).split(6, dim=1)',
        },
    ),
    "metrics with times in a table that grows in place": (_METRICS, {}),
    "metrics with times in a table that is concatenated": (
        replace(
            _METRICS,
            setup="began = time.time()\nmetrics = pd.DataFrame()",
            epoch="""
            row = {"epoch": epoch, "score": score, "took": pd.Timedelta(seconds=time.time() - began)}
            metrics = pd.concat([metrics, pd.DataFrame([row | {"at": pd.Timestamp.now("UTC")}])], ignore_index=True)
            """,
        ),
        {},
    ),
    "the best epochs in a priority queue": (
        Snippet(
            setup="best = queue.PriorityQueue()",
            epoch="best.put((score, epoch, copy.deepcopy(net.state_dict())))",
            value="0.0",
            end="""
            ranking = [best.get_nowait() for _ in range(best.qsize())]
            report(f"ranking {[(score, epoch, state['2.bias'].item()) for score, epoch, state in ranking]}")
            """,
        ),
        {},
    ),
}


@pytest.mark.parametrize("use", USES)
def test_a_use_of_such_objects_resumes_exactly(tmp_path, use):
    snippet, more = USES[use]
    trial = run(snippet, tmp_path, **more)
    assert trial.verdict == "exact", str(trial)


@pytest.mark.parametrize(("workers", "fault_step"), [(0, 9), (1, 9), (0, 36), (1, 36)])
def test_a_loader_over_a_reshuffled_dataset_resumes_in_any_epoch(tmp_path, workers, fault_step):
    """In the first epoch, the shuffled dataset is a part of the baseline, and a resume shuffles twice."""
    snippet = Snippet(
        definitions="import datasets",
        setup="""
        rows = datasets.Dataset.from_dict({"row": table[: STEPS * BATCH].tolist()}).with_format("torch")
        holder = type("Holder", (), {})()
        holder.rows = rows
        """,
        value="0.0",
    )
    begin = f"""
    holder.rows = holder.rows.shuffle(seed=epoch)
    batches = iter(torch.utils.data.DataLoader(holder.rows, BATCH, num_workers={workers}))
    """
    batch = 'x, y = next(batches)["row"].split(6, dim=1)'
    trial = run(snippet, tmp_path, begin=textwrap.dedent(begin).strip(), batch=batch, fault_step=fault_step)
    assert trial.result.outcome == "equal" and trial.result.resumes[-1] == "exact", str(trial)


TRACKER_TABLE = Snippet(
    definitions="""
    os.environ.update(WANDB_MODE="offline", WANDB_ERROR_REPORTING="false", WANDB_CONSOLE="off")
    os.environ.update({f"WANDB_X_DISABLE_{name}": "true" for name in ("STATS", "META", "MACHINE_INFO")})
    import wandb
    """,
    setup="""
    tracker = wandb.init(project="tests", dir=os.environ["HOME"])
    results = wandb.Table(columns=["epoch", "score"])
    """,
    epoch='results.add_data(epoch, score)\ntracker.log({"score": score})',
    value="0.0",
    end='tracker.log({"results": results})\ntracker.finish()\nreport(f"rows {results.data}")',
)


def test_the_table_of_a_tracker_has_all_rows(tmp_path):
    trial = run(TRACKER_TABLE, tmp_path)
    assert trial.verdict == "exact", str(trial)
    logged = [path.read_text() for path in tmp_path.glob("home/wandb/offline-run-*/files/media/table/*.json")]
    assert len(logged) == 2 and logged[0] == logged[1]  # of the clean run and of the other


CHECKSUM = Snippet(
    setup="tracked = hashlib.sha256()",
    step="tracked.update(str(value).encode())",
    value="0.0",
    end='print("checksum", tracked.hexdigest())',
)


@pytest.mark.parametrize("fault", ["kill", "preemption"])
def test_an_unreadable_object_is_never_called_protected_and_the_advice_works(tmp_path, fault):
    (tmp_path / "default").mkdir()
    trial = run(CHECKSUM, tmp_path / "default", fault=fault)
    assert trial.verdict == "refused", str(trial)
    assert not re.search(r"(?<!not )\bprotected\b|this --id continues", trial.log), str(trial)
    advice = re.search(r"recovery\.ignore: \[.*\]", "\n".join(trial.said_before_fault))
    assert advice, str(trial)

    (tmp_path / "advised").mkdir()
    trial = run(CHECKSUM, tmp_path / "advised", fault=fault, policy=f"{advice[0]}\n")
    assert trial.result.outcome == "equal", str(trial)
    assert any("is protected" in line for line in trial.said_before_fault), str(trial)
    assert trial.log.count("[0] step 2 ") == 1, str(trial)
