"""What a site's studies disclose under its own settings, in words for a data protection impact assessment."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from murmur.protocol.errors import MurmurError
from murmur.protocol.studies import ENOUGH_PEOPLE, FEWEST_SITES, NEAR_LOG
from murmur.tables.study import load_mapping, load_study

from ..settings import Settings


def assessment(settings: Settings) -> Iterator[tuple[str, str]]:
    """Headings with their texts; nothing for a site without a study."""
    if not settings.studies:
        return
    policy = settings.policy
    for name, mapping in settings.studies.items():
        yield f"Study {name}", _study(settings, name, mapping)
    masks = f"masked so that only the total of {max(policy.min_clients, FEWEST_SITES)} or more sites can be read"
    yield (
        "What leaves this site",
        f"Counts of people and sums of values, {masks}."
        + ("" if policy.require_secure else " This site also accepts runs without masks, which show its own sums.")
        + " Also whether each column fits the dictionary. No rows and no identifiers.",
    )
    yield (
        "Who sees it",
        f"The coordinator at {settings.coordinator} reads the totals, including small counts. Its users and the other "
        "sites see the results. "
        + ("Each question waits for approval here." if policy.ask else "Questions need no approval here."),
    )
    yield (
        "How long it is kept",
        "The coordinator deletes the totals when a run ends, and keeps results until someone deletes them. This site "
        "keeps each study's folder until you delete it; `murmur client receipt` lists the questions.",
    )
    yield (
        "Thresholds",
        f"No number describes fewer than {policy.min_people} people, or more if another site demands it. A category "
        f"must occur at two sites, and a column for {FEWEST_SITES * ENOUGH_PEOPLE} people, counting at most "
        f"{ENOUGH_PEOPLE} at each site. "
        + (
            "This site has agreed that results may reveal its totals."
            if settings.name in policy.totals_agreed
            else "A question is refused if this site alone lacks its columns, because that would reveal its totals."
        ),
    )
    yield (
        "What remains possible",
        "Three or more results can be combined to single out a person, and so can the categories of two. Extreme "
        "values influence means and coefficients. Sites trust the coordinator's verdict on the counts. Only a data use "
        "agreement covers a determined analyst.",
    )


def _study(settings: Settings, name: str, mapping: Path) -> str:
    try:
        study = load_study(Path(load_mapping(mapping).study))
    except MurmurError:
        return "No dictionary has been accepted, so this site answers no question."
    folder = settings.study_memory(name)
    near = len((folder / NEAR_LOG).read_bytes().splitlines()) if (folder / NEAR_LOG).exists() else 0
    return (
        f"Columns: {', '.join(column for column in study.columns if column != study.person)}. "
        + (f"People are counted by {study.person}. " if study.person else "Each row counts as a person. ")
        + "If two results would differ by too few people, "
        + (
            "the sites leave out a few more. "
            if settings.policy.require_padding or study.differences == "pad"
            else "both are exact and may reveal these people's values; set require_padding = true to prevent that. "
        )
        + f"{folder} has a copy of these columns, and {NEAR_LOG} with {near} such exact answers."
    )
