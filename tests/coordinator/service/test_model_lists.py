"""Which versions the list of all models shows."""

from murmur.coordinator.store.runs import add_version, end_run
from murmur.protocol.recipe import parse_recipe

from ..harness import World, service


def add_run(world: World, run: str, algorithm: str, *, finished: bool) -> None:
    """Add a run of the task "heart" with the versions 0, 1 and 2."""
    recipe = parse_recipe({"name": run, "task": "heart", "strategy": {"name": algorithm}})
    world.store.runs.start(run, recipe, sha256="0" * 64, size=1, by="ada")
    with world.store.db.write() as transaction:
        for n in (1, 2):
            version = {"run": run, "n": n, "sha256": str(n) * 64, "bytes": 1, "contributors": [], "optimizer": None}
            add_version(transaction, version)
        if finished:
            end_run(transaction, run, "finished", by="coordinator")


def test_an_analysis_lists_only_its_result_and_a_training_of_the_same_task_every_version(world: World):
    service(world).publish_study("heart", {"name": "heart", "columns": {}}, "ada")
    add_run(world, "fitted", "study.regression", finished=True)
    add_run(world, "fitting", "study.regression", finished=False)
    add_run(world, "trained", "fedavg", finished=True)

    versions, total = service(world).model_versions(50, skip=0)
    listed = sorted((version.run, version.n) for version in versions)
    assert listed == [("fitted", 2), ("trained", 0), ("trained", 1), ("trained", 2)]
    assert total == 4
