"""Digests that show whether a site's mapping of a column has changed, and nothing else about it."""

import hashlib
import json
from typing import Any

from .study import Mapping, Study
from .units import find_conversion

DIGEST_BYTES = 6  # a change goes unnoticed once in 2**48


def mapping_digests(mapping: Mapping, study: Study, key: bytes) -> dict[str, str]:
    """Return a digest of how the site reads each of the study's columns.

    Without the site's secret `key`, no one can try out mappings to find the one behind a digest. Confirming a guess, or
    stating the name or the unit that already applied, leaves a digest as it is.
    """
    # These two settings decide which rows there are, and whose they are, so they concern every column.
    person = _settings(mapping, study, study.person) if study.person else None
    row_settings = [mapping.rows, person]

    digests: dict[str, str] = {}
    for name in study.columns:
        text = json.dumps([name, _settings(mapping, study, name), row_settings], sort_keys=True)
        digests[name] = hashlib.blake2b(text.encode(), key=key, digest_size=DIGEST_BYTES).hexdigest()
    return digests


def _settings(mapping: Mapping, study: Study, name: str) -> dict[str, Any]:
    """Return the settings that decide which values a column gets."""
    source = mapping.source(name)
    settings = source.model_dump(mode="json", exclude_defaults=True, exclude={"guess", "confirmed"})
    settings["from_"] = mapping.name_in_table(name)

    conversion = find_conversion(source.unit, study.columns[name].unit) if source.unit else None
    if conversion and conversion.is_identity:
        del settings["unit"]
    return settings
