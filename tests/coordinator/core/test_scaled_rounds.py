"""Masked rounds of a large model: uploads of 16 bits, and changes that sites download instead of versions."""

import io
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from murmur.coordinator.backup import backup, restore
from murmur.coordinator.blobs import Mark
from murmur.coordinator.core.garbage import Garbage
from murmur.coordinator.settings import Settings
from murmur.engine.task.job import Result
from murmur.engine.task.masked_upload import MaskedUpload
from murmur.privacy.scaled import LARGE_MODEL
from murmur.privacy.terms import context_of
from murmur.privacy.verification import verify
from murmur.protocol.changes import apply_change
from murmur.protocol.controls import controls_file
from murmur.protocol.errors import NotAllowed, NotFound, PrivacyRefusal
from murmur.protocol.reasons import Why
from murmur.protocol.tensors import Layout, TensorSpec, map_file, read_layout, write_file
from murmur.protocol.wire import widened
from murmur.rounds import fixed_point_mean
from murmur.rounds.shifts import FIRST_SCALED_ROUND

from .. import s3_server
from ..harness import SQLITE_IN_CI, Agent, World, count, masked_up_to, service, start

pytestmark = [pytest.mark.slow, SQLITE_IN_CI]

LARGE = Layout(
    (
        TensorSpec("w", "F32", (LARGE_MODEL,)),
        TensorSpec("slow", "F32", (2000,)),
        TensorSpec("running_mean", "F32", (9,)),
    ),
    buffers=frozenset({"running_mean"}),
)
SIZES = {"w": 1e-3, "slow": 1e-6, "running_mean": 30.0}
GRADIENT = 0.01  # the size of what `auto` sends besides
WEIGHTS = {"a": 10, "b": 20, "c": 70, "d": 5}
Tensors = dict[str, np.ndarray[Any, Any]]


@pytest.fixture(autouse=True)
def scaled_from_round_two(monkeypatch: pytest.MonkeyPatch) -> None:
    """Saves a round in each test."""
    monkeypatch.setattr(fixed_point_mean, "FIRST_SCALED_ROUND", 2)


@pytest.fixture
def sites(world: World) -> list[Agent]:
    return [world.agent(name) for name in "abc"]


def begin(world: World, **settings: Any) -> str:
    return start(world, LARGE, **{"rounds": 9, "cohort": {"min": 3, "attempts": 1}} | settings)


def train(world: World, sites: Sequence[Agent], growth: float = 1.0, gradient_growth: float = 1.0) -> Tensors:
    """Run one attempt with random updates, and return their exact mean."""
    masked_up_to(world, [*sites], "advert", "share")
    updates = [upload(site, growth, gradient_growth) for site in sites]
    unmask(world, sites)

    weights = [WEIGHTS[site.name] for site in sites]
    return {name: np.average([update[name] for update in updates], 0, weights) for name in updates[0]}


def unmask(world: World, sites: Sequence[Agent]) -> None:
    for stage in ("agree", "reveal"):
        world.tick()
        for site in sites:
            getattr(site, stage)()
    world.tick()


def upload(site: Agent, growth: float, gradient_growth: float = 1.0) -> Tensors:
    assignment = site.assignment
    rng = np.random.default_rng([assignment.round, WEIGHTS[site.name]])
    sent = assignment.sent_layout(LARGE)
    sizes = {t.name: SIZES[t.name] * growth if t.name in SIZES else GRADIENT * gradient_growth for t in sent.tensors}
    update = {t.name: rng.standard_normal(t.shape, np.float32) * sizes[t.name] for t in sent.tensors}
    update_path = site.world.folder / "update"
    write_file(update_path, update, sent.update())

    inbox = site.step()
    assert inbox and site.session
    site.session.open(inbox.body)
    result = Result(update=update_path, examples=WEIGHTS[site.name], steps=1, metrics={}, seconds=0.0)
    masked = MaskedUpload(site.session, assignment, sent, result, site.name.encode() * 32)
    site.send(b"".join(masked.file_pieces()))
    return update


def bits(site: Agent) -> int:
    assert site.assignment.secure
    return site.assignment.secure.ring_bits


def errors_of_round(world: World, run: str, sites: Sequence[Agent], growth: float = 1.0) -> dict[str, float]:
    """Run one attempt, and return the relative error of each tensor's step."""
    before = {name: values.astype(float) for name, values in world.model(run).items()}
    exact = train(world, sites, growth)
    steps = {name: values - before[name] for name, values in world.model(run).items()}
    return {name: float(np.linalg.norm(steps[name] - exact[name]) / np.linalg.norm(exact[name])) for name in SIZES}


def test_rounds_after_the_first_send_16_bits_and_can_be_audited(world: World, sites: list[Agent], caplog: Any) -> None:
    run = begin(world)
    train(world, sites)
    assert bits(sites[0]) == 48

    world.restart()
    errors = errors_of_round(world, run, sites)
    assert bits(sites[0]) == 16
    assert max(errors["w"], errors["slow"]) < 0.003 and errors["running_mean"] < 1e-6
    assert not caplog.records

    manifests = {f"{n}": world.store.manifests.text(run, n) for n in (1, 2)}
    assert verify(manifests).ok
    other_scales = re.sub(r'"shifts":\[\d+', '"shifts":[0', manifests["2"])
    assert other_scales != manifests["2"] and not verify(manifests | {"2": other_scales}).ok


def test_a_round_that_outgrows_its_scales_is_repeated_without_using_an_attempt(
    world: World, sites: list[Agent]
) -> None:
    run = begin(world)
    train(world, sites)
    blobs = world.blobs.stored()

    train(world, sites, growth=100)
    assert world.blobs.stored() == blobs
    assert Why.SCALE_OUTGROWN() in [event.data.get("reason") for event in service(world).events(0, run)]

    assert max(errors_of_round(world, run, sites, growth=100).values()) < 0.001
    assert (sites[0].assignment.attempt, bits(sites[0])) == (2, 48)
    assert max(errors_of_round(world, run, sites, growth=100).values()) < 0.003
    assert bits(sites[0]) == 16


def test_a_scaled_round_with_values_beyond_its_range_is_repeated(world: World, sites: list[Agent]) -> None:
    run = begin(world)
    train(world, sites)
    train(world, sites, growth=1e5)
    assert bits(sites[0]) == 16

    for _ in range(2):
        assert max(errors_of_round(world, run, sites, growth=1e5).values()) < 1e-5
        assert (bits(sites[0]), sites[0].assignment.secure.widening) == (48, {"w": 2})


def test_auto_repeats_a_round_whose_gradient_outgrows_its_scale(world: World, sites: list[Agent]) -> None:
    begin(world, strategy={"name": "auto"}, train={"optimizer": "Adam"})
    count(world, sites)
    train(world, sites)

    train(world, sites, gradient_growth=100)
    assert (sites[0].assignment.round, bits(sites[0])) == (2, 16)
    train(world, sites, gradient_growth=100)
    assert (sites[0].assignment.attempt, bits(sites[0])) == (2, 48)
    exact = train(world, sites, gradient_growth=100)["control/w"]
    assert (sites[0].assignment.round, bits(sites[0])) == (3, 16)

    masked_up_to(world, sites)
    controls = world.conversation.model_file("c", sites[2].assignment.controls)
    layout = controls_file(sites[2].assignment.method, LARGE)
    assert read_layout(controls) == layout
    mean = widened(map_file(controls, layout)["control/w"], "BF16")
    assert np.linalg.norm(mean - exact) < 0.01 * np.linalg.norm(exact)


@pytest.mark.release
def test_neither_a_warm_up_nor_a_warm_restart_repeats_a_round(
    world: World, sites: list[Agent], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fixed_point_mean, "FIRST_SCALED_ROUND", FIRST_SCALED_ROUND)
    run = begin(world)
    bits_by_round = []
    for rate in (0.001, 0.5, 1, 0.25, 0.02, 0.004, 1):
        assert errors_of_round(world, run, sites, rate)["w"] * rate < 0.003
        bits_by_round.append(bits(sites[0]))
    assert bits_by_round == [48, 32, 16, 16, 16, 16, 16]


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("strategy", ["fedavg", "auto"])
def test_the_round_after_a_drop_out_keeps_all_bits(strategy: str, world: World, sites: list[Agent]) -> None:
    """An outgrown round could only be repeated with all of its sites."""
    unreliable = world.agent("d")
    begin(world, cohort={"min": 3, "patience_s": 10}, strategy={"name": strategy})
    if strategy == "auto":
        count(world, [*sites, unreliable])
    masked_up_to(world, [*sites, unreliable], "advert", "share")
    for site in sites:
        upload(site, 1.0)
    world.tick(seconds=11)
    unreliable.poll()
    unmask(world, sites)

    train(world, [*sites, unreliable])
    assert (sites[0].assignment.round, bits(sites[0])) == (2, 32)


def test_a_setting_keeps_32_bits(world: World, sites: list[Agent]) -> None:
    begin(world, secure={"auto_bits": False})
    train(world, sites)
    train(world, sites)
    masked_up_to(world, sites)

    assert bits(sites[0]) == 32
    assert not sites[2].assignment.secure.shifts and sites[2].assignment.model_change is None


def test_a_site_refuses_scales_for_other_tensors(world: World, sites: list[Agent]) -> None:
    begin(world)
    train(world, sites)
    masked_up_to(world, sites)
    assignment = sites[0].assignment
    assert assignment.secure
    with pytest.raises(PrivacyRefusal, match="the round has 2 scales, and 3 tensors to scale"):
        context_of(assignment, LARGE, assignment.secure.model_copy(update={"shifts": (1, 2)}))


def test_a_change_gives_the_version_to_those_who_had_the_previous_one(world: World, sites: list[Agent]) -> None:
    begin(world)
    train(world, sites)
    train(world, sites)
    newcomer = world.agent("d")
    masked_up_to(world, sites)
    assignment = sites[0].assignment
    change = assignment.model_change
    assert change and change.size < 0.4 * assignment.model_bytes

    def download(site: Agent, sha256: str) -> Path:
        return world.conversation.model_file(site.name, sha256)

    assert (
        apply_change(download(sites[0], change.base), download(sites[0], change.sha256), io.BytesIO())
        == assignment.model
    )
    with pytest.raises(NotAllowed):
        download(newcomer, change.sha256)


def test_a_site_that_joins_cannot_derive_the_previous_version(world: World, sites: list[Agent]) -> None:
    begin(world)
    train(world, sites)
    masked_up_to(world, sites, "advert", "share")
    newcomer = world.agent("d")
    for site in sites:
        upload(site, 1.0)
    unmask(world, sites)
    masked_up_to(world, [newcomer])

    change = newcomer.assignment.model_change
    assert change and world.conversation.model_file("d", newcomer.assignment.model).is_file()
    with pytest.raises(NotAllowed):
        world.conversation.model_file("d", change.sha256)


@pytest.mark.release
def test_a_change_is_kept_only_while_its_round_is_open(world: World, sites: list[Agent]) -> None:
    run = begin(world)
    train(world, sites)
    train(world, sites)
    (first,) = world.store.storage.open_changes()
    Garbage(world.store, world.blobs).collect()
    assert world.blobs.has(first.sha256)

    train(world, sites)
    (second,) = world.store.storage.open_changes()
    assert not world.blobs.has(first.sha256) and world.blobs.has(second.sha256)

    service(world).stop_run(run, by="admin")
    world.tick()
    assert world.blobs.stored() == {version.sha256 for version in world.store.runs.versions(run)}
    assert not world.blobs.marked(Mark.UPDATE)


@pytest.mark.release
def test_a_run_that_is_restored_to_a_bucket_continues_with_scales_and_changes(
    world: World, sites: list[Agent], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = begin(world)
    train(world, sites)
    train(world, sites)
    backup(Settings(data=world.folder, database=world.url), tmp_path / "copy")

    with s3_server.serving() as bucket:
        for name, value in bucket.environment.items():
            monkeypatch.setenv(name, value)
        restore(tmp_path / "copy", Settings(data=tmp_path / "new", blobs="s3://bucket/p"))
        world = World(tmp_path / "new", bucket="s3://bucket/p")
        world.store.runs.resume(run, by="admin")
        for site in sites:
            site.world = world
            site.poll()

        # A backup has no changes, so a site downloads the whole version once.
        masked_up_to(world, sites)
        lost_change = sites[0].assignment.model_change
        assert lost_change
        with pytest.raises(NotFound):
            world.conversation.model_file("a", lost_change.sha256)

        assert errors_of_round(world, run, sites)["w"] < 0.003  # a repeated round has all bits
        assert max(errors_of_round(world, run, sites).values()) < 0.003
        assert bits(sites[0]) == 16

        masked_up_to(world, sites)
        change = sites[0].assignment.model_change
        assert change
        files = [world.conversation.model_file("a", sha256) for sha256 in (change.base, change.sha256)]
        assert apply_change(*files, io.BytesIO()) == sites[0].assignment.model
        world.store.close()
