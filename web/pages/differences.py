"""What differs between runs: only settings that took effect, a script's arguments, the code, its files and the data."""

from collections import defaultdict
from collections.abc import Mapping, Sequence

from murmur.protocol.site_code import short_hash
from murmur.protocol.views import RunView

from ..run.loaded_code import library_texts, setting_texts
from ..run.settings import RunSettings
from ..run.training_data import by_site
from ..text.refusals import names
from . import recipe_form

CODE = "code"
DATA_AT = "prepared data at "
FILE = "file "
SITES = "sites"


def differences_between(runs: Sequence[RunView], codes: Sequence[str] = ()) -> dict[str, list[str]]:
    """Return what differs by dotted key, each with its text for every run; "" where a run doesn't have it.

    Args:
        codes: The code to compare for each run; by default that with which its sites began.
    """
    all_settings = [*map(RunSettings.of, runs)]
    texts: dict[str, list[str]] = {}

    arguments = [settings.argument_texts() for settings in all_settings]
    for key in dict.fromkeys(key for of_run in arguments for key in of_run):
        values = [of_run.get(key, "") for of_run in arguments]
        known = {value for run, value in zip(runs, values, strict=True) if value or not _awaits_arguments(run)}
        if len(known) > 1:
            texts[key] = values

    of_arguments = [*texts.values()]
    for key, values in _differing_texts([*map(setting_texts, runs)]).items():
        if values not in of_arguments:
            texts[key] = values

    for key, values in recipe_form.differing_texts([run.recipe for run in runs]).items():
        pairs = zip(all_settings, values, strict=True)
        texts[key] = [settings.text(key) if settings.is_ignored(key) else value for settings, value in pairs]

    hashes = [*map(short_hash, codes or (run.code for run in runs))]
    if len({*hashes} - {""}) > 1:
        texts.pop("task_sha256", None)
        texts[CODE] = hashes

    for name in sorted({name for run in runs for name in run.files}):
        texts |= _differing_at_sites(f"{FILE}{name} at ", [by_site(run.files.get(name, {})) for run in runs])
    texts |= _differing_texts([*map(library_texts, runs)], only_if_known=True)
    data_by_site = [by_site(run.training_data) for run in runs]
    texts |= _differing_at_sites(DATA_AT, data_by_site)
    if all(data_by_site):
        texts[SITES] = [", ".join(sorted(sites)) for sites in data_by_site]
    return {key: values for key, values in texts.items() if len({*values}) > 1}


def _differing_texts(of_runs: Sequence[Mapping[str, str]], *, only_if_known: bool = False) -> dict[str, list[str]]:
    """Return those that differ among the runs that have reported any, or `only_if_known`, this one."""
    texts: dict[str, list[str]] = {}
    for key in dict.fromkeys(key for of_run in of_runs for key in of_run):
        known = {of_run.get(key) for of_run in of_runs if key in of_run or (of_run and not only_if_known)}
        if len(known) > 1:
            texts[key] = [of_run.get(key, "") for of_run in of_runs]
    return texts


def _differing_at_sites(label: str, first_uses: Sequence[Mapping[str, str]]) -> dict[str, list[str]]:
    """Return a row for each group of sites whose data or file differs in the same way."""
    sites_by_row = defaultdict[tuple[str, ...], list[str]](list)
    for site in sorted({site for of_run in first_uses for site in of_run}):
        of_site = [of_run.get(site, "") for of_run in first_uses]
        if len({*of_site} - {""}) > 1:
            sites_by_row[tuple(name and f"since {name}" for name in of_site)].append(site)
    return {f"{label}{names(sites)}": [*row] for row, sites in sites_by_row.items()}


def _awaits_arguments(run: RunView) -> bool:
    """Return whether no site has said yet with which arguments it runs the script."""
    return run.is_script and not run.arguments
