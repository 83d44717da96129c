"""The form in which a study's lead confirms a dictionary."""

from collections.abc import Mapping
from typing import Any

from murmur.protocol.errors import OperatorError

from ..study_work import Proposal
from ..text.language import _

STUDY_FIELDS = ("name", "outcome", "time", "event", "person")  # the study's name, and the columns with these roles
COLUMN_FIELDS = ("label", "unit", "event", "missing", "low", "high")


def proposal_fields(proposal: Proposal) -> dict[str, str]:
    """Return the texts of the form's fields for a proposal.

    The fields of a column begin with its number, as in "3.label", because its name can be any text.
    """
    fields = {key: proposal.values.get(key, "") for key in STUDY_FIELDS}
    for n, (name, column) in enumerate(proposal.columns.items()):
        low = high = ""
        if "range" in column:
            low, high = (str(end).removesuffix(".0") for end in column["range"])

        column_texts = {
            "use": "on",
            "label": column.get("label", ""),
            "unit": column.get("unit", ""),
            "low": low,
            "high": high,
            # Which of the column's two categories counts as the event; empty if that is in doubt.
            "event": proposal.events.get(name, ""),
            "missing": ", ".join(column.get("missing", ())),
        }
        fields |= {f"{n}.{key}": text for key, text in column_texts.items()}
    return fields


def apply_form(proposal: Proposal, fields: Mapping[str, str]) -> dict[str, Any]:
    """Return the proposed dictionary with the changes from the submitted form.

    What the form doesn't show stays as it is. The fields of a column begin with its number, as in "3.label". A column
    is left out if its checkbox `use` is not ticked.

    Raises:
        OperatorError: A range has only one end, or no category is chosen as the event of an outcome or event column.
    """
    initial_fields = proposal_fields(proposal)
    columns: dict[str, Any] = {}
    for n, (name, column) in enumerate(proposal.columns.items()):
        if f"{n}.use" not in fields:
            continue

        texts = {key: fields.get(f"{n}.{key}", "").strip() for key in COLUMN_FIELDS}
        changed = {key: text for key, text in texts.items() if text != initial_fields[f"{n}.{key}"]}
        columns[name] = column | {key: changed[key] for key in ("label", "unit", "event") if key in changed}
        if "missing" in changed:
            missing_codes = [code.strip() for code in texts["missing"].split(",") if code.strip()]
            columns[name] |= _declare_missing(column, missing_codes)

        if bool(texts["low"]) != bool(texts["high"]):
            raise OperatorError(_("Enter both ends of the range of {column}, or neither.", column=name))
        columns[name]["range"] = (texts["low"], texts["high"]) if texts["low"] else None

        has_two_categories = name in proposal.events
        needs_event = has_two_categories and name in (fields.get("outcome"), fields.get("event"))
        if needs_event and not texts["event"]:
            raise OperatorError(_("Choose which category of {column} is the event.", column=name))

    study_texts = {key: fields.get(key, "").strip() for key in STUDY_FIELDS}
    return proposal.values | study_texts | {"columns": columns}


def _declare_missing(column: Mapping[str, Any], missing: list[str]) -> dict[str, Any]:
    """Return the changes to a column that make these codes mean "not known", so that they are no categories."""
    categories = [code for code in column.get("categories", ()) if code not in missing]
    labels = {code: label for code, label in column.get("labels", {}).items() if code not in missing}
    return {"missing": missing, "categories": categories, "labels": labels}
