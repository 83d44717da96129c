"""Named tensors as one value, for arithmetic on a whole model."""

from collections.abc import Callable, Mapping
from fnmatch import fnmatchcase
from typing import Any

import torch
from torch import Tensor

# torch's own optimizers use these functions; there is no public multi-tensor form.
_add: Any = torch._foreach_add  # pyright: ignore
_sub: Any = torch._foreach_sub  # pyright: ignore
_mul: Any = torch._foreach_mul  # pyright: ignore
_div: Any = torch._foreach_div  # pyright: ignore
_pow: Any = torch._foreach_pow  # pyright: ignore
_sqrt: Any = torch._foreach_sqrt  # pyright: ignore
_norm: Any = torch._foreach_norm  # pyright: ignore
Other = Mapping[str, Tensor] | Tensor | float


class Tensors(dict[str, Tensor]):
    """A dict of tensors that can be added, subtracted, multiplied and divided as a whole, by another one or a number.

    The result has the names of the left side, which must all exist on the other side.
    """

    def _apply(self, other: Other, operation: Callable[..., list[Tensor]]) -> Tensors:
        """Apply a multi-tensor operation to these tensors and to one value, or to the tensors of the same names."""
        if not self:
            return Tensors()
        left = [*self.values()]
        if not isinstance(other, Mapping):
            return Tensors(zip(self, operation(left, other), strict=True))

        missing = next((name for name in self if name not in other), None)
        if missing:
            right_names = ", ".join([*other][:5]) or "none"
            raise KeyError(f"{missing!r} is on the left side only; on the right are {right_names}")
        right = [other[name] for name in self]
        return Tensors(zip(self, operation(left, right), strict=True))

    def only(self, *patterns: str) -> Tensors:
        """Return the tensors whose name matches a pattern, as in `only("head.*")`."""
        return Tensors({name: tensor for name, tensor in self.items() if _matches(name, patterns)})

    def without(self, *patterns: str) -> Tensors:
        """Return the tensors whose name matches no pattern."""
        return Tensors({name: tensor for name, tensor in self.items() if not _matches(name, patterns)})

    def prefixed(self, prefix: str) -> Tensors:
        """Add a prefix to all names: `prefixed("c/")` turns "weight" into "c/weight"."""
        return Tensors({prefix + name: tensor for name, tensor in self.items()})

    def under(self, prefix: str) -> Tensors:
        """Return the tensors whose name has this prefix, and remove it from the names. This reverses `prefixed`."""
        return Tensors({name.removeprefix(prefix): tensor for name, tensor in self.items() if name.startswith(prefix)})

    def __or__(self, other: Mapping[str, Tensor]) -> Tensors:  # pyright: ignore[reportIncompatibleMethodOverride]: it stays a Tensors
        return Tensors({**self, **other})

    def __add__(self, other: Other) -> Tensors:
        return self._apply(other, _add)

    def __sub__(self, other: Other) -> Tensors:
        return self._apply(other, _sub)

    def __mul__(self, other: Other) -> Tensors:
        return self._apply(other, _mul)

    def __truediv__(self, other: Other) -> Tensors:
        return self._apply(other, _div)

    def __pow__(self, power: float) -> Tensors:
        return self._apply(power, _pow)

    def __neg__(self) -> Tensors:
        return self * -1

    def __radd__(self, other: float | Tensor) -> Tensors:
        return self + other

    def __rmul__(self, other: float | Tensor) -> Tensors:
        return self * other

    def __rsub__(self, other: float | Tensor) -> Tensors:
        return -self + other

    def sqrt(self) -> Tensors:
        """Return the square root of every value."""
        if not self:
            return Tensors()
        return Tensors(zip(self, _sqrt([*self.values()]), strict=True))

    def norm(self) -> float:
        """Return the L2 norm of all values as one vector."""
        if not self:
            return 0.0
        norms = [norm.double() for norm in _norm([*self.values()])]
        return float(torch.stack(norms).norm())

    def to(self, *where: Any) -> Tensors:
        """Convert to another device or dtype, as `Tensor.to`."""
        return Tensors({name: tensor.to(*where) for name, tensor in self.items()})


def _matches(name: str, patterns: tuple[str, ...]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)
