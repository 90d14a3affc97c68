"""Only its adapter names the classes of a framework. The core asks the registry for their properties."""

import ast
import re
from collections.abc import Iterator

import pytest

from lmres.adapters.frameworks.builtin import FRAMEWORKS
from lmres.adapters.interpose.table import TABLE
from tests.support.repository import ROOT

NOT_CORE = ("adapters/frameworks/", "migrations/")
PATCH_TABLE = "adapters/interpose/table.py"
"""Documents the patches of all packages, including those of the adapters."""
EXCEPTIONS = {
    ("adapters/interpose/checkpoints.py", "PreTrainedModel"): "is also patched in workers that load no adapters",
    ("adapters/detectors/replay/parts.py", "FullyShardedDataParallel"): "torch's own class",
}
OTHER_CLASSES = (
    r"DeepSpeed\w+|Megatron\w+|Lightning(Module|Optimizer)|_Fabric\w+|Accelerated\w+|OptimizersContainer|Trainer"
    r"|(FP16|BF16)_\w*Optimizer|Float16Optimizer\w*|Distributed(Fused\w+|Optimizer)|ZeROOptimizer|OSS|ShardedDataParallel"
)
"""Well-known classes that no adapter declares or patches."""


def framework_names() -> re.Pattern[str]:
    names = {name for framework in FRAMEWORKS for name in (*framework.sharded_by, *framework.flattened_by)}
    packages = {package.partition(".")[0] for framework in FRAMEWORKS for package in framework.packages} - {"torch"}
    for target in (target for row in TABLE for target in row.targets):
        package, *parts = target.split(".")
        if package in packages:
            names.update(part for part in parts if re.match(r"_?[A-Z]", part))
    return re.compile("|".join([OTHER_CLASSES, *map(re.escape, sorted(names))]))


def names_in(source: str) -> Iterator[str]:
    """Yield the attributes, the imported names, and the strings split at dots and colons. Prose thus never matches."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Attribute(attr=name) | ast.alias(name=name):
                yield name
            case ast.Constant(value=str(text)):
                yield from re.split("[.:]", text)


@pytest.mark.slow
def test_the_core_names_no_class_of_a_framework() -> None:
    pattern = framework_names()
    found = set()
    for path in (ROOT / "lmres").rglob("*.py"):
        file = path.relative_to(ROOT / "lmres").as_posix()
        if not file.startswith((*NOT_CORE, PATCH_TABLE)):
            found.update((file, name) for name in names_in(path.read_text("utf-8")) if pattern.fullmatch(name))
    assert found == set(EXCEPTIONS), "declare the property in the adapter: see 'Add a framework' in CONTRIBUTING.md"


@pytest.mark.parametrize(
    "source",
    [
        "root['class'] == 'PipelineEngine'",
        "isinstance(optimizer, module.ChainedOptimizer)",
        "from torch.distributed.optim import ZeroRedundancyOptimizer",
        "WRAPPERS = {'fairscale.optim.oss.OSS'}",
    ],
)
def test_each_way_to_name_a_class_is_found(source: str) -> None:
    assert any(map(framework_names().fullmatch, names_in(source)))
