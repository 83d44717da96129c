"""Says what a run's script has loaded and trained with, and where its sites differ in that."""

from collections.abc import Callable, Iterator, Mapping, Sequence

from murmur.protocol.project_files import is_module
from murmur.protocol.site_code import first_run_with
from murmur.protocol.training_settings import COMPUTED, NAMES
from murmur.protocol.views import RunView
from murmur.protocol.views.runs import SitesByValue

from ..text.language import _
from ..text.refusals import names

NameSites = Callable[[Sequence[str]], str]


def describe_loaded(run: RunView, name_sites: NameSites = names) -> list[tuple[str, str]]:
    """Return the rows of a lineage, such as ("Trained with", "optimizer SGD, lr 0.1, batch_size 32")."""
    rows = (
        (_("Trained with"), _listed(setting_texts(run, name_sites))),
        (_("Libraries"), _listed(library_texts(run, name_sites))),
        (_("Further files"), _describe_files(run, name_sites)),
    )
    return [(label, text) for label, text in rows if text]


def setting_texts(run: RunView, name_sites: NameSites = names) -> dict[str, str]:
    """Return each setting's value, or its values with their sites."""
    return {name: _describe_values(by_value, name_sites) for name, by_value in _settings_of(run).items()}


def library_texts(run: RunView, name_sites: NameSites = names) -> dict[str, str]:
    return {name: _describe_values(by_value, name_sites) for name, by_value in sorted(run.libraries.items())}


def loaded_code_warnings(run: RunView) -> Iterator[str]:
    """Yield a sentence if sites train with other settings or modules, and if their files change during the run."""
    of_arguments = [{*map(str, by_site.values())} for by_site in run.other_arguments.values()]  # these have a warning
    differing = {
        name: _describe_values(by_value, names)
        for name, by_value in _settings_of(run).items()
        if len(by_value) > 1 and {*by_value} not in of_arguments
    }
    if differing:
        sentence = _("The sites train with different settings: {settings}.", settings=_listed(differing))
        if files := sorted(name for name in run.files if not is_module(name)):
            sentence += " " + _("Compare their {files}.", files=names(files))
        yield sentence

    changed = {name: sites for name, by_value in sorted(run.files.items()) if (sites := _with_several(by_value))}
    for name, by_hash in sorted(run.modules.items()):
        if len(by_hash) > 1 and name not in changed:
            yield _(
                "The sites load different versions of {file}: {hashes}. Install the same file everywhere.",
                file=name,
                hashes=_at_sites(by_hash, names),
            )
    for name, sites in changed.items():
        yield _("{file} was changed during the run at {clients}.", file=name, clients=names(sites))


def _settings_of(run: RunView) -> SitesByValue:
    """Return them in their usual order. A site that has left one out has its usual value."""
    known = run.training_settings
    all_sites = {site for by_value in known.values() for sites in by_value.values() for site in sites}
    settings: SitesByValue = {}
    for name in filter(known.__contains__, NAMES):
        others = all_sites.difference(*known[name].values())
        settings[name] = known[name] | ({_("default"): tuple(sorted(others))} if others else {})
    return settings


def _describe_files(run: RunView, name_sites: NameSites) -> str:
    """Return words such as "a.yaml: new in this run at b; b.yaml, c.py: as in earlier runs"."""
    files_by_sites: dict[tuple[str, ...], list[str]] = {}
    for name, by_first_use in sorted(run.files.items()):
        with_new = {site for use, sites in by_first_use.items() if first_run_with(use) == run.id for site in sites}
        files_by_sites.setdefault(tuple(sorted(with_new)), []).append(name)

    parts = (
        _("{files} (new or changed at {clients})", files=names(files), clients=name_sites(sites))
        if sites
        else _("{files} (as in an earlier run)", files=names(files))
        for sites, files in sorted(files_by_sites.items(), reverse=True)
    )
    return "; ".join(parts)


def _describe_values(sites_by_value: Mapping[str, Sequence[str]], name_sites: NameSites) -> str:
    shown = {_("computed") if value == COMPUTED else value: sites for value, sites in sites_by_value.items()}
    return next(iter(shown)) if len(shown) == 1 else f"({_at_sites(shown, name_sites)})"


def _at_sites(sites_by_value: Mapping[str, Sequence[str]], name_sites: NameSites) -> str:
    by_first_site = sorted(sites_by_value.items(), key=lambda pair: [*pair[1]])
    return "; ".join(
        _("{value} at {clients}", value=value, clients=name_sites(sites)) for value, sites in by_first_site
    )


def _with_several(sites_by_value: Mapping[str, Sequence[str]]) -> list[str]:
    sites = [site for of_value in sites_by_value.values() for site in of_value]
    return sorted({site for site in sites if sites.count(site) > 1})


def _listed(texts: Mapping[str, str]) -> str:
    return ", ".join(f"{name} {text}" for name, text in texts.items())
