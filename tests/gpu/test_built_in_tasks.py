"""The built-in tasks on GPUs: the CPU's results, without the network, needless waits or more memory than a step."""

import csv
import gc
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import nibabel as nib
import numpy as np
import pytest
import torch

from murmur import load_model
from murmur.clients.trainer.trainer import Trainer
from murmur.engine.compute.devices import move
from murmur.engine.session import Session
from murmur.engine.training.loop import run_job
from murmur.protocol.system import toml
from murmur.tasks.images import Images
from tests.command import murmur
from tests.gpu.training import counting_waits, memory_limit
from tests.gpu.usage import using_gpu, without_gpu
from tests.mock_hub import TASKS, mock_hub, no_name_lookups
from tests.tasks.rounds import Site, make_site, outcome_of
from tests.tasks.scans import images, tiny_base

pytestmark = pytest.mark.gpu

VOLUMES = pytest.param("volumes", marks=pytest.mark.monai)
NAMES = ["chat", "texts-head", "texts-lora", "texts-all", "images-head", "images-lora", "images-all"]
NAMES += ["texts-lora-findings", "texts-head-number", "images-lora-findings", "images-head-number"]
TOLERANCES = {"fp32": 1e-3, "bf16": 0.05, "fp16": 0.01}  # relative to the CPU's result in float32


@pytest.fixture(autouse=True)
def offline() -> Iterator[None]:
    with no_name_lookups():
        yield


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("name", [*NAMES, VOLUMES])
def test_a_gpu_gives_the_update_and_the_loss_of_the_cpu(name: str, tmp_path: Path):
    site = make_site(name, tmp_path)
    with without_gpu():
        expected = site.train("cpu")
    for precision, tolerance in TOLERANCES.items():
        with using_gpu():
            assert site.train("cuda:0", precision=precision).error(expected) < tolerance, precision


@pytest.mark.release
@pytest.mark.parametrize("names", [NAMES, pytest.param(["chat", "volumes"], marks=pytest.mark.monai)])
def test_ranks_give_the_results_of_the_cpu_and_send_no_request(names: list[str], tmp_path: Path):
    """One test has all tasks, because each rank takes seconds to import their libraries."""
    sites = {name: make_site(name, tmp_path / name) for name in names}
    processes = min(2, torch.cuda.device_count())
    with mock_hub(tmp_path) as hub, Trainer(f"{TASKS}:any_task", {}, processes=processes, workdir=tmp_path) as trainer:
        for name, site in sites.items():
            with without_gpu():
                expected = site.train("cpu")
            for precision, tolerance in TOLERANCES.items():
                chosen = {"reference": site.task, "options": site.options}
                result = trainer.run(replace(site.job_with(precision=precision), task_options=chosen))
                assert outcome_of(result).error(expected) < tolerance, (name, precision)

        # A user's task. Its ranks create the model, because this process must not load that file.
        chosen = {"reference": f"{TASKS}:Transformer", "options": {"name": str(tmp_path / "chat" / "tiny")}}
        job = replace(sites["chat"].job, model=tmp_path / "own", task_options=chosen)
        trainer.run(replace(job, kind="create", update=job.model))
        assert outcome_of(trainer.run(job)).update.any()
    assert not hub.requests


@pytest.mark.release
@pytest.mark.parametrize(
    ("name", "most_waits"),
    [
        ("chat", 0),
        ("texts-head", 0),
        ("texts-lora", 1),
        ("images-lora", 0),
        pytest.param("volumes", 0, marks=pytest.mark.monai),
    ],
)
def test_a_step_waits_no_more_often_than_in_a_plain_loop(name: str, most_waits: int, tmp_path: Path):
    """An encoder of transformers waits once in any loop, to see whether its batch has padding."""
    site = make_site(name, tmp_path)
    task, session = site.load(), Session()

    def engine_waits(steps: int) -> Counter[str]:
        with counting_waits() as places:
            run_job(task, site.job_with(steps=steps), session=session)
        return Counter(places)

    engine_waits(1)  # the first job also has the checks
    waits_of_a_step = engine_waits(2) - engine_waits(1)

    model = task.model().cuda().train()
    collate = getattr(task, "collate", None) or torch.utils.data.default_collate
    inputs, _ = move(collate([task.data("train")[row] for row in range(4)]), torch.device("cuda"))
    with counting_waits() as plain_waits:
        output = model.inner(**inputs).logits if isinstance(inputs, dict) else model(inputs)
        output.sum().backward()
    assert waits_of_a_step.total() <= min(most_waits, len(plain_waits)), waits_of_a_step


@pytest.mark.release
@pytest.mark.stand_in_gpu  # a real GPU allocates in blocks of 2 MiB
def test_features_need_no_more_memory_than_a_step_with_one_example(tmp_path: Path):
    options = tiny_base(tmp_path) | {"folder": str(images(tmp_path / "site"))}
    with without_gpu():
        expected = Images(**options).data("train").tensors[0]

    tuned = Images(**options, tune="lora")
    inputs, _ = move(tuned.collate([tuned.data("train")[0]]), torch.device("cuda"))
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    allocated_before = torch.cuda.memory_allocated()
    tuned.model().cuda()(inputs).sum().backward()
    step_bytes = torch.cuda.max_memory_allocated() - allocated_before

    gc.collect()
    with memory_limit(step_bytes):
        task = Images(**options)
        assert all(finding.level == "green" for finding in task.findings(show=False))
        torch.testing.assert_close(task.data("train").tensors[0], expected, atol=1e-5, rtol=0)


def command(site: Site, *words: Any, then: tuple[Any, ...] = ()) -> str:
    """Run a command on the site's first model."""
    shared = {name: value for name, value in site.options.items() if name in site.load().shared_options}
    recipe = site.job.model.with_name("recipe.toml")
    recipe.write_text(toml.document({"name": "tiny", "task": site.task, "model": shared}))
    done = murmur(*words, site.job.model, *then, "--recipe", recipe, environment={"MURMUR_BASES": str(recipe.parent)})
    assert done.code == 0, done.err
    return done.out


def new_cases(site: Site) -> Path:
    if "file" in site.options:
        return Path(site.options["file"])
    return Path(site.options["folder"], "imagesTs" if site.task == "volumes" else "test")


def read_predictions(site: Site, out: Path) -> Any:
    """The masks, the answers, or the probabilities of the classes."""
    if site.task == "volumes":
        return np.stack([nib.load(file).get_fdata() for file in sorted(out.iterdir())])
    rows = [*csv.DictReader(out.read_text().splitlines())]
    if site.task == "chat":
        return [row["prediction"] for row in rows]
    return [float(value) for row in rows for column, value in row.items() if column.startswith("p(")]


@pytest.mark.release
@pytest.mark.parametrize(
    "name", ["chat", "texts-head", "texts-lora", "images-head", "images-all", "images-head-findings", VOLUMES]
)
def test_predictions_are_those_of_the_cpu_and_the_model_stays_where_it_was(name: str, tmp_path: Path):
    site = make_site(name, tmp_path)
    with without_gpu():
        command(site, "predict", then=(new_cases(site), "--out", tmp_path / "expected"))
    expected = pytest.approx(read_predictions(site, tmp_path / "expected"), abs=1e-4)
    with using_gpu():
        command(site, "predict", then=(new_cases(site), "--out", tmp_path / "predicted"))
    assert read_predictions(site, tmp_path / "predicted") == expected

    task = site.load()
    for device in ("cpu", "cuda"):
        model = load_model(task, site.job.model).to(device)
        task.predict(model, new_cases(site), tmp_path / device)
        assert read_predictions(site, tmp_path / device) == expected
        assert {parameter.device.type for parameter in model.parameters()} == {device}


@pytest.mark.release
def test_answers_are_those_of_the_cpu_and_computed_without_tf32(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    site = make_site("chat", tmp_path)
    monkeypatch.setattr(torch.backends.cudnn, "allow_tf32", True)
    with without_gpu():
        expected = command(site, "model", "ask", then=("6", "--tokens", "5"))
    with using_gpu():
        assert command(site, "model", "ask", then=("6", "--tokens", "5")) == expected
    assert not torch.backends.cudnn.allow_tf32


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("name", ["chat", "images-head", VOLUMES])
def test_an_export_has_the_weights_of_a_machine_without_a_gpu(name: str, tmp_path: Path):
    site = make_site(name, tmp_path)
    with without_gpu():
        command(site, "model", "export", then=("--hf", tmp_path / "expected", "--merged"))
    command(site, "model", "export", then=("--hf", tmp_path / "exported", "--merged"))
    expected, exported = (tmp_path / folder / "model.safetensors" for folder in ("expected", "exported"))
    assert exported.read_bytes() == expected.read_bytes()
