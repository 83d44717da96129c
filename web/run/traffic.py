"""What a run of `auto` says about its traffic before round 1, because it has more rounds and values than FedAvg."""

from collections.abc import Iterable

from murmur.protocol.controls import download_bytes, sent_layout
from murmur.protocol.recipe import Recipe
from murmur.protocol.resting import first_mask, without_resting
from murmur.protocol.tensors import LARGE_MODEL, Layout

from ..text.labels import size

_START = "Traffic for"


def traffic_notes(recipe: Recipe, model: Layout) -> tuple[str, ...]:
    """Return a line about a run with this first model, or none for another strategy."""
    method = recipe.method
    if not method.repeats_data:
        return ()
    wire = "fp32" if recipe.secure.on else recipe.train.wire
    changing = without_resting(first_mask(model), model.without_notes())
    uploaded = recipe.rounds * sent_layout(method, changing).update(wire).file_bytes
    downloaded = recipe.rounds * download_bytes(method, changing) + model.file_bytes - changing.file_bytes
    divided = f", {recipe.rounds_per_epoch} in each epoch" if recipe.divided_epochs else ""
    may_scale = recipe.secure.on and recipe.secure.auto_bits and changing.float_numel >= LARGE_MODEL
    qualifier = "up to about " if may_scale else ""
    sizes = f"a site uploads {qualifier}{size(uploaded)}, and downloads {qualifier}{size(downloaded)}"
    line = f"{_START} {recipe.rounds} rounds{divided}: {sizes}"
    line += ", unless it unfreezes weights." if first_mask(model) else "."
    if may_scale:
        line += " Scaled rounds can nearly halve that."
    return (line,)


def without_traffic(notes: Iterable[str]) -> tuple[str, ...]:
    """Return a run's notes without that line, which doesn't hold for another number of rounds."""
    return tuple(note for note in notes if not note.startswith(_START))
