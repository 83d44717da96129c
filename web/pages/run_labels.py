"""Tells runs apart by the settings in which they differ, as in "lr 0.1"."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from murmur.protocol.arguments import ARGUMENTS
from murmur.protocol.views import RunView

from ..text.language import _
from . import study_results
from .differences import DATA_AT, FILE, SITES, differences_between

MOST_SETTINGS = 3  # in one label
LONGEST_VALUE = 24  # characters
LONGEST_QUESTION = 64
NOTES = ("name", "description", "tags")  # these settings don't change a result
SEED = "seed"
LARGEST_CHOSEN_SEED = 99_999  # a drawn one is almost never so small


def run_labels(runs: Sequence[RunView]) -> dict[str, str]:
    """Return a label for each run, by its id. It has the run's name only if the names differ.

    Runs that nothing else tells apart also get their id.
    """
    has_one_name = len({run.name for run in runs}) == 1
    differences = _differences(runs)
    labels: dict[str, str] = {}
    for run in runs:
        parts = [differences[run.id]] if has_one_name else [run.name, differences[run.id]]
        labels[run.id] = " · ".join(filter(None, parts)) or run.name

    counts = Counter(labels.values())
    for run in runs:
        if counts[labels[run.id]] > 1:
            labels[run.id] = " · ".join(filter(None, (differences[run.id], run.id)))
    return labels


def labels_within_models(runs: Iterable[RunView]) -> dict[str, str]:
    """Return, by id, what tells each run from the others of its name; nothing for the only one.

    Runs that train no model differ in their questions, not in settings, so they get these.
    """
    by_name: dict[str, list[RunView]] = {}
    labels: dict[str, str] = {}
    for run in runs:
        if run.recipe.run_kind.rules.produces_model:
            by_name.setdefault(run.name, []).append(run)
        else:
            question = study_results.question(run) if study_results.is_study_run(run) else run.description
            labels[run.id] = _shortened(question, LONGEST_QUESTION) or run.id

    for namesakes in by_name.values():
        labels |= run_labels(namesakes) if len(namesakes) > 1 else {namesakes[0].id: ""}
    return labels


def _differences(runs: Sequence[RunView]) -> dict[str, str]:
    """Return, by id, a run's values of the settings that differ. Of too many, it has those that are rarest."""
    differing = differences_between(runs)
    keys = [key for key in differing if key not in (*NOTES, SEED, SITES) and not key.startswith((DATA_AT, FILE))]
    values_by_key = {key: differing[key] for key in keys}
    counts_by_key = {key: Counter(values) for key, values in values_by_key.items()}
    settings_by_run = [{key: values[index] for key, values in values_by_key.items()} for index in range(len(runs))]

    differences: dict[str, str] = {}
    for run, settings in zip(runs, settings_by_run, strict=True):
        parts = [_describe(settings, counts_by_key)]
        namesakes = (pair for pair in zip(runs, settings_by_run, strict=True) if pair[0].name == run.name)
        twins = [other for other, other_settings in namesakes if other_settings == settings]
        if len(twins) > 1:
            parts.append(_tell_apart(run, twins))
        differences[run.id] = ", ".join(filter(None, parts))
    return differences


def _tell_apart(run: RunView, twins: Sequence[RunView]) -> str:
    """Return what a person would call one of several runs with the same settings. Nobody knows a drawn seed."""
    if run.description and sum(twin.description == run.description for twin in twins) == 1:
        return _shortened(run.description, LONGEST_VALUE)
    is_drawn = any(twin.recipe.seed > LARGEST_CHOSEN_SEED for twin in twins)
    if not is_drawn and len({twin.recipe.seed for twin in twins}) > 1:
        return f"{SEED} {run.recipe.seed}"
    minutes = {twin.id: f"{twin.created_at:%Y-%m-%d %H:%M}" for twin in twins}
    is_only_one = [*minutes.values()].count(minutes[run.id]) == 1
    return _("started {time} UTC", time=minutes[run.id]) if is_only_one else ""


def _describe(settings: Mapping[str, str], counts_by_key: Mapping[str, Counter[str]]) -> str:
    keys = [key for key, value in settings.items() if value]
    rarest_first = sorted(keys, key=lambda key: counts_by_key[key][settings[key]])
    shown_keys = [key for key in keys if key in rarest_first[:MOST_SETTINGS]]
    parts = [f"{_name_of(key)} {_shortened(settings[key], LONGEST_VALUE)}" for key in shown_keys]
    if len(keys) > MOST_SETTINGS:
        parts.append("…")
    return ", ".join(dict.fromkeys(parts))  # the rate may be both an argument and the optimizer's setting


def _name_of(key: str) -> str:
    """Return a setting's key without its usual table, or in words if the key alone says nothing."""
    in_words = {"dp.mode": _("differential privacy"), "secure.on": _("secure aggregation")}
    return in_words.get(key, key.removeprefix("train.").removeprefix(ARGUMENTS))


def _shortened(text: str, length: int) -> str:
    return text if len(text) <= length else text[: length - 1] + "…"
