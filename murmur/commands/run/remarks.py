"""Prints what a run learns about itself after its start: its shared values, its settings and its rounds."""

from __future__ import annotations

from collections.abc import Iterator

from murmur.commands.output import err, plain, print_warning
from murmur.protocol.views import RunView
from murmur.web.run.argument_warnings import argument_warnings
from murmur.web.run.settings import RunSettings


class NewRemarks:
    """Remembers what was said about a run."""

    def __init__(self, seen: RunView) -> None:
        self._said = {*_notes_of(seen), *(seen.provenance.warnings if seen.provenance else ())}
        self._was_loaded = seen.provenance is None or seen.provenance.profile.is_loaded

    def print(self, run: RunView) -> None:
        for note in _notes_of(run):
            if note not in self._said:
                err.print(plain(note), soft_wrap=True)
        for warning in early_warnings(run):
            if warning not in self._said:
                print_warning(warning)
        self._said |= {*_notes_of(run), *early_warnings(run)}

        if not self._was_loaded and run.provenance and run.provenance.profile.is_loaded:
            self._was_loaded = True
            err.print(plain(f"Settings: {RunSettings.of(run).summary()}."), soft_wrap=True)


def _notes_of(run: RunView) -> Iterator[str]:
    if run.provenance:
        yield from (*run.provenance.preparation, *run.provenance.notes)


def early_warnings(run: RunView) -> Iterator[str]:
    """Yield the warnings that are printed while a run is followed."""
    if run.provenance:
        yield from run.provenance.warnings
    if run.round:  # by then, all sites of the round have reported their arguments
        yield from argument_warnings(run)
