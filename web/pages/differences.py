"""What differs between runs: only settings that took effect, a script's arguments, the code and the data."""

from collections import defaultdict
from collections.abc import Sequence

from murmur.protocol.site_code import short_hash
from murmur.protocol.views import RunView

from ..run.settings import RunSettings
from ..run.training_data import data_by_site
from ..text.refusals import names
from . import recipe_form

CODE = "code"
DATA_AT = "prepared data at "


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

    for key, values in recipe_form.differing_texts([run.recipe for run in runs]).items():
        pairs = zip(all_settings, values, strict=True)
        texts[key] = [settings.text(key) if settings.is_ignored(key) else value for settings, value in pairs]

    hashes = [*map(short_hash, codes or (run.code for run in runs))]
    if len({*hashes} - {""}) > 1:
        texts.pop("task_sha256", None)
        texts[CODE] = hashes

    texts |= _differing_data(runs)
    return {key: values for key, values in texts.items() if len({*values}) > 1}


def _differing_data(runs: Sequence[RunView]) -> dict[str, list[str]]:
    """Return a row for each group of sites whose data differs in the same way."""
    data = [*map(data_by_site, runs)]
    sites_by_row = defaultdict[tuple[str, ...], list[str]](list)
    for site in sorted({site for of_run in data for site in of_run}):
        data_names = [of_run.get(site, "") for of_run in data]
        if len({*data_names} - {""}) > 1:
            sites_by_row[tuple(name and f"since {name}" for name in data_names)].append(site)
    return {f"{DATA_AT}{names(sites)}": [*row] for row, sites in sites_by_row.items()}


def _awaits_arguments(run: RunView) -> bool:
    """Return whether no site has said yet with which arguments it runs the script."""
    return run.is_script and not run.arguments
