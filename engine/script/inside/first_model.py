"""Describes a script's model to the engine, which gets no copy of a frozen base."""

from collections.abc import Collection
from typing import Any

from murmur.protocol.library import Library

from ..weights import Part, Role
from .execution import Execution
from .frames import script_frames
from .frozen_base import first_sent_names
from .library import ModelLibrary, find_processor


class ModelDescription:
    """The answer to the engine's request for the model."""

    def __init__(self, script: Execution) -> None:
        """Call this at the script's loop, where its variables are."""
        self._script = script
        variables = (
            value for frame in script_frames() for value in (*frame.f_locals.values(), *frame.f_globals.values())
        )
        processor = find_processor([script.loop.processor]) or find_processor(variables)
        self.library = ModelLibrary(script.model, processor)
        self._first: tuple[set[str], Library | None] | None = None

    def of_version(self, sent: Collection[str] | None, *, with_base: bool) -> tuple[list[Any], dict[str, Any]]:
        """Return the arguments of `weights_from` for a version with these tensors, or for a new first model."""
        tensors = self._script.tensors
        is_switched = not self._script.model.training
        with tensors.modes.as_sent():
            if sent is None:
                self._first = self._first or self._first_model()
                sent, library = self._first
            else:
                library = Library(meaning=self.library.meaning())
            tensors.follow(sent)

            roles = tensors.roles()
            parts = [part for part in tensors.parts() if with_base or part.role is not Role.BASE]
            if is_switched:  # the end of this block may merge an adapter into a frozen weight
                parts = [_copied(part) if part.names[0] in tensors.frozen else part for part in parts]

        notes = {
            "resting": sorted(tensors.frozen.intersection(roles.travels)),
            "library": str(library or ""),
            "complex": sorted(tensors.complex.intersection(roles.travels)),
        }
        return [*map(tuple, parts)], roles.to_json() | notes

    def _first_model(self) -> tuple[set[str], Library | None]:
        script = self._script
        tensors = script.tensors.all()
        library = self.library.describe(tensors)
        folder = library.folder if library else None
        saved = {name for names in folder.weights.values() for name in names.values()} if folder else set[str]()

        sent = first_sent_names(script.model, tensors, saved=saved, may_unfreeze=script.source.unfreezes)
        script.tensors.follow(sent)
        if library and not saved.issubset(script.tensors.roles().travels):
            library = Library(meaning=library.meaning, problem="its frozen part has stayed at the sites")
        return sent, library


def _copied(part: Part) -> Part:
    return part._replace(values=part.values.to("cpu", copy=True))
