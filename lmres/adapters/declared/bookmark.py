"""Keep the state of the latest ``end_step`` available without a snapshot, because that call may be the last.

After its loop, a program may evaluate, advance its epoch, step a scheduler or swap weights. A bookmark therefore copies
all that is small: the random generators, the settings of optimizers and schedulers, plain values and small tensors. Of
large tensors it keeps a sample, which shows later whether they still have their values. It never waits for a device.
"""

import contextlib
import copy
import ctypes
import functools
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch

from lmres.adapters.capture import rng, rng_seeds
from lmres.adapters.capture.tensors import has_readable_values, local_part, plain_tensor_ops, view_as_bits
from lmres.adapters.declared.states import named_generators
from lmres.adapters.steps.registry import ProgramObjects

MAX_COPIED_BYTES = 256 << 10
"""The size up to which the tensors of the models, or of one registered object, are copied instead of sampled."""
MAX_COPIED_BUFFER_BYTES = 16 << 20
SAMPLED_TENSORS = 16
SAMPLED_ELEMENTS = 32
MAX_COPY_S = 0.001
MAX_COPY_SHARE = 0.005
MAX_SLOW_COPIES = 3
"""An object is no longer copied after it has exceeded both limits in so many consecutive steps."""
_TWISTER_BYTES = 625 * 4
"""The words and the position of a Mersenne Twister."""
_HAS_GAUSS = 3
_ATOMS = frozenset({type(None), bool, int, float, str, bytes})


class _TensorMark:
    """The values of some tensors at one moment: all of them if they are small, and otherwise a sample."""

    def __init__(self, max_bytes: int = MAX_COPIED_BYTES) -> None:
        self._max_bytes = max_bytes
        self.is_complete = True
        self.marked: Sequence[torch.Tensor] = ()
        self._chosen: list[torch.Tensor] = []
        self._addresses: list[int] = []
        self._views: list[list[torch.Tensor]] = []
        """Flat views of the marked elements, grouped by device and dtype."""
        self._values: list[torch.Tensor] = []

    def set(self, tensors: Sequence[torch.Tensor]) -> None:
        """Mark the current values. This is fastest if ``tensors`` is the same list as in the previous call."""
        if tensors is not self.marked or self._has_moved():
            self._choose(tensors)
        self._values = [torch.cat(views) for views in self._views]

    @property
    def has_values(self) -> bool:
        return bool(self._values)

    def _has_moved(self) -> bool:
        return [local_part(tensor).data_ptr() for tensor in self._chosen] != self._addresses

    def _choose(self, tensors: Sequence[torch.Tensor]) -> None:
        self.marked = tensors
        with plain_tensor_ops():
            readable = (tensor for tensor in tensors if has_readable_values(local_part(tensor)))
            chosen = [tensor for tensor in readable if local_part(tensor).is_contiguous()]
            self.is_complete = sum(local_part(tensor).nbytes for tensor in chosen) <= self._max_bytes
            if not self.is_complete:
                chosen = [chosen[0], *chosen[:: -(len(chosen) // SAMPLED_TENSORS + 1)]]
            self._chosen = chosen
            self._addresses = [local_part(tensor).data_ptr() for tensor in chosen]
            self._views = self._current_views()

    def _current_views(self) -> list[list[torch.Tensor]]:
        groups: dict[object, list[torch.Tensor]] = {}
        for tensor in self._chosen:
            flat = local_part(tensor).data.reshape(-1)
            if not self.is_complete:
                flat = flat[len(flat) // 2 :][:SAMPLED_ELEMENTS]
            groups.setdefault((flat.device, flat.dtype), []).append(flat)
        return list(groups.values())

    def has_changed(self) -> bool:
        """Return whether the tensors now have other values. This waits for the device."""
        with plain_tensor_ops():
            current = [torch.cat(views) for views in self._current_views()]
            return len(current) != len(self._values) or not all(
                now.device == then.device and now.dtype == then.dtype and view_as_bits(now).equal(view_as_bits(then))
                for now, then in zip(current, self._values, strict=True)
            )

    def is_lost(self) -> bool:
        return (not self.is_complete or self._has_moved()) and self.has_changed()

    def swap(self) -> None:
        """Exchange the tensors' values with the marked ones, if these are complete."""
        if not self.is_complete or self._has_moved():
            return
        with plain_tensor_ops(), torch.inference_mode():
            marked, self._values = self._values, [torch.cat(views) for views in self._views]
            for views, flat in zip(self._views, marked, strict=True):
                torch._foreach_copy_(views, flat.split([len(view) for view in views]))


class _NumpyMark:
    """The state of NumPy's global generator. Reading it takes 0.1 ms, so that waits for its memory to change."""

    def __init__(self) -> None:
        self._bit_generator: object = None
        self._memory: Any = None
        self._contents = b""
        self._states: rng_seeds.RngStates = {}

    def read(self) -> rng_seeds.RngStates:
        numpy_random = sys.modules.get("numpy.random")
        if numpy_random is None:
            return {}
        bit_generator = numpy_random.mtrand._rand._bit_generator
        if bit_generator is self._bit_generator and self._memory.raw == self._contents:
            return self._states

        state = numpy_random.get_state()
        self._states = {"numpy": (state, functools.partial(numpy_random.set_state, state))}
        self._bit_generator = None
        if type(state) is tuple and not state[_HAS_GAUSS]:  # a cached normal number is drawn without a change of memory
            self._bit_generator = bit_generator
            self._memory = (ctypes.c_char * _TWISTER_BYTES).from_address(bit_generator.ctypes.state_address)
            self._contents = self._memory.raw
        return self._states


def _copy_values(value: Any, tensors: list[torch.Tensor], copies: dict[int, object]) -> Any:
    """Copy a nested value except for its tensors, which are appended to ``tensors``.

    ``copies`` receives the copies of arrays and other objects by id, so that one that occurs twice is copied once.
    """
    cls = type(value)
    if cls is dict:
        return {
            key: item if type(item) in _ATOMS else _copy_values(item, tensors, copies) for key, item in value.items()
        }
    if cls is list or cls is tuple:
        return cls([item if type(item) in _ATOMS else _copy_values(item, tensors, copies) for item in value])
    if isinstance(value, torch.Tensor):
        tensors.append(value)
        return value
    if isinstance(value, dict):
        copied = copy.copy(value)
        for key, item in value.items():
            copied[key] = _copy_values(item, tensors, copies)
        return copied
    if cls is deque:
        return deque(_copy_values(list(value), tensors, copies), value.maxlen)
    if id(value) not in copies:
        copies[id(value)] = copy.copy(value)
    return copies[id(value)]


class _StateMark:
    """The state of one registered object. A snapshot stores the mark in place of the object."""

    def __init__(self) -> None:
        self.tensors = _TensorMark()
        self.slow_copies = 0
        self._state: object = None
        self._listed: list[torch.Tensor] = []

    def set(self, added: Any) -> None:
        listed: list[torch.Tensor] = []
        self._state = _copy_values(added.state_dict(), listed, {})
        if list(map(id, listed)) != list(map(id, self._listed)):
            self._listed = listed
        if listed or self.tensors.has_values:
            self.tensors.set(self._listed)

    def state_dict(self) -> object:
        return self._state

    def load_state_dict(self, state: object) -> None:
        raise TypeError("a bookmark is only stored; a restore loads the original object")


class Bookmark:
    """The state at the latest call of ``set``. It keeps the models and optimizers of that step alive.

    Args:
        objects: The program's models, optimizers and schedulers.
        added_states: The registered objects, by name. They must not change after the first ``set``.
        copies_buffers: Whether the state must outlast a forward pass, which may change the models' buffers.
    """

    def __init__(
        self, objects: ProgramObjects, added_states: Mapping[str, object], *, copies_buffers: bool = False
    ) -> None:
        self._copies_buffers = copies_buffers
        self._objects = objects
        self._added_states = added_states
        self._set_s = 0.0
        self._numpy_mark = _NumpyMark()
        self.release()

    def release(self) -> None:
        """Drop the bookmark, and all references to the program's objects."""
        self._is_listed = False
        self._kept: list[object] = []
        self._weights: list[torch.Tensor] = []
        self._weight_mark = _TensorMark()
        self._tensor_states: list[tuple[_TensorMark, list[torch.Tensor]]] = []
        self._state_marks: dict[str, _StateMark] = {}
        self._generators: dict[str, object] = {}
        self._rng_states: rng_seeds.RngStates = {}
        self._settings: list[dict[str, Any]] = []
        """The optimizers' parameter groups and the schedulers' attributes."""
        self._marked_settings: list[dict[str, Any]] = []
        self.uncopied_states: list[str] = []
        """The registered objects that take too long to copy, and that ``applied`` leaves as they are."""

    def forget_objects(self) -> None:
        """Make the next ``set`` list the program's objects again."""
        self._is_listed = False

    def _list_objects(self) -> None:
        objects = self._objects
        self.release()
        self._is_listed = True
        self._kept = objects.tracked()
        modules = objects.modules()
        buffers = [buffer for module in modules for buffer in module._buffers.values() if buffer is not None]
        parameters = objects.parameters(()) or objects.parameters(modules)
        if self._copies_buffers and buffers:
            self._tensor_states.append(
                (_TensorMark(MAX_COPIED_BUFFER_BYTES), list({id(each): each for each in buffers}.values()))
            )
            buffers = []
        self._weights = list({id(tensor): tensor for tensor in (*buffers, *parameters)}.values())
        self._generators = named_generators(self._added_states)
        for name, added in self._added_states.items():
            if isinstance(added, torch.nn.Module):
                self._tensor_states.append((_TensorMark(), [*added.buffers(), *added.parameters()]))
            elif isinstance(added, torch.Tensor):
                self._tensor_states.append((_TensorMark(), [added]))
            elif not isinstance(added, rng.GeneratorState):
                self._state_marks[name] = _StateMark()

    def set(self) -> None:
        """Mark the current state."""
        if not self._is_listed:
            self._list_objects()
        self._rng_states = rng_seeds.collect_states(self._generators, with_numpy=False) | self._numpy_mark.read()
        self._settings = [group for optimizer in self._objects.optimizers for group in optimizer.param_groups]
        self._settings += map(vars, self._objects.schedulers)
        self._marked_settings = list(map(dict, self._settings))
        self._weight_mark.set(self._weights)
        for mark, tensors in self._tensor_states:
            mark.set(tensors)
        if self._state_marks:
            self._mark_states()

    def _mark_states(self) -> None:
        start_s = time.perf_counter()
        limit_s = max(MAX_COPY_S, MAX_COPY_SHARE * (start_s - self._set_s))
        start_cpu_s = time.thread_time()
        for name, mark in list(self._state_marks.items()):
            mark.set(self._added_states[name])
            end_cpu_s = time.thread_time()
            mark.slow_copies = mark.slow_copies + 1 if end_cpu_s - start_cpu_s > limit_s else 0
            start_cpu_s = end_cpu_s
            if mark.slow_copies >= MAX_SLOW_COPIES:
                del self._state_marks[name]
                self.uncopied_states.append(name)
        self._set_s = start_s

    def _tensor_marks(self) -> list[_TensorMark]:
        of_states = [mark.tensors for mark in self._state_marks.values()]
        return [self._weight_mark, *(mark for mark, _ in self._tensor_states), *of_states]

    def has_other_weights(self) -> bool:
        """Return whether the models' tensors differ from the marked ones. This waits for the device."""
        return self._weight_mark.has_changed()

    def depends_on(self, module: torch.nn.Module) -> bool:
        """Return whether the bookmark would be lost if the parameters of a module were overwritten."""
        sampled = {id(tensor) for mark in self._tensor_marks() if not mark.is_complete for tensor in mark.marked}
        return not sampled.isdisjoint(map(id, module.parameters()))

    def is_lost(self) -> bool:
        """Return whether a tensor that was not copied has changed. This waits for the device."""
        return any(mark.is_lost() for mark in self._tensor_marks())

    @contextlib.contextmanager
    def applied(self) -> Iterator[Mapping[str, object]]:
        """Give the program's objects their marked state for a block, and yield substitutes for registered objects."""
        with contextlib.ExitStack() as undo:
            undo.callback(_call_all, rng_seeds.collect_states(self._generators))
            _call_all(self._rng_states)
            for settings, marked in zip(self._settings, self._marked_settings, strict=True):
                undo.callback(settings.update, dict(settings))
                settings.update(marked)
            for mark in self._tensor_marks():
                mark.swap()
                undo.callback(mark.swap)
            yield self._state_marks


def _call_all(states: Mapping[str, tuple[object, Callable[[], object]]]) -> None:
    for _, restore in states.values():
        restore()
