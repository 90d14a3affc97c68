"""A store type is one entry in the table: no other code knows its name, and the entry is enough to use it."""

import ast

import msgspec
import pytest

from lmres.cli.doctor.run import check_store_types
from lmres.errors import ConfigError
from lmres.observer.client import RunAddress
from lmres.rendezvous.agent.connect import connect
from lmres.rendezvous.options import RDZV_CONF_KEYS, parse_options
from lmres.store.address import StoreAddress
from lmres.store.backends.store_type import StoreFinding, StoreOption, StoreType
from lmres.store.backends.table import STORE_OPTIONS, STORE_TYPES
from tests.support.memory_store import MemoryStore
from tests.support.repository import ROOT

MAY_KNOW_NAMES = (ROOT / "lmres/store", ROOT / "lmres/prefix/torch_backends.py")
"""The second has the names of torch's own backends."""
COMMON_WORDS = {"file"}
"""These count only in a test that mentions a store."""


def is_test(node):
    is_string_test = isinstance(node, ast.Call) and getattr(node.func, "attr", "") in ("startswith", "endswith")
    return is_string_test or isinstance(node, (ast.Compare, ast.MatchValue))


def name_tests(source):
    """Return the expressions that compare something with the name of a store type."""
    found = []
    for test in filter(is_test, ast.walk(ast.parse(source))):
        text = ast.unparse(test)
        names = {node.value for node in ast.walk(test) if isinstance(node, ast.Constant)} & STORE_TYPES.keys()
        mentions_store = "store" in text.lower()
        uses_name = isinstance(test, ast.Compare) and any(name in text for name in ("_TYPE.name", "store_type.name"))
        if names - COMMON_WORDS or (names and mentions_store) or uses_name:
            found.append(text)
    return found


def test_no_code_outside_the_store_tests_the_name_of_a_type():
    found = {}
    for path in (ROOT / "lmres").rglob("*.py"):
        source = path.read_text("utf-8")
        has_name = "type.name" in source.lower() or any(f'"{name}"' in source for name in STORE_TYPES)
        if has_name and not any(map(path.is_relative_to, MAY_KNOW_NAMES)) and (tests := name_tests(source)):
            found[str(path.relative_to(ROOT))] = tests
    assert found == {}, "ask for a property of the StoreType instead"


@pytest.mark.parametrize(
    "source",
    [
        'address.type == "etcd"',
        'kind not in ("tcp", "udp")',
        'conf.get("store_type") == "file"',
        'kind.startswith("etcd")',
        "address.type != DEFAULT_TYPE.name",
        'match kind:\n case "tcp": pass',
    ],
)
def test_a_test_of_a_name_is_noticed(source):
    assert len(name_tests(source)) == 1


@pytest.mark.parametrize("name", STORE_TYPES)
def test_each_type_and_its_options_are_documented(name):
    assert f"`{name}`" in RDZV_CONF_KEYS["store_type"]
    assert all(option.key.startswith(f"{name}_") for option in STORE_TYPES[name].options)


class ServiceClient(MemoryStore):
    def connect_probe(self, *, timeout_ms):
        """The store is always up."""

    def local_address(self):
        return "127.0.0.1"


class ServiceType(StoreType):
    name = "service"
    summary = "`service` for tests"
    default_port = 7000
    options = (StoreOption("service_database", "the database"),)

    def open(self, address, caller):
        return ServiceClient()

    def doctor_checks(self):
        return {"service": lambda store, prefix, timeout_ms: StoreFinding("warn", prefix, "advice")}


def parse(**conf):
    return parse_options(endpoint="127.0.0.1", run_id="run", min_nodes=1, max_nodes=1, local_addr=None, config=conf)


def test_an_entry_in_the_table_is_enough_to_use_a_new_type(monkeypatch, tmp_path):
    (option,) = ServiceType.options
    monkeypatch.setitem(STORE_TYPES, "service", ServiceType())
    monkeypatch.setitem(STORE_OPTIONS, option.key, option)
    monkeypatch.setitem(RDZV_CONF_KEYS, option.key, option.description)
    conf = {"store_type": "service", "service_database": "4", "secret_file": "none"}

    options = parse(**conf)
    assert options.port == 7000
    sent = msgspec.json.decode(msgspec.json.encode(options.store), type=StoreAddress)
    assert sent.rdzv_conf == {"store_type": "service", "service_database": "4"}
    connection = connect(options, client_id="a", state_dir=tmp_path, heartbeat_timeout_s=None)
    assert isinstance(connection.store, ServiceClient) and connection.server is None

    run = RunAddress("127.0.0.1", "run", conf)
    assert run.store_host is None
    results = check_store_types(run)
    assert (results["etcd"].status, results["service"].status) == ("skip", "warn")

    with pytest.raises(ConfigError, match="it needs store_type=service"):
        parse(service_database="4")
