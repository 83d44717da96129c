"""Prints what a run learns about itself after its start: its shared values, its settings and its rounds."""

from collections.abc import Iterator

from murmur.commands.output import err, plain, print_warning
from murmur.protocol.views import RunView
from murmur.web.run.argument_warnings import argument_warnings
from murmur.web.run.settings import RunSettings
from murmur.web.run.site_warnings import code_warnings


class NewRemarks:
    """Remembers what was said about a run. `compares_sites` also prints where the sites' arguments differ."""

    def __init__(self, seen: RunView, *, compares_sites: bool) -> None:
        self._said = {*_notes_of(seen), *early_warnings(seen, compares_sites=False)}
        self._was_loaded = seen.provenance is None or seen.provenance.profile.is_loaded
        self._compares_sites = compares_sites

    def print(self, run: RunView) -> None:
        warnings = [*early_warnings(run, compares_sites=self._compares_sites)]
        for note in _notes_of(run):
            if note not in self._said:
                err.print(plain(note), soft_wrap=True)
        for warning in warnings:
            if warning not in self._said:
                print_warning(warning)
        self._said |= {*_notes_of(run), *warnings}

        if not self._was_loaded and run.provenance and run.provenance.profile.is_loaded:
            self._was_loaded = True
            err.print(plain(f"Settings: {RunSettings.of(run).summary()}."), soft_wrap=True)


def _notes_of(run: RunView) -> Iterator[str]:
    if run.provenance:
        yield from (*run.provenance.preparation, *run.provenance.notes)


def early_warnings(run: RunView, *, compares_sites: bool) -> Iterator[str]:
    """Yield the warnings that are printed while a run is followed."""
    if run.provenance:
        yield from run.provenance.warnings
    if compares_sites and run.round:  # by then, all sites of the round have reported their arguments
        yield from argument_warnings(run)
        yield from code_warnings(run)
