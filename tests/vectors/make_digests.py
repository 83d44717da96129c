"""Writes digests.json: the digests under which sites and simulations have stored approvals, sums, work and results.

    python -m tests.vectors.make_digests

Release 0.7.0 wrote the file. Run this only to add a case, and check that no other line changes: with another digest, a
site forgets an approval, or a sum that it must not repeat.
"""

import json
from pathlib import Path
from typing import Any

from murmur.clients.agent.work_folders import training_digest, work_digest
from murmur.clients.settings import Settings
from murmur.clients.site.terms import terms_of
from murmur.privacy.sum_history import entries_of_sum
from murmur.protocol.messages import Assignment
from murmur.protocol.recipe import Recipe
from murmur.simulation.search.candidates import Candidate
from murmur.simulation.search.experiment import Trial
from murmur.simulation.stored_call import make_call

FILE = Path(__file__).with_name("digests.json")
SITES = ["a", "b", "c"]
SITE = Settings.model_validate(
    {"name": "a", "coordinator": "https://coordinator.example", "tasks": {"ages": {"reference": "ages"}}}
)

ASSIGNMENT = {
    "id": "ages-1.1.1.a",
    "fence": 1,
    "run": "ages-1",
    "round": 1,
    "attempt": 1,
    "kind": "train",
    "task": "ages",
    "model": "1" * 64,
    "model_bytes": 140,
    "train": {},
    "mu": 0.0,
    "weighting": "examples",
    "max_weight": 1 << 24,
    "metrics": ["loss"],
    "seed": 7,
    "patience_s": 60.0,
    "secure": {"cohort": SITES, "threshold": 3, "min_clients": 3, "clip_value": 8.0},
}
SCHEDULED = {"schedule": "cosine", "warmup": 0.1, "lr_factors": {"head.*": 10}, "weight_decays": {"*.bias": 0}}
RARE = {"balanced": True, "qat": True, "keep_zeros": True, "compile": True, "drop_last": True, "wire": "bf16"}
CUSTOM = {"name": "ditto", "sha256": "2" * 64, "options": {"pull": 0.1}}
ASSIGNMENT_CHANGES = {
    "defaults": {},
    "plain": {"secure": None},
    "evaluation": {"kind": "evaluate", "round": 3},
    "fedprox": {"mu": 0.1, "weighting": "uniform", "max_weight": 1},
    "adam": {"train": {"optimizer": "Adam", "lr": 1e-5, "optimizer_options": {"beta1": 0.8}, "keep_optimizer": True}},
    "schedule": {"train": SCHEDULED | {"steps": 5, "overrides": ["lr"]}, "run_lr": 0.02, "rounds": 10},
    "rare settings": {"train": RARE | {"mixture": {"temperature": 2}, "distill": {"weight": 1}}},
    "local privacy": {"dp": {"mode": "local", "noise_multiplier": 1.0}},
    "central privacy": {"dp": {"mode": "central", "noise_multiplier": 1.0, "adaptive": True}},
    "sharded": {"parallel": {"shard": 2, "offload": True}},
    "scaffold": {"algorithm": "scaffold_one_sum"},
    "auto": {
        "algorithm": "auto",
        "round": 6,
        "state_round": 5,
        "controls": "3" * 64,
        "timetable": {"rounds_per_epoch": 4, "own_statistics_rounds": 8},
        "count": {"examples": 8200, "salt": "salt"},
        "resting": "",
        "open_metrics": True,
    },
    "auto of 0.6.0": {"algorithm": "auto", "train": {"total_epochs": 2, "first_passes": 3}},
    "script": {"task_sha256": "4" * 64, "task_options": {"size": 128}, "args": {"lr": 0.03}, "run_code": "code"},
    "late": {"late": {"b": {"age": 1, "computation": "5" * 64}}, "waits": True, "holds_end": True},
    "custom": {"custom": CUSTOM},
    "statistic": {"custom": CUSTOM | {"model": [], "sends": [{"name": "sum", "shape": [2], "most": 10}]}},
    "preparation": {"kind": "create", "round": 0, "preparation": {"may_compare": True}},
    "count": {"kind": "create", "round": 0, "preparation": {"counting": {"attempt": 1, "keys": {}}, "has_model": True}},
}

RECIPE = {"name": "ages", "task": "ages"}
RECIPE_CHANGES = {
    "defaults": {},
    "described": {"description": "Alter in Köln", "tags": ["a"], "directions": {"loss": "min"}, "args": {"lr": 1e-5}},
    "cohort": {"cohort": {"max_late": 2, "hold_out": ["d"]}, "secure": {"auto_bits": False}},
    "early stopping": {"stop": {"patience": 3}},
    "target": {"stop": {"target": 0.1, "keep_best": True}},
    "auto": {"strategy": {"name": "auto", "variant": "auto_one_sum"}, "timetable": {"rounds_per_epoch": 2}},
    "schedule": {"train": SCHEDULED | {"lr_decay": 0.5}, "parallel": {"pipeline": 2}},
    "privacy": {"dp": {"mode": "local", "noise_multiplier": 1.0, "public_sample": True}},
}


def digests_of_assignment(values: dict[str, Any]) -> dict[str, Any]:
    assignment = Assignment.model_validate(values)
    journal = entries_of_sum(assignment, SITES)
    return {
        "settings": assignment.settings_sha256(),
        "approval": terms_of(assignment),
        "training": training_digest(assignment, SITE),
        "work": work_digest(assignment, SITE),
        "journal": json.loads(json.dumps(journal)),
    }


def digests_of_recipe(values: dict[str, Any]) -> dict[str, Any]:
    recipe = Recipe.model_validate(values)
    return {
        "simulation": make_call("", recipe, {})["recipe"],
        "trial": Trial.of(Candidate(name="candidate", strategy=recipe.strategy), seed=0).key,
    }


def main() -> None:
    vectors: dict[str, Any] = {"assignments": {}, "recipes": {}}
    for name, changes in ASSIGNMENT_CHANGES.items():
        vectors["assignments"][name] = digests_of_assignment(ASSIGNMENT | changes)
    for name, changes in RECIPE_CHANGES.items():
        vectors["recipes"][name] = digests_of_recipe(RECIPE | changes)
    FILE.write_text(json.dumps(vectors, indent=1) + "\n")


if __name__ == "__main__":
    main()
