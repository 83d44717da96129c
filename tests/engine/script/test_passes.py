"""With `auto`, a script repeats its data, and corrects its gradients."""

from pathlib import Path

import pytest

from murmur import Script, simulate
from murmur.protocol.controls import controls
from murmur.protocol.task_references import FOLDER_OPTION
from murmur.protocol.tensors import read_layout
from tests.auto import SCRIPT, plain_auto
from tests.scripts import EXAMPLES, largest_difference, write

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]  # other libraries' own warnings

ONE_PASS = [(1, 1, 1)] * 3
LOOP = "    for x, y in loader:"
# Each start that trains writes the rates of its steps to a file.
RECORD_RATES = """
import os
from torch.optim.optimizer import register_optimizer_step_post_hook

def record(optimizer, *_):
    with open(f"rates-{os.getpid()}", "a") as file:
        print(optimizer.param_groups[0]["lr"], file=file)

register_optimizer_step_post_hook(record)
"""


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)


def run(source: str, strategy: str = "auto"):
    file = write(Path.cwd(), source)
    sites = {f"site-{site}": Script(file, [site]) for site in range(3)}
    return simulate(sites, strategy={"name": strategy}, rounds=3)


def test_a_loader_that_the_loop_creates_equals_a_plain_loop(caplog):
    source = SCRIPT.replace("model, loader)", "model, dataset)").replace(
        "in loader:", "in DataLoader(dataset, 4, True):"
    )
    assert largest_difference(run(source).state_dict(), plain_auto()) < 1e-5
    (warning,) = caplog.messages
    assert warning.startswith("auto has only 3 rounds")


@pytest.mark.release
def test_a_scripts_scaffold_is_auto_with_updates_per_step():
    history = run(SCRIPT, "scaffold")
    assert largest_difference(history.state_dict(), plain_auto(ONE_PASS, per_step=True)) < 1e-5
    assert not controls(read_layout(history.model))


@pytest.mark.release
def test_a_script_in_another_folder_finds_the_files_of_a_relative_store():
    Path("site").mkdir()
    file = write(Path.cwd(), SCRIPT)
    sites = {f"site-{site}": Script(file, [site], **{FOLDER_OPTION: "site"}) for site in range(3)}
    history = simulate(sites, strategy={"name": "auto"}, rounds=3, store="store")
    assert largest_difference(history.state_dict(), plain_auto()) < 1e-5


def test_a_loop_without_a_loader_is_only_corrected_and_says_so(caplog):
    source = SCRIPT.replace(LOOP, "    for x, y in zip(*(tensor.split(4) for tensor in dataset.tensors)):")
    assert largest_difference(run(source).state_dict(), plain_auto(ONE_PASS)) < 1e-5
    assert "can't repeat this script's data" in caplog.text


@pytest.mark.release
def test_a_loop_that_counts_its_batches_is_not_repeated_and_validates_the_shared_model(caplog):
    source = SCRIPT.replace(LOOP, "    batches = iter(loader)\n    for _, (x, y) in zip(range(size // 4), batches):")
    history = run(source + "    murmur.synchronize()\n    murmur.report(square=model.bias.square())")
    assert history.final["local_square"] == pytest.approx(float(plain_auto(ONE_PASS)["bias"]) ** 2, rel=1e-4)
    assert "can't repeat this script's data" in caplog.text


@pytest.mark.release
@pytest.mark.parametrize("name", ["with_lightning.py", "with_hugging_face.py"])
def test_the_examples_of_trainers_have_the_rates_of_a_single_site_with_all_data(name: str, tmp_path: Path, caplog):
    file = write(tmp_path, RECORD_RATES + (EXAMPLES / name).read_text())

    def rates_with(strategy: str, clients: int) -> list[list[str]]:
        simulate(file, clients=clients, options={"epochs": 3, "batch-size": 256}, strategy={"name": strategy}, rounds=3)
        return [path.replace("read").read_text().split() for path in [*tmp_path.glob("rates-*")]]

    (pooled_rates,) = rates_with("fedavg", 1)
    assert rates_with("auto", 2) == [pooled_rates] * 2
    (warning,) = [record.message for record in caplog.records if record.name.startswith("murmur")]
    assert warning.startswith("auto has only 3 rounds")


@pytest.mark.release
def test_a_script_keeps_scaffold_in_its_versions_if_the_server_has_an_optimizer():
    file = write(Path.cwd(), SCRIPT)
    strategy = {"name": "scaffold", "server_options": {"momentum": 0.0}}
    history = simulate({f"site-{site}": Script(file, [site]) for site in range(3)}, strategy=strategy)
    assert largest_difference(history.state_dict(), plain_auto(ONE_PASS, strength=1)) < 1e-5
    assert controls(read_layout(history.model))
