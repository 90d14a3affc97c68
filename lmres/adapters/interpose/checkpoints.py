"""Wrap the library functions with which a program saves and loads user checkpoints."""

import sys
from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any

from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.imports import when_imported

_FUNCTIONS_BY_MODULE = {
    "torch.distributed.checkpoint.state_dict_saver": ("save", "async_save", "save_state_dict"),
    "torch.distributed.checkpoint.state_dict_loader": ("load", "load_state_dict"),
    "safetensors.torch": ("save_file", "save_model", "load_file", "load_model"),
}
SERIALIZATION_OPENERS = ("_open_zipfile_writer", "_open_file_like")
"""The context managers in ``torch.serialization`` that enclose the I/O of ``torch.save`` and ``torch.load``."""


def wrap_checkpoint_functions(
    make_wrapper: Callable[[Callable[..., Any], bool], Callable[..., object]], failure_warning: str
) -> None:
    """Wrap the save and load functions of each supported library as soon as the library is imported.

    Args:
        make_wrapper: Builds a wrapper, given the original function and whether that function saves a checkpoint.
        failure_warning: The warning to log if a library cannot be patched.
    """

    def wrap(names: tuple[str, ...], owner: ModuleType | type) -> None:
        package = sys.modules.get(owner.__name__.rpartition(".")[0])
        for name in names:
            if hasattr(owner, name):
                is_save = "save" in name
                patches.wrap(
                    table.LIBRARY_CHECKPOINTS,
                    owner,
                    name,
                    lambda original: make_wrapper(original, is_save),  # noqa: B023
                    package,
                )

    def wrap_transformers(module: ModuleType) -> None:
        wrap(("save_pretrained",), module.PreTrainedModel)

    for module_name, names in _FUNCTIONS_BY_MODULE.items():
        when_imported(module_name, partial(wrap, names), failure_warning)
    # ``save_pretrained`` writes several files, and may spend a long time between two of them.
    when_imported("transformers.modeling_utils", wrap_transformers, failure_warning)
