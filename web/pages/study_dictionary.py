"""The form in which a study's lead confirms a dictionary."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from murmur.protocol.errors import OperatorError

from ..study_work import Proposal
from ..text.language import _

ROLES = ("name", "outcome", "time", "event", "person")


def filled(proposal: Proposal) -> dict[str, str]:
    """The form's fields. Those of a column begin with its number, because its name can be any text."""
    fields = {key: proposal.values.get(key, "") for key in ROLES}
    for n, (name, column) in enumerate(proposal.columns.items()):
        low, high = (repr(end).removesuffix(".0") for end in column["range"]) if "range" in column else ("", "")
        own = {"use": "on", "label": column.get("label", ""), "unit": column.get("unit", ""), "low": low, "high": high}
        own |= {"event": proposal.events.get(name, ""), "missing": ", ".join(column.get("missing", ()))}
        fields |= {f"{n}.{key}": text for key, text in own.items()}
    return fields


def confirmed(proposal: Proposal, fields: Mapping[str, str]) -> dict[str, Any]:
    """The dictionary with the form's changes; what the form doesn't show stays. Raises OperatorError."""
    before = filled(proposal)
    columns = dict[str, Any]()
    for n, (name, column) in enumerate(proposal.columns.items()):
        own = {
            key: fields.get(f"{n}.{key}", "").strip() for key in ("label", "unit", "event", "missing", "low", "high")
        }
        if f"{n}.use" not in fields:
            continue
        changed = {key: text for key, text in own.items() if text != before[f"{n}.{key}"]}
        columns[name] = column | {key: changed[key] for key in ("label", "unit", "event") if key in changed}
        if "missing" in changed:
            columns[name] |= _without(column, [code.strip() for code in own["missing"].split(",") if code.strip()])
        if bool(own["low"]) != bool(own["high"]):
            raise OperatorError(_("Enter both ends of the range of {column}, or neither.", column=name))
        columns[name]["range"] = (own["low"], own["high"]) if own["low"] else None
        if name in (fields.get("outcome"), fields.get("event")) and name in proposal.events and not own["event"]:
            raise OperatorError(_("Choose which category of {column} is the event.", column=name))
    return proposal.values | {key: fields.get(key, "").strip() for key in ROLES} | {"columns": columns}


def _without(column: Mapping[str, Any], missing: list[str]) -> dict[str, Any]:
    """A code that means "not known" is no category."""
    categories = [code for code in column.get("categories", ()) if code not in missing]
    labels = {code: label for code, label in column.get("labels", {}).items() if code not in missing}
    return {"missing": missing, "categories": categories, "labels": labels}
