"""Finds the variables and attributes that a function uses."""

import dis
from collections.abc import Sequence
from functools import cache
from types import CodeType
from typing import Any

_USES = frozenset({"LOAD_ATTR", "LOAD_METHOD", "LOAD_GLOBAL", "LOAD_DEREF", "STORE_ATTR", "STORE_DEREF"})


@cache
def names_in(code: CodeType) -> frozenset[str]:
    """Return the attributes, globals and captured variables that a function or its inner functions use.

    A list to which they only append is left out. It is a record for the user, and can't affect their results.
    """
    instructions = [instruction for instruction in dis.get_instructions(code) if instruction.opname != "EXTENDED_ARG"]
    names = {
        instruction.argval
        for index, instruction in enumerate(instructions)
        if instruction.opname in _USES and not _appends(instructions[index + 1 : index + 4])
    }
    inner_names = (names_in(constant) for constant in code.co_consts if isinstance(constant, CodeType))
    return frozenset(names.union(*inner_names))


@cache
def assigned_globals(code: CodeType) -> frozenset[str]:
    """Return the global variables to which a function assigns."""
    return frozenset(step.argval for step in dis.get_instructions(code) if step.opname == "STORE_GLOBAL")


@cache
def uses_self(code: CodeType) -> bool:
    """Return whether a method may use its object, which is its first argument."""
    if not code.co_argcount or "__class__" in code.co_freevars:  # super() uses it implicitly
        return True
    name = code.co_varnames[0]
    if name in code.co_cellvars:  # an inner function uses it
        return True
    return any(name in _operands(instruction) for instruction in dis.get_instructions(code))


def _operands(instruction: dis.Instruction) -> tuple[Any, ...]:
    """Return the names or values that an instruction uses; some instructions load two variables."""
    operand = instruction.argval
    return operand if isinstance(operand, tuple) else (operand,)


def _appends(following: Sequence[dis.Instruction]) -> bool:
    """Return whether the instructions after a name are those of `.append` or of `["key"].append`."""
    selects_key = len(following) == 3 and following[0].opname == "LOAD_CONST" and "BINARY" in following[1].opname
    method = following[2:] if selects_key else following
    return bool(method) and method[0].opname in _USES and method[0].argval == "append"
