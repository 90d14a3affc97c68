"""Bytecode analysis that determines what a frame holds at a given instruction.

The analysis finds the depth of the value stack, the stack slots that hold loop iterators, and the live variables.
"""

from __future__ import annotations

import dis
import functools
import sys
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping
from inspect import CO_OPTIMIZED
from types import CodeType

from lmres.adapters.spi.side_effects import nested_code

ITERATOR_SLOTS = 2 if sys.version_info >= (3, 15) else 1
"""Number of stack slots that a ``for`` loop uses.

Since Python 3.15, a loop keeps either an iterator and a null pointer, or a sequence and an index.
"""
_JUMPS = frozenset(dis.hasjrel + dis.hasjabs)
_GOTOS = ("JUMP_FORWARD", "JUMP_ABSOLUTE", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT")
_TERMINATORS = ("RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE", *_GOTOS)
_CALLS = ("CALL", "CALL_KW", "CALL_METHOD", "CALL_FUNCTION", "CALL_FUNCTION_KW", "CALL_FUNCTION_EX")
_VARIABLES = ("FAST", "NAME", "GLOBAL", "DEREF")
_READS_ALL = frozenset({"locals", "globals", "vars", "eval", "exec"})
_flows: dict[int, ControlFlow] = {}


def control_flow(code: CodeType) -> ControlFlow:
    """Return the cached analysis of a code object. The cache is keyed by id, because hashing code objects is slow."""
    flow = _flows.get(id(code))
    if flow is None:
        flow = _flows.setdefault(id(code), ControlFlow(code))
    return flow


class ControlFlow:
    """The control flow graph of one code object.

    An *offset* is a bytecode offset, as in a frame's ``f_lasti``. An *index* is a position in ``instructions``. A
    *slot* is a position on the value stack, counted from the bottom.
    """

    def __init__(self, code: CodeType) -> None:
        self.code = code
        self.instructions = list(dis.get_instructions(code))
        self.depths: dict[int, int] = {}
        """The stack depth before each reachable instruction, by instruction index."""
        self._offsets = [instruction.offset for instruction in self.instructions]
        self._iterators: dict[int, tuple[int, ...]] = {}
        self._successors: dict[int, list[int]] = {}
        self._normal_successors: dict[int, list[int]] = {}
        self._variables: dict[int, tuple[frozenset[str], frozenset[str]]] = {}
        self._build_graph(getattr(dis.Bytecode(code), "exception_entries", ()))

    def index(self, offset: int) -> int:
        """Return the index of the instruction at a bytecode offset."""
        return max(0, bisect_right(self._offsets, offset) - 1)

    def _build_graph(self, handlers: Iterable[tuple[int, int, int, int, bool]]) -> None:
        """Compute the successors, stack depth and iterator slots of each reachable instruction."""
        handler_by_index = {}
        for start, end, target, depth, pushes_offset in handlers:
            handler_depth = depth + 1  # the exception
            if pushes_offset:
                handler_depth += 1
            for index in range(self.index(start), self.index(end - 1) + 1):
                handler_by_index[index] = self.index(target), handler_depth

        pending: list[tuple[int, int, tuple[int, ...]]] = [(0, 0, ())]
        while pending:
            index, depth, slots = pending.pop()
            if index in self.depths:
                continue
            instruction = self.instructions[index]
            slots = tuple(slot for slot in slots if slot < depth)
            if instruction.opname == "FOR_ITER":
                slots = (*slots, depth - ITERATOR_SLOTS)
            elif starts_yield_from(instruction):
                slots = (*slots, depth - 1)
            self.depths[index] = depth
            self._iterators[index] = slots

            successors = []
            if instruction.opcode in _JUMPS:
                successors.append((self.index(instruction.argval), depth + _stack_effect(instruction, jump=True)))
            if instruction.opname not in _TERMINATORS and index + 1 < len(self.instructions):
                successors.append((index + 1, depth + _stack_effect(instruction, jump=False)))
            pending += [(target, target_depth, slots) for target, target_depth in successors]
            self._normal_successors[index] = [target for target, _ in successors]

            if index in handler_by_index:
                target, handler_depth = handler_by_index[index]
                handler_slots = tuple(slot for slot in slots if slot < handler_depth - 1)
                pending.insert(0, (target, handler_depth, handler_slots))
                successors.append(handler_by_index[index])
            self._successors[index] = [target for target, _ in successors]

    @functools.cached_property
    def lines(self) -> list[int]:
        """The source line of each instruction, or 0 for an instruction without a line."""
        lines = [0] * len(self.instructions)
        for start, end, line in self.code.co_lines():
            for index in range(bisect_left(self._offsets, start), bisect_left(self._offsets, end)):
                lines[index] = line or 0
        return lines

    def iterator_slots(self, offset: int) -> tuple[int, ...]:
        """Return the slots with the iterators of the running ``for`` loops and ``yield from``, outermost first."""
        if offset >= 0:
            return self._iterators.get(self.index(offset), ())
        return ()

    def callee_slot(self, offset: int) -> int | None:
        """Return the lowest stack slot that a call instruction uses, or None for any other instruction."""
        index = self.index(offset)
        instruction = self.instructions[index]
        if instruction.opname in _CALLS:
            return self.depths[index] + _stack_effect(instruction, jump=False) - 1
        return None

    def for_iter_slot(self, offset: int) -> int | None:
        """Return the slot of the iterator that a ``FOR_ITER`` advances, or None for any other instruction."""
        index = self.index(offset)
        while self.instructions[index].opname == "EXTENDED_ARG":
            index += 1
        if self.instructions[index].opname == "FOR_ITER":
            return self.depths[index] - ITERATOR_SLOTS
        return None

    def yield_number(self, offset: int) -> int:
        """Return the 1-based number of the ``yield`` at which a generator with this offset is suspended.

        Unlike the offset, this number can stay the same when the source is edited.
        """
        return next((number for number, yield_offset in enumerate(self.yield_offsets, 1) if offset <= yield_offset), 0)

    @functools.cached_property
    def yield_offsets(self) -> list[int]:
        """An upper bound for a suspended generator's offset at each ``yield``, which varies by Python version."""
        return [
            instruction.offset + 2
            for instruction in self.instructions
            if instruction.opname in ("YIELD_VALUE", "YIELD_FROM")
        ]

    def shared_loops(self, offset: int, other: int) -> int:
        """Return the number of loops that enclose both offsets."""
        loops = self._loop_starts(offset)
        other_loops = self._loop_starts(other)
        return sum(1 for loop, other_loop in zip(loops, other_loops, strict=False) if loop == other_loop)

    def _loop_starts(self, offset: int) -> list[int]:
        by_slot = {}
        for index, instruction in enumerate(self.instructions[: self.index(offset) + 1]):
            if index in self._iterators and (instruction.opname == "FOR_ITER" or starts_yield_from(instruction)):
                innermost_slot = self._iterators[index][-1]
                by_slot[innermost_slot] = index
        return [by_slot.get(slot, -1) for slot in self.iterator_slots(offset)]

    def is_entered_once(self, offset: int, slot: int) -> bool:
        """Return whether the running loop with its iterator in this slot is outside all other loops."""
        start = self._loop_starts(offset)[self.iterator_slots(offset).index(slot)]
        creation = start - 1 if self.instructions[start].opname == "FOR_ITER" else start
        while self.instructions[creation].opname == "EXTENDED_ARG":
            creation -= 1
        return not self.is_in_loop(self.instructions[creation].offset)

    def is_in_loop(self, offset: int) -> bool:
        index = self.index(offset)
        return index in _reachable(list(self._successors[index]), self._successors)

    def repeats_without_exception(self, offset: int) -> bool:
        """Return whether an instruction can run again without an exception in between. False in a retry loop."""
        index = self.index(offset)
        return index in _reachable([index], self._normal_successors)

    def assigned_and_dead(self, offset: int) -> tuple[frozenset[str], frozenset[str]]:
        """Return the variables that the enclosing loops assign, and those whose current values are never read."""
        index = self.index(offset)
        if index not in self._variables:
            in_loops = _reachable([index], self._successors) & _reachable([index], self._predecessors)
            accesses = (_variable_accesses(self.instructions[member]) for member in in_loops)
            assigned = frozenset(name for stored, _ in accesses for name in stored)
            if self.code.co_flags & CO_OPTIMIZED:
                local_names = frozenset(self.code.co_varnames)
            else:
                local_names = assigned
            dead = local_names - self._read_by_nested_code - self._live_variables.get(index, local_names)
            self._variables[index] = assigned, dead
        return self._variables[index]

    @functools.cached_property
    def _predecessors(self) -> dict[int, list[int]]:
        predecessors: dict[int, list[int]] = {index: [] for index in self._successors}
        for index, targets in self._successors.items():
            for target in targets:
                predecessors[target].append(index)
        return predecessors

    @functools.cached_property
    def _live_variables(self) -> dict[int, frozenset[str]]:
        """The variables that may be read before their next assignment, by instruction index.

        Empty if the code could read any variable dynamically, for example through ``locals`` or ``eval``.
        """
        if not _READS_ALL.isdisjoint(self.code.co_names):
            return {}
        live = dict.fromkeys(self._successors, frozenset[str]())
        accesses = {index: _variable_accesses(self.instructions[index]) for index in live}
        pending = sorted(live)
        while pending:
            index = pending.pop()
            targets = self._successors[index]
            stored, read = accesses[index]
            if len(targets) == 1:
                live_in = live[targets[0]]
            else:
                live_in = frozenset[str]().union(*map(live.__getitem__, targets))
            if stored or read:
                live_in = live_in.difference(stored).union(read)
            if live_in != live[index]:
                live[index] = live_in
                pending += self._predecessors[index]
        return live

    @functools.cached_property
    def _read_by_nested_code(self) -> frozenset[str]:
        if self.code.co_flags & CO_OPTIMIZED:
            return frozenset(self.code.co_cellvars)
        return frozenset(name for inner in nested_code(self.code) for name in inner.co_names)


def starts_yield_from(instruction: dis.Instruction) -> bool:
    """Return whether the instruction gets the iterator of a ``yield from``."""
    return instruction.opname == "GET_YIELD_FROM_ITER" or (instruction.opname == "GET_ITER" and bool(instruction.arg))


def _stack_effect(instruction: dis.Instruction, *, jump: bool) -> int:
    if instruction.opname == "RETURN_GENERATOR":  # pushes the value that starts the generator, which is popped next
        return 1
    if instruction.opname == "GEN_START":
        return 0
    return dis.stack_effect(instruction.opcode, instruction.arg, jump=jump)


def _variable_accesses(instruction: dis.Instruction) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the variables that an instruction assigns, and those that it reads."""
    opname = instruction.opname
    if not opname.startswith(("LOAD", "STORE", "DELETE")) or not any(kind in opname for kind in _VARIABLES):
        return (), ()
    if type(instruction.argval) is tuple:
        names = instruction.argval
    else:
        names = (instruction.argval,)

    if opname == "STORE_FAST_LOAD_FAST":
        stored, loaded = names
        if stored == loaded:
            return (stored,), ()
        return (stored,), (loaded,)
    if opname.startswith("STORE"):
        return names, ()
    return (), names


def _reachable(pending: list[int], edges: Mapping[int, list[int]]) -> set[int]:
    reached: set[int] = set()
    while pending:
        unvisited = [target for target in edges.get(pending.pop(), ()) if target not in reached]
        reached.update(unvisited)
        pending += unvisited
    return reached
