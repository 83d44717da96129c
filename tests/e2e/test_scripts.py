"""Real masked agents train a script, installed and as offered code, with the result of a plain loop or a simulation."""

import subprocess
import sys
from pathlib import Path

import onnxruntime
import pytest
from safetensors.torch import load_file

from murmur import Script, load_shared, simulate

from ..bubblewrap import needs_bubblewrap
from ..command import murmur
from ..scripts import TRAIN, WHOLE_JOB, largest_difference, plain_fedavg, write, write_patients
from .sites import Sites, begun

pytestmark = pytest.mark.slow

NAMES = ("a", "b", "c")
RECIPE = """
name = "script"
task = "script"
rounds = 4
cohort = {min = 3}
"""
# In its third epoch, site 0 waits for the test to kill its agent.
WAIT = """
        if site == 0 and epoch == 3 and not (marker := Path(args.data + ".waited")).exists():
            marker.touch()
            time.sleep(600)
        anchors = """


def data_files(folder: Path) -> list[Path]:
    return [write(folder, str(number), f"{name}.txt") for number, name in enumerate(NAMES)]


def final_model(sites: Sites) -> dict:
    run = sites.told("run", "list")[0]["id"]
    done = murmur("run", "watch", run, "--timeout", "200", "--data", sites.data)
    assert done.code == 0 and "accuracy 0." in done.out, done.out
    murmur("model", "pull", run, "--out", sites.folder / "final", "--data", sites.data)
    return load_file(sites.folder / "final")


@pytest.mark.release
def test_a_site_creates_the_first_model_and_a_killed_agent_continues(tmp_path: Path):
    files = data_files(tmp_path)
    clients = {name: Script(write(tmp_path), data=file) for name, file in zip(NAMES, files, strict=True)}
    expected = simulate(clients, strategy={"name": "auto"}, rounds=4, secure="ideal").state_dict()
    script = write(tmp_path, "import time\n" + TRAIN.replace("\n        anchors = ", WAIT))

    with begun(tmp_path, RECIPE + 'strategy = {name = "auto"}') as sites:
        for name, file in zip(NAMES, files, strict=True):
            sites.enroll(name, "--task", f"script={script}", "--option", f"script.data={file}")
            sites.join(name, policy="create_models = true")
        assert murmur("run", "start", sites.recipe, "--data", sites.data).code == 0
        sites.until((tmp_path / "a.txt.waited").exists, "the third epoch")
        sites.kill("a")
        sites.start_agent("a")
        assert largest_difference(final_model(sites), expected) < 1e-3


@pytest.mark.release
@needs_bubblewrap
def test_an_offered_script_gets_the_sites_data_as_an_argument(tmp_path: Path):
    files = data_files(tmp_path)
    script = write(tmp_path, TRAIN.replace("shuffle=True, ", ""))  # masks change a random order
    expected = plain_fedavg(script, [["--data", str(file), "--mu", "0.5"] for file in files])

    with begun(tmp_path, RECIPE + 'strategy = {name = "fedprox", mu = 0.5}') as sites:
        for name, file in zip(NAMES, files, strict=True):
            home = sites.enroll(name)
            assert murmur("client", "task", "open", "script", "--data", file, "--dir", home).code == 0
            sites.join(name)
        sites.until(lambda: all(site["info"].get("tasks") for site in sites.told("coordinator", "clients")), "agents")
        done = murmur("run", "start", sites.recipe, "--offer", script, "--data", sites.data)
        assert done.code == 0, done.err

        sha256 = sites.told("run", "list")[0]["recipe"]["task_sha256"]
        for name in NAMES:
            accept = ("client", "code", "accept", sha256, "--dir", tmp_path / name)
            sites.until(lambda accept=accept: murmur(*accept).code == 0, "the offer")
        assert largest_difference(final_model(sites), expected) < 1e-3


def test_the_whole_job_from_each_sites_file_to_a_model_that_predicts(tmp_path: Path):
    files = write_patients(tmp_path / "files")
    script = write(tmp_path, WHOLE_JOB)

    with begun(tmp_path, RECIPE) as sites:
        for name, file in zip(NAMES, files, strict=True):
            sites.enroll(name, "--task", f"script={script}", "--option", f"script.data={file}")
            sites.join(name)
        sites.until(lambda: all(site["info"].get("code") for site in sites.told("coordinator", "clients")), "agents")
        started = murmur("run", "start", script, "--data", sites.data, "--", files[0])
        assert started.code == 0, started.err
        model = final_model(sites)
        evaluated = murmur("model", "evaluate", sites.told("run", "list")[0]["id"], "--data", sites.data)
        assert evaluated.code == 0 and "95" in evaluated.out, evaluated.err

    for file in files:
        assert largest_difference(load_file(file.with_name("final.safetensors")), model) == 0

    onnx = tmp_path / "model.onnx"
    exported = murmur(
        "model", "export", tmp_path / "final", "--onnx", "--out", onnx, "--task", script, "-o", f"data={files[0]}"
    )
    assert exported.code == 0, exported.err
    values = load_shared(onnx)
    assert values["scaler"].mean_ == pytest.approx([49.5])
    ages = values["scaler"].transform([[22], [50], [78]]).astype("float32")
    (logits,) = onnxruntime.InferenceSession(onnx).run(None, {"inputs": ages})
    assert [values["classes"][number] for number in logits.argmax(1)] == ["young", "middle", "old"]


TASK = """
import numpy, torch, murmur

class Ages:
    criterion = torch.nn.MSELoss()

    def __init__(self, data):
        self.file = data

    def model(self):
        return torch.nn.Linear(1, 1)

    def data(self, split):
        ages = torch.tensor(numpy.loadtxt(self.file, delimiter=",", usecols=[0], ndmin=2)).float()
        mean = murmur.shared(ages.mean())
        return torch.utils.data.TensorDataset((ages - mean) / 10, ages / 100)
"""


@pytest.mark.release
@needs_bubblewrap
def test_an_offered_task_shares_a_value_once_its_sites_have_accepted_it(tmp_path: Path):
    files = write_patients(tmp_path / "files")
    (tmp_path / "code").mkdir()
    task = write(tmp_path / "code", TASK)

    with begun(tmp_path, RECIPE) as sites:
        for name, file in zip(NAMES, files, strict=True):
            assert murmur("client", "task", "open", "script", "--data", file, "--dir", sites.enroll(name)).code == 0
            sites.join(name)
        sites.until(lambda: all(site["info"].get("tasks") for site in sites.told("coordinator", "clients")), "agents")

        words = ["run", "start", sites.recipe, "--offer", f"{task}:Ages", "-o", f"data={files[0]}", "--watch"]
        with subprocess.Popen(
            ["timeout", "400", sys.executable, "-m", "murmur", *words, "--data", sites.data]
        ) as start:
            sites.until(lambda: sites.told("run", "list"), "the run for the sums")
            sha256 = sites.told("run", "list")[0]["recipe"]["task_sha256"]
            for name in NAMES:
                accept = ("client", "code", "accept", sha256, "--dir", tmp_path / name)
                sites.until(lambda accept=accept: murmur(*accept).code == 0, "the offer")
        assert start.returncode == 0
        murmur("model", "pull", "script", "--out", tmp_path / "final", "--data", sites.data)
    assert load_shared(tmp_path / "final") == {"mean": 49.5}
