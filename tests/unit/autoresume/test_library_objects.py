"""The objects of libraries are observed and stored through their own pickle protocol."""

import csv
import datetime
import hashlib
import inspect
import io
import logging
import queue
import socket
import sqlite3
import statistics
import string
import tempfile
import threading
import time
import weakref
import zoneinfo
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch

from lmres.adapters.variables import compare, full_checks, nodes, pickling, queues
from lmres.adapters.variables.nodes import GraphNode, Kind
from lmres.adapters.variables.serialization import restore_objects, serialize_objects
from lmres.adapters.variables.walk import walk
from tests.unit.autoresume.variables_kit import Capture, Program, carry, carry_new


def library(name):
    return pytest.importorskip(name, reason=f"needs a library of the corpus: {name}")


def series():
    return library("pandas").Series(1.0, index=["web", "books"])


def labels():
    pandas = library("pandas")
    return pandas.DataFrame({"label": pandas.Categorical(["dog", "cat"], categories=["dog", "bird", "cat"]), "seen": 0})


def add_row(table):
    table.loc[len(table)] = [library("pandas").Timestamp("2026-01-02", tz="Europe/Paris"), "evaluation", 0.5]


def dataset():
    library("tqdm").tqdm.monitor_interval = 0  # its thread would outlive the test
    return library("datasets").Dataset.from_dict({"x": [[1.0, 2.0], [3.0, 4.0], [5.0, 6.0]], "text": ["a", "b", "c"]})


def frozen():
    distribution = library("scipy.stats").beta(2, 2)
    distribution.random_state = np.random.default_rng(0)
    return distribution


class Tagged(torch.Tensor):
    pass


CHANGED = {
    "sobol": (lambda: torch.quasirandom.SobolEngine(2, True, 0), lambda e: e.draw(3), lambda e: e.draw(2).tolist()),
    "seed sequence": (lambda: np.random.SeedSequence(1), lambda s: s.spawn(2), lambda s: s.spawn(1)[0].spawn_key),
    "bit generator": (lambda: np.random.PCG64(1), lambda b: b.random_raw(), lambda b: b.random_raw()),
    "masked array": (lambda: np.ma.array(np.zeros(3), mask=True), lambda a: a.put(1, 2.0), lambda a: a.tolist()),
    "polynomial": (lambda: np.poly1d([1, 2]), lambda p: p.__setitem__(3, 4), lambda p: p(2)),
    "bytes": (io.BytesIO, lambda b: b.write(b"abc"), lambda b: (b.getvalue(), b.tell())),
    "priority queue": (queue.PriorityQueue, lambda q: [q.put((x, "epoch")) for x in (2, 1)], lambda q: q.get(False)),
    "queue of numbers": (lambda: queue.Queue(3), lambda q: q.put(0.5), lambda q: (q.get(False), q.maxsize)),
    "thread-local": (threading.local, lambda local: setattr(local, "step", 3), lambda local: dict(vars(local))),
    "series": (series, lambda s: s.update({"web": 2.0}), lambda s: s.to_dict()),
    "categories": (labels, lambda t: t.insert(2, "loss", 0.5), lambda t: (t.label.cat.codes.tolist(), list(t))),
    "times": (
        lambda: library("pandas").DataFrame(columns=["time", "phase", "loss"]),
        add_row,
        lambda t: (t.to_dict(), str(t.dtypes)),
    ),
    "sparse matrix": (
        lambda: library("scipy.sparse").lil_array((3, 3)),
        lambda m: m.__setitem__((1, 2), 5),
        lambda m: m.toarray().tolist(),
    ),
    "distribution": (frozen, lambda d: d.rvs(), lambda d: d.rvs()),
    "dataset": (dataset, lambda d: d.set_format("numpy", ["x"]), lambda d: repr(d[0])),
    "image": (lambda: library("PIL.Image").new("L", (2, 2)), lambda i: i.putpixel((0, 1), 9), lambda i: i.tobytes()),
}


@pytest.mark.parametrize("name", CHANGED)
def test_a_changed_object_of_the_setup_is_restored_in_place(name):
    make, change, read = CHANGED[name]
    earlier, later = Program(make()), Program(make())
    original = later.held
    change(earlier.held)
    assert later.restore(earlier.capture()) == []
    assert later.held is original
    assert read(later.held) == read(earlier.held) != read_or_none(read, make())


def read_or_none(read, value):
    try:
        return read(value)
    except queue.Empty:
        return None


@pytest.mark.parametrize("name", CHANGED)
def test_an_unchanged_object_is_not_stored(name):
    graph, _, tensors = Program(CHANGED[name][0]()).capture()
    assert not tensors
    assert all(node.data[nodes.STREAM_FIELD] is None for node in graph if node.kind is Kind.PICKLED)


CREATED = {
    **{
        name: (lambda make=make, change=change: [value := make(), change(value)][0], read)
        for name, (make, change, read) in CHANGED.items()
        if name != "distribution"
    },
    "shuffled dataset": (lambda: dataset().shuffle(seed=1), lambda d: d[:]),
    "large table": (lambda: library("pandas").DataFrame(np.arange(1e5)), lambda t: t.sum().item()),
    "timestamp": (lambda: library("pandas").Timestamp("2026-01-02 03:04", tz="UTC"), repr),
    "tree": (lambda: library("scipy.spatial").KDTree(np.eye(3)), lambda t: t.query([1, 0, 0])),
    "time of day": (lambda: datetime.time(3, 4, tzinfo=zoneinfo.ZoneInfo("UTC")), repr),
    "normal": (lambda: statistics.NormalDist(1, 2), repr),
    "error": (lambda: OSError(2, "gone"), repr),
    "struct time": (lambda: time.gmtime(5), repr),
    "maximum": (lambda: torch.eye(2).max(0), repr),
    "sparse rows": (lambda: torch.eye(2).to_sparse_csr(), repr),
}


@pytest.mark.filterwarnings("ignore:Sparse CSR")
@pytest.mark.parametrize("name", CREATED)
def test_an_object_that_the_loop_has_created_is_rebuilt(name):
    make, read = CREATED[name]
    then, now, differences = carry_new(make)
    assert not differences and type(now) is type(then) and read(now) == read(then)


@pytest.mark.parametrize("make", [lambda: torch.eye(2).to_sparse(), lambda: torch.eye(2).as_subclass(Tagged)])
def test_an_unusual_tensor_of_the_setup_is_stored_once_it_changes(make):
    assert not Program(make()).capture().tensors
    then, now, differences = carry(lambda: [make()], lambda held: held[0].mul_(3))
    assert not differences and repr(now) == repr(then) != repr([make()])


def test_many_objects_with_tensors_need_no_recursion():
    then, now, differences = carry_new(lambda: [torch.quasirandom.SobolEngine(1, True, seed) for seed in range(400)])
    assert not differences and now[-1].draw() == then[-1].draw()


def test_a_new_setting_takes_effect_in_an_unchanged_object_and_is_named():
    _, now, differences = carry(lambda: np.poly1d([1, 2]), len, lambda: np.poly1d([1, 5]))
    assert now(0) == 5
    assert [(each.path, each.is_from_setup) for each in differences] == [("held", True)]


def test_an_array_that_the_program_shares_with_an_object_stays_shared():
    def set_up():
        coefficients = np.ones(3)
        return SimpleNamespace(coefficients=coefficients, polynomial=np.poly1d(coefficients))

    _, now, differences = carry(set_up, lambda held: held.coefficients.fill(2))
    now.coefficients[-1] = 7
    assert not differences and now.polynomial(1) == 11


def test_the_programs_objects_inside_a_library_object_keep_their_identity():
    def set_up():
        key = Owner()
        return SimpleNamespace(key=key, table=weakref.WeakKeyDictionary({key: 0}))

    def loop(held):
        held.key.count = 3
        held.table[held.key] = 4

    _, now, differences = carry(set_up, loop)
    assert not differences and (now.key.count, now.table[now.key]) == (3, 4)


class Owner:
    count = 0


def test_a_plot_keeps_its_lines_and_its_figure():
    def set_up():
        axes = library("matplotlib.figure").Figure().add_subplot()
        return axes.figure, axes

    def render(figure, axes):
        axes.plot([5, 3])
        figure.savefig(image := io.BytesIO(), format="raw")
        return image.getvalue()

    then, now, differences = carry(set_up, lambda held: held[1].plot([1, 2]))
    assert not differences and render(*now) == render(*then) != render(*set_up())


def test_an_object_is_put_back_as_it_was_at_the_first_forward_pass():
    """The head of an epoch runs before the captured baseline, and a resume runs it twice."""

    def at_first_forward():
        engine = torch.quasirandom.SobolEngine(1)
        engine.draw()
        return engine

    earlier, later = Program(at_first_forward()), Program(torch.quasirandom.SobolEngine(1))
    later.held.draw()
    writer = later.writer(earlier.capture())
    writer.on_first_forward(lambda: walk(later.roots, later.baseline))
    later.held.draw()
    writer.write(later.roots)
    assert later.held.num_generated == 1


def test_a_sampler_that_holds_such_an_object_is_restored_without_a_baseline():
    then, now = (SimpleNamespace(engine=torch.quasirandom.SobolEngine(1)) for _ in range(2))
    then.engine.draw(5)
    restore_objects(serialize_objects({"sampler": then})[0], {"sampler": now})
    assert now.engine.draw() == then.engine.draw()


def test_a_sampler_keeps_the_data_that_has_not_changed():
    """Copies would count as changed samples, which a joining replica cannot get."""
    then, now = (SimpleNamespace(x=torch.arange(8.0), y=np.arange(8), seen=torch.zeros(2), epoch=0) for _ in range(2))
    then.epoch, then.best, then.order = 3, torch.zeros(2), torch.tensor([1, 0])
    now.best, now.order = now.seen, torch.tensor([0, 1])
    x, y, order = now.x, now.y, now.order
    restore_objects(serialize_objects({"sampler": then})[0], {"sampler": now})
    assert now.x is x and now.y is y and now.epoch == 3 and now.best is not now.seen
    assert now.order.tolist() == [1, 0] and order.tolist() == [0, 1]


@pytest.mark.parametrize("is_from_setup", [True, False])
def test_a_checksum_is_named(is_from_setup):
    def loop(held):
        if not is_from_setup:
            held["checksum"] = hashlib.sha256()
        held["checksum"].update(b"a")

    (difference,) = carry(lambda: {"checksum": hashlib.sha256()}, loop).differences
    assert difference.path == "held['checksum']" and not difference.is_from_setup


def test_resources_are_left_alone(tmp_path):
    def set_up():
        file = (tmp_path / "log").open("a")
        return SimpleNamespace(
            file=file,
            writer=csv.DictWriter(file, ["loss"]),
            database=sqlite3.connect(":memory:"),
            socket=socket.socket(),
            logger=logging.LoggerAdapter(logging.getLogger("a")),
            folder=tempfile.TemporaryDirectory(dir=tmp_path),
            tracker=mock.MagicMock(),
            thread=threading.Timer(0, int),
        )

    def loop(held):
        held.writer.writerow({"loss": 1})
        held.database.execute("create table t (x)")
        held.logger.debug("a")
        held.tracker.log(1)
        held.thread.start()
        held.thread.join(60)

    earlier, later = Program(set_up()), Program(set_up())
    before = dict(vars(later.held))
    loop(earlier.held)
    assert later.restore(earlier.capture()) == []
    assert vars(later.held) == before and later.held.folder.name != earlier.held.folder.name
    for held in (earlier.held, later.held):
        held.file.close()
        held.database.close()
        held.socket.close()
        held.folder.cleanup()


def test_a_queue_that_another_thread_holds_is_no_container():
    batches = queue.Queue(1)
    thread = threading.Thread(target=lambda: [batches.put(torch.ones(1)) for _ in range(2)])
    thread.start()
    program = Program(batches)
    batches.get(timeout=60)
    thread.join(60)
    assert program.capture().graph[2].kind is Kind.HIDDEN


def test_items_are_not_lost_in_silence_if_a_thread_of_the_new_process_holds_their_queue(monkeypatch):
    monkeypatch.setattr(queues, "RELEASE_TIMEOUT_S", 0)
    earlier, later = Program(queue.Queue()), Program(queue.Queue())
    earlier.held.put(0.5)
    thread = threading.Thread(target=later.held.get, kwargs={"timeout": 60})
    thread.start()
    (difference,) = later.restore(earlier.capture())
    later.held.put(None)
    thread.join(60)
    assert difference.is_unreadable


def test_a_credential_of_the_setup_is_not_stored_with_a_changed_object():
    secret = "0123456789abcdef-sesame"

    template = string.Template(secret)
    template.password = "hunter2"
    program = Program(template)
    template.count = 1
    stored = program.baseline.strings.encode(walk(program.roots, program.baseline).graph) + program.baseline.encode()
    assert b"count" in stored and secret.encode() not in stored and b"hunter2" not in stored


LARGE = {
    "masked array": (lambda: np.ma.array(np.zeros(1 << 20), fill_value=0), lambda a: a.fill(1), lambda a: a.sum()),
    "table": (
        lambda: library("pandas").DataFrame({"loss": np.zeros(1 << 18), "name": "sample"}),
        lambda table: table.insert(0, "seen", 1),
        lambda table: table.seen.sum(),
    ),
}


@pytest.mark.parametrize("name", LARGE)
def test_large_data_is_not_hashed_for_each_snapshot_but_a_change_is_found(name, monkeypatch):
    make, change, read = LARGE[name]
    monkeypatch.setattr(full_checks, "ALLOWANCE_S", 0.0)
    monkeypatch.setattr(full_checks.FullChecks, "_is_due", lambda *_: False)
    earlier, later = Program(make()), Program(make())
    with mock.patch.object(pickling, "reduce", side_effect=pickling.reduce) as reduce:
        for _ in range(3):
            repr(earlier.held)
            earlier.capture()
        reduce.reset_mock()
        repr(earlier.held)
        assert not earlier.capture().tensors and not reduce.called

    change(earlier.held)
    assert later.restore(earlier.capture()) == [] and read(later.held) == read(earlier.held)


def test_the_pandas_objects_of_format_16_are_restored():
    pandas = library("pandas")
    cells = '[[0, 1], ["label", "seen"], [["category", ["dog", "cat"]], ["int64", [3, 4]]]]'
    graph = [
        GraphNode(Kind.SCOPE, "", ["__main__"], [[1]]),
        GraphNode(Kind.SCOPE, "", ["held", "time"], [[2], [3]]),
        GraphNode(Kind.STATE, f"{pandas.DataFrame.__module__}:DataFrame", data=cells),
        GraphNode(Kind.VALUE, "pandas:Timestamp", data=[5, "<M8[s]", None]),
    ]
    program = Program(labels())
    assert program.restore(Capture(nodes.decode(nodes.encode(graph), nodes.Graph), [], {})) == []
    assert (program.held.seen.tolist(), program.held.label.cat.codes.tolist()) == ([3, 4], [0, 2])
    assert program.names["time"] == pandas.Timestamp(5, unit="s")


def test_an_object_that_format_16_has_only_hashed_is_a_doubt_and_no_loss():
    scopes = [GraphNode(Kind.SCOPE, "", ["__main__"], [[1]]), GraphNode(Kind.SCOPE, "", ["held"], [[2]])]
    saved = [*scopes, GraphNode(Kind.UNKNOWN, "statistics:NormalDist", data=12345)]
    doubts = []
    assert list(compare.differences(saved, [], Program(statistics.NormalDist()).capture().graph, (), (), doubts)) == []
    assert [doubt.code for doubt in doubts] == ["opaque_object"]


def test_a_signature_that_the_loop_has_created_is_restored_whatever_its_annotations_name():
    def update(value: torch.Tensor | None, weight: float = 0.5) -> torch.Tensor: ...

    earlier, later = Program([]), Program([])
    earlier.held.append(inspect.signature(update))
    assert later.restore(earlier.capture()) == []
    bound = later.held[0].bind(3)
    bound.apply_defaults()
    assert bound.arguments == {"value": 3, "weight": 0.5}


def test_an_object_that_is_rebuilt_beside_an_equal_one_is_not_left_empty(monkeypatch):
    monkeypatch.setattr("lmres.adapters.variables.pickling.Pickle.is_same", lambda *_: True)
    then, now, _ = carry(lambda: {"curve": np.poly1d([1, 2])}, lambda held: held.update(curve=np.poly1d([1, 2])))
    assert now["curve"](3) == then["curve"](3)


def test_the_arguments_of_a_constructor_need_no_truth_value():
    """An array has none, and neither has a clause in the cache of SQLAlchemy's engine."""
    assert pickling.dump(np.linalg.eigh(np.eye(2))).stream
