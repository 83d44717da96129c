"""The form of settings from which stored digests are computed: a site's approvals and sums, and a simulation's keys.

A setting that has its default is left out, unless it is listed here. So a new setting changes no digest. Never change
this table, or the default of a setting that it lacks. `tests/vectors/digests.json` has the digests that must stay.
"""

from typing import Any

from pydantic import BaseModel
from pydantic_core import to_json

# By the name of a class. Any other class keeps all its fields.
_ALWAYS_WRITTEN = {
    "Assignment": "",
    "Cohort": "size min over_select patience_s attempts",
    "Dp": "mode clip_norm noise_multiplier delta budget colluders adaptive quantile clip_lr bit_noise",
    "Parallel": "data",
    "Preparation": "values may_compare comparison",
    "Recipe": "rounds seed metrics cohort strategy train parallel secure dp",
    "Secure": "on threshold clip_value ring_bits degree corrupt dropout groups",
    "Stop": "patience metric",
    "Strategy": "name mu population server server_lr server_options weighting max_weight combine trim byzantine "
    "selected",
    "Timetable": "rounds_per_epoch is_final own_statistics_rounds",
    "Train": "epochs batch_size micro_batch optimizer lr optimizer_options clip_norm precision",
}


def short_form(settings: BaseModel, *, exclude: set[str] | None = None) -> dict[str, Any]:
    """Return settings as JSON values. For example, `Parallel(shard=2)` becomes `{"data": 0, "shard": 2}`."""
    cls = type(settings)
    listed = _ALWAYS_WRITTEN.get(cls.__name__)
    always_written = cls.model_fields if listed is None else listed.split()

    form: dict[str, Any] = {}
    for name, json_value in settings.model_dump(mode="json", exclude=exclude).items():
        value = getattr(settings, name)
        if name in always_written or value != cls.model_fields[name].get_default(call_default_factory=True):
            form[name] = short_form(value) if isinstance(value, BaseModel) else json_value
    return form


def short_json(settings: BaseModel) -> str:
    return to_json(short_form(settings)).decode()
