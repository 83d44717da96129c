"""The functions that a training script calls. If Murmur has not started the script, they change nothing."""

import sys
from collections.abc import Callable, Iterable, Iterator, Sized
from typing import Any, cast

from .host import Host, Loop, host


def epochs[T](
    numbers: Iterable[T],
    model: Any,
    data: Any,
    *,
    keep: Iterable[Any] = (),
    evaluate: Callable[[], Any] | None = None,
    test: Any = None,
) -> Iterable[T]:
    """Make a script's loop over epochs the rounds of a federated run. Without Murmur, it returns `numbers`.

    When a round starts, `model` has the weights that all sites share. After the round's training, its change is sent.
    The loop ends with the final shared model.

    Args:
        numbers: What the script loops over, such as `range(10)`.
        model: The module that is trained, or a list or a dict of several. It may be wrapped for DDP.
        data: The training data: its loader, its data set, a tuple of tensors, or the number of examples.
        keep: Objects with `state_dict` and `load_state_dict` that must survive a restart of the agent. Optimizers,
            schedulers and loss scalers in the script's variables are found without it.
        evaluate: A function that measures `model` on the site's test data. It returns a dict of metrics, or calls
            `report`. Murmur calls it for each shared model.
        test: The test data, for metrics, evaluations and ONNX: a loader, a data set or a tuple of tensors. A batch has
            the model's inputs, and then the target.
    """
    script_host = host.get()
    if script_host is None:
        return numbers

    frame = sys._getframe(1)  # pyright: ignore[reportPrivateUsage]: documented
    loop = Loop(numbers=numbers, model=model, data=data, keep=tuple(keep), evaluate=evaluate, test=test, frame=frame)
    return _Epochs(loop, script_host)


def loader[T](train_loader: T) -> T:
    """Say which loader is for training, and return it.

    With `auto`, a site repeats its data until it has the batches of pooled training, and `len` has that number. Murmur
    also finds the loader without this call, but may need a further start for that.

    Raises:
        TypeError: The loader has no length.
    """
    script_host = host.get()
    if script_host is None:
        return train_loader

    if not isinstance(train_loader, Sized) or hasattr(type(train_loader), "__getitem__"):
        raise TypeError(f"murmur.loader takes a loader with a length, not a {type(train_loader).__name__}")
    script_host.lengthen(train_loader)
    return train_loader


def synchronize() -> None:
    """Say that an epoch's training has ended, so that the following lines have the shared model.

    A round usually ends when the script's loop over its training loader does. Call this if the script has no such loop,
    or trains on after it. With DDP, every process must call it. Without Murmur, it does nothing.
    """
    if (script_host := host.get()) is not None:
        script_host.synchronize()


def report(**metrics: Any) -> None:
    """Report a script's metrics: numbers, or pairs of a sum and a count. Without Murmur, it does nothing.

    Within the function `evaluate` of `epochs`, they describe the shared model. Elsewhere, a script may measure
    the site's own model, so the names get the prefix "local_".
    """
    if (script_host := host.get()) is not None:
        script_host.report(metrics)


def join[T](trainer: T) -> T:
    """Let a trainer of Lightning, Hugging Face, Ignite or MONAI train in the rounds of a federated run, and return it.

    Call it before `fit`, `train` or `run`. The trainer's own validation has each shared model. Without Murmur, it
    does nothing.

    Raises:
        TypeError: The trainer is from none of these libraries.
    """
    script_host = host.get()
    if script_host is None:
        return trainer

    libraries = {base.__module__.partition(".")[0] for base in type(trainer).__mro__}
    if "transformers" in libraries:
        from .inside.hugging_face import join_trainer
    elif libraries & {"lightning", "pytorch_lightning"}:
        from .inside.lightning import join_trainer
    elif "ignite" in libraries:
        from .inside.ignite import join_trainer
    else:
        raise TypeError(
            f"murmur.join takes a trainer of Lightning, Hugging Face, Ignite or MONAI, not a {type(trainer).__name__}. "
            "Instead of the fit() of sentence-transformers, use its SentenceTransformerTrainer"
        )
    join_trainer(cast("Any", trainer), script_host)
    return trainer


class _Epochs:
    """The result of `epochs`. Only the `for` statement holds its iterator, so that a `break` closes that at once."""

    def __init__(self, loop: Loop, script_host: Host) -> None:
        self._loop = loop
        self._host = script_host

    def __iter__(self) -> Iterator[Any]:
        return self._host.enter(self._loop)

    def __len__(self) -> int:
        return len(cast(Sized, self._loop.numbers))
