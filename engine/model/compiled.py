"""Compiled versions of a model, with the normal one as a fallback."""

import logging
from collections.abc import Callable
from time import monotonic
from typing import Any

import torch
from torch import nn

from ..compute.ranks import Ranks

log = logging.getLogger(__name__)


class Graphs:
    """A model's compiled forms by backend, cached between jobs; at most one is active. Tensor names do not change."""

    def __init__(self, module: nn.Module) -> None:
        self.module = module
        self._task_form = module._compiled_call_impl  # pyright: ignore[reportPrivateUsage]: where the task has compiled it
        self._forms: dict[str, Any] = {}  # None: compilation failed

    def off(self) -> None:
        """Deactivate the compiled form. What the task has compiled itself stays compiled."""
        self._use(None)

    def on(self, setting: bool | str, ranks: Ranks, rehearse: Callable[[], None]) -> None:
        """Activate a compiled form. If compiling fails on any rank, all continue without it, and the reason is logged.

        Args:
            setting: The value of train.compile: the name of a backend, True for the default one, or False.
            rehearse: Runs one forward and backward pass as in training, without exchange.
        """
        backend = "inductor" if setting is True else setting
        if not backend:
            return
        if backend not in self._forms:
            self._forms[backend] = self._compile(backend, ranks, rehearse)
        self._use(self._forms[backend])

    def _compile(self, backend: str, ranks: Ranks, rehearse: Callable[[], None]) -> Any:
        """Compile the model and try it with `rehearse`. Return the compiled call, or None if any rank failed."""
        started = monotonic()
        failure = ""
        module = self.module

        def call(*args: Any, **options: Any) -> Any:
            # This frame must not belong to torch: module.compile() skips models with a forward of torch's own, such as
            # nn.Sequential.
            return module._call_impl(*args, **options)  # pyright: ignore[reportPrivateUsage]: as module.compile() does

        form = torch.compile(call, backend=backend)
        self._use(form)
        try:
            rehearse()
        except Exception as error:  # an error in the model occurs again without the compiler, and is reported then
            cause = getattr(error, "inner_exception", error)  # the error in the compiler's backend
            failure = f"{type(cause).__name__}: {cause}".partition("\n")[0]

        compiled_on_all_ranks = ranks.minimum(float(not failure))
        if not compiled_on_all_ranks:
            fields = {"backend": backend, "why": failure or "another process could not"}
            log.warning("the model could not be compiled and trains as it is", extra=fields)
            return None
        log.info("model compiled", extra={"backend": backend, "took_s": round(monotonic() - started, 2)})
        return form

    def _use(self, form: Any) -> None:
        self.module._compiled_call_impl = form or self._task_form  # pyright: ignore[reportPrivateUsage]: nor is there another way back
