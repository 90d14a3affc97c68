"""The JSON in a snapshot's header, which describes its tensors. ``capture.layout`` arranges the bytes."""

from collections.abc import Mapping, Sequence
from typing import Any, TypeAlias, TypedDict

import msgspec

FORMAT = 18
"""The format version of snapshots and their notes. Any format change needs a new version and a migration."""
Json: TypeAlias = "bool | int | float | str | Sequence[Json] | Mapping[str, Json] | None"
RootMeta = TypedDict("RootMeta", {"class": str, "parameters": list[list[str]], "buffers": list[list[str]]})
"""A model's header entry. Parameters and buffers are listed as ``[tensor name, item name]``."""
ParameterStates = list[tuple[int, int, Json]]
"""``(group index, position in the group, encoded state)`` for each parameter that has optimizer state."""
OptimizerMeta = TypedDict("OptimizerMeta", {"class": str, "groups": list[list[str]], "state": ParameterStates})


class ShardSpec(TypedDict):
    """The position of a DTensor's local shard in the global tensor.

    Attributes:
        shape: The global shape.
        placements: The placement on each mesh axis, such as ``R`` or ``S(0)``.
        mesh: The shape of the device mesh.
        coordinate: This rank's mesh coordinate. Empty on a rank outside the mesh.
    """

    shape: Sequence[int]
    placements: Sequence[str]
    mesh: Sequence[int]
    coordinate: Sequence[int]


class ItemMetadata(TypedDict, total=False):
    """The properties in which an item differs from a plain contiguous CPU tensor.

    Attributes:
        shard: The position of a DTensor's shard.
        stride: The strides of a non-contiguous tensor.
        device: ``"cuda"`` for a GPU tensor.
        wrapper: The description of a wrapper subclass. See ``subclasses``.
    """

    shard: ShardSpec
    stride: list[int]
    device: str
    wrapper: dict[str, Any]


class SliceInfo(msgspec.Struct, array_like=True):
    """The elements that one rank has stored of a flattened parameter. See ``spi.forms.FlatSlice``.

    Attributes:
        source: The name of the stored parameter that contains the elements.
        offset: The position of the first element in ``source``.
        start: The number of the first element in the original parameter.
        count: The number of elements, which may be 0.
        shape: The original shape.
        stride: The original strides, if the parameter was not contiguous.
    """

    source: str
    offset: int
    start: int
    count: int
    shape: list[int]
    stride: list[int] | None


class StateDictInfo(msgspec.Struct):
    """The information that an export needs to rebuild a model's ``state_dict`` from its items.

    A prefix is the path of a module, with a trailing dot.

    Attributes:
        kind: The class name of the unwrapped model.
        wrapped: The prefixes whose final ``module.`` comes from a wrapper such as DDP. The name alone is ambiguous,
            because a model may also have a child called ``module``.
        aliases: ``[alias prefix, original prefix]`` for each repeated registration of a module.
        transient: The names of non-persistent buffers.
        shapes: The full shapes of expanded tensors, which are stored without repetitions (``tensors.unexpand``).
        files: The contents of the text files that a framework needs next to the weights, by prefix and file name.
        remarks: Warnings about what an export may lack.
        slices: This rank's slice of each flattened parameter, by its original name. None if they are unknown.
    """

    kind: str = msgspec.field(name="class")
    wrapped: list[str] = []
    aliases: list[list[str]] = []
    transient: list[str] = []
    shapes: dict[str, list[int]] = {}
    files: Mapping[str, Mapping[str, str]] = {}
    remarks: list[str] = []
    slices: dict[str, SliceInfo] | None = None


class _Contents(TypedDict):
    """The entries that describe the models, the optimizers and the program's own state.

    Attributes:
        state_dicts: Per model, the encoded ``StateDictInfo``.
        settings: Per optimizer, the hyperparameters of each parameter group.
        changing: Per optimizer, the parameter states that ``optimizers`` omits, such as those with Python numbers.
        others: Per optimizer, the state that belongs to no parameter.
        extra_tensors: ``[tensor name, item name]`` for each extra tensor.
        states: The name and the encoded value of each state that the program registered.
        extra_states: ``(root index, prefix, value, error)`` for each module with extra state.
    """

    roots: list[RootMeta]
    state_dicts: list[Json]
    optimizers: list[OptimizerMeta]
    settings: list[list[Json]]
    changing: list[ParameterStates]
    others: list[Json]
    extra_tensors: list[list[str]]
    states: list[tuple[str, Json]]
    extra_states: list[tuple[int, str, Json, str]]


class StoredMeta(_Contents):
    """The entries that an export and a resize keep of each rank's header.

    Attributes:
        omits_constant_tensors: Whether a rank has stored only those tensors of its variables that have changed. This is
            not written, but derived when the header is parsed.
    """

    omits_constant_tensors: bool


class Header(_Contents):
    """All entries that a capture writes. The layout adds ``types``: the dtypes of the items that safetensors lacks.

    Attributes:
        torch: The version of torch.
        items: The metadata of the parameters, the buffers and the optimizer states that ``optimizers`` lists.
        changing_items: The metadata of all other items.
        grads: The gradients, by the item names of their parameters. None stands for zeros.
        schedulers: Per scheduler, its ``class`` and its encoded ``state``.
        scalers: The same per gradient scaler.
        generators: ``[device type, item name]`` for each torch generator of the program.
        rng: The items that hold the global generators: ``cpu``, and ``cuda`` with the index of each device.
        extra: An encoded ``metadata.StateMetadata``, or None in the states of ``lmres.enable`` and of a ``Manager``.
    """

    format: int
    torch: str
    items: dict[str, ItemMetadata]
    changing_items: dict[str, ItemMetadata]
    grads: Json
    schedulers: list[Json]
    scalers: list[Json]
    generators: list[list[str]]
    rng: Json
    extra: object
