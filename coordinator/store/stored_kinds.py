"""The kinds of stored runs, which follow from their recipes."""

from collections.abc import Mapping
from typing import Any

from sqlalchemy import or_, select, union

from murmur.protocol.run_kinds import RunKind

from .tables import result, run, study


def stored_run_kind(recipe: Mapping[str, Any]) -> RunKind:
    """Return the kind of a run from its stored recipe, without the cost of validating it."""
    return RunKind.of(recipe.get("strategy", {}).get("name", ""))


_run = run.alias("without_model")
_algorithm = _run.c.recipe[("strategy", "name")].as_string()
_algorithm_patterns = [kind.algorithm_pattern for kind in RunKind if not kind.rules.produces_model]
# A run with metrics that belongs to no study is a training. This spares parsing most recipes, which takes long.
_CANDIDATES = union(
    select(run.c.id).where(run.c.id.not_in(select(result.c.run))),
    select(run.c.id).where(run.c.task.in_(select(study.c.name))),
)

# The ids of analyses, evaluations and descriptions of scans. Their versions hold sums and results, and are no models.
RUNS_WITHOUT_MODEL = select(_run.c.id).where(
    _run.c.id.in_(_CANDIDATES), or_(*(_algorithm.like(pattern) for pattern in _algorithm_patterns))
)
RUNS_OF_SHARED_VALUES = RUNS_WITHOUT_MODEL.where(_algorithm == RunKind.SHARED.algorithm_pattern)
