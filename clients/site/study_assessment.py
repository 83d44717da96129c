"""What a site's studies disclose under its own settings, in words for a data protection impact assessment."""

from collections.abc import Iterator
from pathlib import Path

from murmur.protocol.errors import MurmurError
from murmur.protocol.studies import ENOUGH_PEOPLE, MIN_SITES, NEAR_LOG
from murmur.tables.study import load_mapping, load_study

from ..settings import Settings


def assessment(settings: Settings) -> Iterator[tuple[str, str]]:
    """Yield the headings and texts of the assessment: one for each study, then those that apply to all.

    A site without a study has none.
    """
    if not settings.studies:
        return
    for name, mapping in settings.studies.items():
        yield f"Study {name}", _describe_study(settings, name, mapping)

    yield "What leaves this site", _describe_disclosure(settings)
    yield "Who sees it", _describe_recipients(settings)
    yield (
        "How long it is kept",
        "The coordinator deletes the totals when a run ends, and keeps results until someone deletes them. This site "
        "keeps each study's folder until you delete it; `murmur client receipt` lists the questions.",
    )
    yield "Thresholds", _describe_thresholds(settings)
    yield (
        "What remains possible",
        "Three or more results can be combined to single out a person, and so can the categories of two. Extreme "
        "values influence means and coefficients. Sites trust the coordinator's verdict on the counts. Only a data use "
        "agreement covers a determined analyst.",
    )


def _describe_study(settings: Settings, name: str, mapping: Path) -> str:
    """Describe a study's columns, how it treats results that differ by few people, and what this site stores."""
    try:
        study = load_study(Path(load_mapping(mapping).study))
    except MurmurError:
        return "No dictionary has been accepted, so this site answers no question."

    folder = settings.study_memory(name)
    near_log = folder / NEAR_LOG  # one line for each exact answer that differed from another by too few people
    exact_answers = len(near_log.read_bytes().splitlines()) if near_log.exists() else 0

    person_column = study.person
    columns = ", ".join(column for column in study.columns if column != person_column)
    counting = f"People are counted by {person_column}." if person_column else "Each row counts as a person."
    if settings.policy.require_padding or study.pads:
        consequence = "the sites leave out a few more."
    else:
        consequence = "both are exact and may reveal these people's values; set require_padding = true to prevent that."
    return (
        f"Columns: {columns}. {counting} If two results would differ by too few people, {consequence} "
        f"{folder} has a copy of these columns, and {NEAR_LOG} with {exact_answers} such exact answers."
    )


def _describe_disclosure(settings: Settings) -> str:
    min_sites = max(settings.policy.min_clients, MIN_SITES)
    text = (
        f"Counts of people and sums of values, masked so that only the total of {min_sites} or more sites can be read."
    )
    if not settings.policy.require_secure:
        text += " This site also accepts runs without masks, which show its own sums."
    return text + (
        " Also whether each column fits the dictionary, and whether its mapping has changed. "
        "No rows and no identifiers."
    )


def _describe_recipients(settings: Settings) -> str:
    approval = "Each question waits for approval here." if settings.policy.ask else "Questions need no approval here."
    return (
        f"The coordinator at {settings.coordinator} reads the totals, including small counts. Its users and the other "
        f"sites see the results. {approval}"
    )


def _describe_thresholds(settings: Settings) -> str:
    policy = settings.policy
    if settings.share_totals == "yes" or settings.name in policy.totals_agreed:
        totals = "This site has agreed that results may reveal its totals."
    else:
        totals = "A question is refused if this site alone lacks its columns, because that would reveal its totals."
    return (
        f"No number describes fewer than {policy.min_people} people, or more if another site demands it. A category "
        f"must occur at two sites, and a column for {MIN_SITES * ENOUGH_PEOPLE} people, counting at most "
        f"{ENOUGH_PEOPLE} at each site. {totals}"
    )
