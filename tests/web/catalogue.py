"""Collects the texts of the pages into the catalogues of web/locale. Run it after changing a text.

Texts are arguments of `_` and `many`, or in tables whose entries the code translates; both are read here.
"""

from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

from babel.messages.catalog import Catalog
from babel.messages.extract import extract_python
from babel.messages.pofile import read_po, write_po
from jinja2.ext import babel_extract

from murmur.clients.settings import SitePolicy
from murmur.clients.site import comparison_job, page_content
from murmur.clients.site import message_kinds as outgoing
from murmur.clients.site import page_routes as site_app
from murmur.clients.site.policy_form import policy_fields
from murmur.clients.site.stop_switch import OUT_OF_DATE
from murmur.clients.site.study_reports import LEVELS
from murmur.protocol import errors, refusals
from murmur.protocol.families import FAMILY_DESCRIPTIONS, RISK_DIFFERENCE
from murmur.protocol.reasons import WITHOUT_VALUES, Why
from murmur.protocol.script_warnings import Warn
from murmur.protocol.studies import OBSTACLES, QUESTIONS
from murmur.protocol.study_results import NOTES, RISK_TITLES
from murmur.protocol.views.notifications import TOPICS
from murmur.web.pages import compare, models, recipe_form
from murmur.web.paper import comparison, evaluation
from murmur.web.run import timeline
from murmur.web.text import audit as audit_words
from murmur.web.text import form_errors as corrections
from murmur.web.text import labels, reasons
from murmur.web.text.events import EVENTS
from murmur.web.text.language import COUNT, ENGLISH, LANGUAGES, LOCALE

WEB = Path(__file__).parents[2] / "web"
SITE = [
    WEB.parent / "clients" / f"{name}.py"
    for name in (
        "site/policy_text",
        "site/row_warnings",
        "site/policy_form",
        "site/run_requests",
        "site/page_routes",
        "site/page_content",
    )
] + [
    WEB.parent / f"clients/site/{name}.py"
    for name in ("results", "comparison_job", "page_errors", "code_page", "totals_question", "partners")
]  # the site's own page
MAILS = [WEB.parent / "coordinator/sinks/long_waits.py"]  # notifications
MADE = datetime(2026, 1, 1, tzinfo=UTC)  # constant, because a header that changes would be in every diff
Message = str | tuple[str, str]  # with its plural


def messages() -> set[Message]:
    """All texts that a catalogue needs."""
    return {
        *_tables(),
        *(m for path in (*WEB.rglob("*.py"), *WEB.glob("templates/*.html"), *SITE, *MAILS) for m in _called(path)),
    }


def _called(path: Path) -> Iterator[Message]:
    extract = extract_python if path.suffix == ".py" else babel_extract
    with path.open("rb") as file:
        for _, function, said, _ in extract(file, ("_", "many"), (), {"silent": "false", "encoding": "utf-8"}):
            given = [s for s in (said if isinstance(said, tuple) else (said,)) if s]
            if given and function == "many":
                plural = given[1] if len(given) > 1 else f"{given[0]}s"
                yield COUNT + given[0], COUNT + plural
            elif given:
                yield given[0]


def _tables() -> Iterator[str]:
    for table in (labels.RUN, labels.CLIENT, labels.ASSIGNMENT, page_content.STATES, page_content.CONSENTS, LEVELS):
        yield from (word for word, _ in table.table.values())
    for phases in (labels.PLAIN, labels.SECURE):
        yield from (word for _, *both in phases for word in both)
    yield from (word for both in labels.EVALUATE.values() for word in both)
    yield from (
        *labels.CLIENT_PHASE.values(),
        *labels.LEVEL.values(),
        *labels.UNITS,
        *labels.SCRIPT,
        *labels.USUAL_METRICS,
    )
    yield from (*map(audit_words.english_label, audit_words.AUDITED), *audit_words.AUDIT_DETAILS)
    yield from (sentence for _, sentence in EVENTS.values())
    yield from (*refusals.REASONS.values(), *reasons.STATES.values(), *reasons.ABOUT_SITES.values())
    yield from WITHOUT_VALUES.values()
    yield from (text for code in Warn for text in (code.value.problem, code.value.remedy))
    yield from (code.value for code in Why if code not in reasons.UNTRANSLATED)
    yield from (*timeline.DOING.values(), *compare.AXES.values(), *corrections.PYDANTIC_MESSAGES.values())
    yield from (*corrections.STUDY_LABELS.values(), *corrections.KEY_LABELS.values())
    yield from (kind.title for kind in vars(errors).values() if isinstance(kind, type) and hasattr(kind, "title"))
    yield from (*OBSTACLES.values(), *QUESTIONS.values(), *NOTES.values(), *RISK_TITLES.values(), RISK_DIFFERENCE)
    for family in FAMILY_DESCRIPTIONS.values():
        yield from (family.label, f"{family.title} regression", family.effect)
    yield from (*evaluation.METRICS.values(), *evaluation.VERDICTS.values())
    yield from (*comparison.MODELS.values(), *comparison.HEADLINES.values(), *comparison.ACCURACY_HEADLINES.values())
    yield from (*recipe_form.PRESETS, *TOPICS.values())
    for section in (*recipe_form.sections(), recipe_form.form_sections()[0]):
        yield from (section.title, section.help)
        for field in section.fields:
            yield from (field.title, field.help)
    yield from (word for both in outgoing.KINDS.values() for word in both)
    yield from (field.label for field in policy_fields(SitePolicy()))
    yield from (*page_content.SAID, site_app.HERE, OUT_OF_DATE, *comparison_job.STEPS.values())
    yield from (models.ALIAS_SENTENCE, "admin", "researcher", "viewer")


def file_of(language: str) -> Path:
    return LOCALE / language.replace("-", "_") / "LC_MESSAGES" / "messages.po"


def catalogue(language: str) -> Catalog:
    with file_of(language).open("rb") as file:
        return read_po(file, locale=language.replace("-", "_"))


def update(language: str) -> int:
    """Update a catalogue; new texts get an empty translation. Returns the number of untranslated texts."""
    old = catalogue(language) if file_of(language).exists() else Catalog()
    new = Catalog(
        language.replace("-", "_"), project="Murmur", header_comment=f"# Murmur: {LANGUAGES[language]}", fuzzy=False
    )
    new.creation_date = new.revision_date = MADE
    for message in sorted(messages(), key=_place):
        if message:
            known = old.get(message if isinstance(message, str) else message[0])
            new.add(message, known.string if known else None)
    with file_of(language).open("wb") as file:
        write_po(file, new, width=120)
    return sum(not m.string or not all(m.string) for m in new if m.id)


def _place(message: Message) -> tuple[str, str]:
    """Sort key of a message; "Role" and "role" need a fixed order, or each run would cause a diff."""
    said = message if isinstance(message, str) else message[0]
    return said.casefold(), said


if __name__ == "__main__":
    for tag in LANGUAGES:
        if tag != ENGLISH:
            print(f"{tag}: {update(tag)} messages have no translation")
