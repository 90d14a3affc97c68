"""Read from a function's bytecode what its frame holds at an instruction: how deep its stack is, where the iterators of
its loops lie, and which variables it will read again."""

from __future__ import annotations

import dis
import functools
import sys
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping
from inspect import CO_OPTIMIZED
from types import CodeType

from lmres.adapters.spi.outside import inner_code

ITERATOR_SLOTS = 2 if sys.version_info >= (3, 15) else 1
"""Since Python 3.15 a loop keeps an iterator and a null pointer on the stack, or a sequence and an index."""
_JUMPS = frozenset(dis.hasjrel + dis.hasjabs)
_GOTOS = ("JUMP_FORWARD", "JUMP_ABSOLUTE", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT")
_ENDS = ("RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE", *_GOTOS)
_CALLS = ("CALL", "CALL_KW", "CALL_METHOD", "CALL_FUNCTION", "CALL_FUNCTION_KW", "CALL_FUNCTION_EX")
_VARIABLES = ("FAST", "NAME", "GLOBAL", "DEREF")
_READS_ALL = frozenset({"locals", "globals", "vars", "eval", "exec"})
_flows: dict[int, Flow] = {}


def flow_of(code: CodeType) -> Flow:
    """Return the analysis of this code, which is made once. It is found by id, since to hash code is slow."""
    return _flows.get(id(code)) or _flows.setdefault(id(code), Flow(code))


class Flow:
    """The control flow of one code object. An ``offset`` is a frame's ``f_lasti``; a slot counts from the bottom of the
    stack."""

    def __init__(self, code: CodeType) -> None:
        self.code = code
        self.instructions = list(dis.get_instructions(code))
        self.depths: dict[int, int] = {}
        """The depth of the stack before each instruction that can be reached, by its index."""
        self._offsets = [each.offset for each in self.instructions]
        self._iterators: dict[int, tuple[int, ...]] = {}
        self._next: dict[int, list[int]] = {}
        self._next_without_exception: dict[int, list[int]] = {}
        self._variables: dict[int, tuple[frozenset[str], frozenset[str]]] = {}
        self._follow(getattr(dis.Bytecode(code), "exception_entries", ()))

    def index(self, offset: int) -> int:
        return max(0, bisect_right(self._offsets, offset) - 1)

    def _follow(self, handlers: Iterable[tuple[int, int, int, int, bool]]) -> None:
        caught = {
            at: (self.index(target), depth + 1 + pushes_offset)
            for start, end, target, depth, pushes_offset in handlers
            for at in range(self.index(start), self.index(end - 1) + 1)
        }
        todo: list[tuple[int, int, tuple[int, ...]]] = [(0, 0, ())]
        while todo:
            at, depth, slots = todo.pop()
            if at in self.depths:
                continue
            each = self.instructions[at]
            slots = tuple(slot for slot in slots if slot < depth)
            if each.opname == "FOR_ITER":
                slots = (*slots, depth - ITERATOR_SLOTS)
            elif begins_delegation(each):
                slots = (*slots, depth - 1)
            self.depths[at] = depth
            self._iterators[at] = slots
            if each.opcode in _JUMPS:
                after = [(self.index(each.argval), depth + _effect(each, jump=True))]
            else:
                after = []
            if each.opname not in _ENDS and at + 1 < len(self.instructions):
                after.append((at + 1, depth + _effect(each, jump=False)))
            todo += [(*pair, slots) for pair in after]
            self._next_without_exception[at] = [target for target, _ in after]
            if at in caught:
                target, below = caught[at]
                todo.insert(0, (target, below, tuple(slot for slot in slots if slot < below - 1)))
                after.append(caught[at])
            self._next[at] = [target for target, _ in after]

    @functools.cached_property
    def lines(self) -> list[int]:
        """The line of each instruction, 0 if it has none."""
        found = [0] * len(self.instructions)
        for start, end, line in self.code.co_lines():
            for at in range(bisect_left(self._offsets, start), bisect_left(self._offsets, end)):
                found[at] = line or 0
        return found

    def iterators(self, offset: int) -> tuple[int, ...]:
        """Return the slots with the iterators of the running ``for`` loops and ``yield from``, outermost first."""
        if offset >= 0:
            return self._iterators.get(self.index(offset), ())
        return ()

    def callee(self, offset: int) -> int | None:
        """Return the lowest slot that this instruction uses if it is a call."""
        at = self.index(offset)
        each = self.instructions[at]
        if each.opname in _CALLS:
            return self.depths[at] + _effect(each, jump=False) - 1
        return None

    def asked_iterator(self, offset: int) -> int | None:
        """Return the slot of the iterator from which this instruction takes the next item of a ``for`` loop."""
        at = self.index(offset)
        while self.instructions[at].opname == "EXTENDED_ARG":
            at += 1
        if self.instructions[at].opname == "FOR_ITER":
            return self.depths[at] - ITERATOR_SLOTS
        return None

    def yield_number(self, offset: int) -> int:
        """Return at which ``yield`` of the code a suspended generator waits, from 1. An edit may keep that number."""
        return next((number for number, at in enumerate(self.yields, 1) if offset <= at), 0)

    @functools.cached_property
    def yields(self) -> list[int]:
        """The last offset at which a generator may wait for each ``yield``. It differs between versions of Python."""
        return [each.offset + 2 for each in self.instructions if each.opname in ("YIELD_VALUE", "YIELD_FROM")]

    def shared_loops(self, offset: int, other: int) -> int:
        """Return how many of the iterators at ``offset`` belong to loops that also run at the ``other`` one."""
        here = self._loops(offset)
        there = self._loops(other)
        return sum(1 for mine, theirs in zip(here, there, strict=False) if mine == theirs)

    def _loops(self, offset: int) -> list[int]:
        by_slot = {}
        for at, each in enumerate(self.instructions[: self.index(offset) + 1]):
            if at in self._iterators and (each.opname == "FOR_ITER" or begins_delegation(each)):
                by_slot[self._iterators[at][-1]] = at
        return [by_slot.get(slot, -1) for slot in self.iterators(offset)]

    def is_in_loop(self, offset: int) -> bool:
        at = self.index(offset)
        return at in _reached(list(self._next[at]), self._next)

    def repeats_without_exception(self, offset: int) -> bool:
        """Return whether the instruction can run again if nothing raises. That of a retry loop cannot."""
        at = self.index(offset)
        return at in _reached([at], self._next_without_exception)

    def variables(self, offset: int) -> tuple[frozenset[str], frozenset[str]]:
        """Return the variables that the running loops assign, and those whose present values are never read."""
        at = self.index(offset)
        if at not in self._variables:
            in_loops = _reached([at], self._next) & _reached([at], self._previous)
            assigned = frozenset(name for each in in_loops for name in _used(self.instructions[each])[0])
            if self.code.co_flags & CO_OPTIMIZED:
                local = frozenset(self.code.co_varnames)
            else:
                local = assigned
            self._variables[at] = assigned, local - self._read_elsewhere - self._live.get(at, local)
        return self._variables[at]

    @functools.cached_property
    def _previous(self) -> dict[int, list[int]]:
        found: dict[int, list[int]] = {at: [] for at in self._next}
        for at, targets in self._next.items():
            for target in targets:
                found[target].append(at)
        return found

    @functools.cached_property
    def _live(self) -> dict[int, frozenset[str]]:
        """For each instruction the variables that may be read before they are assigned. Empty if any may be."""
        if not _READS_ALL.isdisjoint(self.code.co_names):
            return {}
        live = dict.fromkeys(self._next, frozenset[str]())
        used = {at: _used(self.instructions[at]) for at in live}
        todo = sorted(live)
        while todo:
            at = todo.pop()
            targets = self._next[at]
            (stored, read) = used[at]
            if len(targets) == 1:
                now = live[targets[0]]
            else:
                now = frozenset[str]().union(*map(live.__getitem__, targets))
            now = now.difference(stored).union(read) if stored or read else now
            if now != live[at]:
                live[at] = now
                todo += self._previous[at]
        return live

    @functools.cached_property
    def _read_elsewhere(self) -> frozenset[str]:
        if self.code.co_flags & CO_OPTIMIZED:
            return frozenset(self.code.co_cellvars)
        return frozenset(name for inner in inner_code(self.code) for name in inner.co_names)


def begins_delegation(instruction: dis.Instruction) -> bool:
    """Return whether the instruction gets the iterator of a ``yield from``."""
    return instruction.opname == "GET_YIELD_FROM_ITER" or (instruction.opname == "GET_ITER" and bool(instruction.arg))


def _effect(instruction: dis.Instruction, *, jump: bool) -> int:
    if instruction.opname == "RETURN_GENERATOR":  # the value that starts a generator, which is dropped next
        return 1
    if instruction.opname == "GEN_START":
        return 0
    return dis.stack_effect(instruction.opcode, instruction.arg, jump=jump)


def _used(instruction: dis.Instruction) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the variables that an instruction assigns, and those that it reads."""
    name = instruction.opname
    if not name.startswith(("LOAD", "STORE", "DELETE")) or not any(kind in name for kind in _VARIABLES):
        return (), ()
    if type(instruction.argval) is tuple:
        names = instruction.argval
    else:
        names = (instruction.argval,)
    if name == "STORE_FAST_LOAD_FAST":
        return names[:1], names[1:] if names[0] != names[1] else ()
    if name.startswith("STORE"):
        return (names, ())
    return ((), names)


def _reached(todo: list[int], edges: Mapping[int, list[int]]) -> set[int]:
    found: set[int] = set()
    while todo:
        new = [each for each in edges.get(todo.pop(), ()) if each not in found]
        found.update(new)
        todo += new
    return found
