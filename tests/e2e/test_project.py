"""Real masked agents train one script again, with other arguments, other code and more rounds."""

import json
import re
import shlex
import tomllib
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from murmur import load_shared
from murmur.clients.settings import change_settings
from murmur.protocol.reasons import Why

from ..bubblewrap import needs_bubblewrap
from ..command import murmur
from ..scripts import write
from .project import NAMES, SCRIPT, WIDER, Project, new_project

pytestmark = pytest.mark.slow

CENTRED = SCRIPT.replace("x = rows[:, :2]", "x = rows[:, :2] - murmur.shared(rows[:, :2].mean(0))")
COSINE = SCRIPT.replace(
    "for epoch in", "scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.epochs)\nfor epoch in"
)
COSINE += "    scheduler.step()\n"
OTHER_PARSER = """
import sys

words = dict(zip(sys.argv[1::2], sys.argv[2::2]))
args = argparse.Namespace(data=words["--data"], lr=float(words["--model.lr"]), epochs=2)
"""
TRAINERS = {
    "transformers": """
from transformers import Trainer, TrainingArguments

model.forward = lambda x, labels: {"loss": model[1](model[0](x)).square().mean() / 100 - model.rates.sum()}
settings = dict(learning_rate=0.5, optim="sgd", lr_scheduler_type="constant", max_grad_norm=0, save_strategy="no")
arguments = TrainingArguments(args.data + ".out", num_train_epochs=2, per_device_train_batch_size=60, **settings)
murmur.join(Trainer(model, arguments, train_dataset=[{"x": row, "labels": 0} for row in x[40:]])).train()
""",
    "lightning": """
import lightning

class Module(lightning.LightningModule):
    def training_step(self, batch):
        return torch.nn.functional.cross_entropy(self.net(batch[0]), batch[1]) - self.net.rates.sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.5)

module = Module()
module.net = model
murmur.join(lightning.Trainer(max_epochs=2, logger=False, enable_checkpointing=False)).fit(module, loader)
""",
}


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    with new_project(tmp_path) as project:
        yield project


def shown(project: Project, run: str) -> str:
    done = project.admin("run", "show", run)
    return " ".join((done.out + done.err).split())


def set_own_arguments(project: Project, name: str, words: str) -> None:
    options = {"data": str(project.data(name)), "args": words}
    change_settings(project.sites.folder / name, ("tasks", "risk"), {"options": options})


@pytest.mark.release
def test_the_command_line_and_python_set_the_rate_at_every_site(project: Project):
    project.install()
    by_words = project.train("--task", project.script, "--", "--lr", "0.1", "--data", project.data("a"))
    assert by_words.recipe.args == {"lr": 0.1}
    assert project.sum_of_rates(by_words.id) == 0.2

    by_setting = project.train("--set", "args.epochs=3", "--set", "train.batch_size=7")
    assert by_setting.arguments == {"epochs": 3, "lr": 0.5}
    assert project.sum_of_rates(by_setting.id) == 1.5

    clone = project.finished(project.client.clone_run(by_setting.id, args__lr=0.2))
    assert project.sum_of_rates(clone.id) == 0.6
    assert "lr 0.2" in project.client.card(clone.id, 3)

    for name in ("data", "trust_remote_code"):
        refused = project.admin("run", "start", project.sites.recipe, "--set", f"args.{name}=1")
        assert f"no site has opened the argument '{name}'" in " ".join(refused.err.split())
    assert not any(str(project.data(name)) in json.dumps(project.sites.told("run", "list")) for name in NAMES)


@pytest.mark.release
def test_a_site_opens_a_dotted_option_of_another_parser(project: Project):
    project.install(SCRIPT.replace("args = parser.parse_args()", OTHER_PARSER))
    for name in NAMES:
        assert project.staff(name, "task", "args", "risk", "--open", "model.lr").code == 0
    project.sites.until(lambda: all("model.lr" in str(site.info) for site in project.client.clients()), "the sites")

    first = project.train("--set", "args.model.lr=0.1")
    clone = project.finished(project.client.clone_run(first.id, args__model__lr=0.2))
    assert [project.sum_of_rates(run.id) for run in (first, clone)] == [0.2, 0.4]


@pytest.mark.release
def test_a_closed_site_is_named_until_it_runs_the_command_that_the_run_shows(project: Project):
    project.install()
    project.staff("b", "task", "args", "risk", "--close", "lr")
    set_own_arguments(project, "b", "--lr 0.0625")
    project.sites.until(lambda: len(project.client.clients()[1].info["arguments"]["risk"]) == 1, "the closed site")

    uneven = project.train()
    assert "different values of the argument lr: 0.5 at a, c; their own at b" in shown(project, uneven.id)
    assert "0.0625" not in uneven.model_dump_json() + project.client.clients()[1].model_dump_json()

    project.admin("run", "start", project.sites.recipe, "--set", "args.lr=0.1")
    waiting = project.newest().id
    project.sites.until(lambda: "murmur client task args" in shown(project, waiting), "the remedy")
    (command,) = set(re.findall(r"murmur client (task args risk --open lr)", shown(project, waiting)))
    assert project.staff("b", *shlex.split(command)).code == 0
    project.finished(waiting)
    assert project.sum_of_rates(waiting) == 0.2


@pytest.mark.release
def test_an_old_model_is_evaluated_with_its_own_code_until_a_site_withdraws_that(project: Project):
    project.install()
    old = project.train()
    project.edit(WIDER)
    new = project.finished(project.client.clone_run(old.id))
    assert project.weights(new.id)["0.bias"].shape == (8,)

    paired = project.client.evaluate(new.id, against=old.id, timeout_s=200)
    new_accuracy, old_accuracy = (project.client.version(run.id).metrics["accuracy"] for run in (new, old))
    assert paired.pooled.differences[1].value == pytest.approx(new_accuracy - old_accuracy, abs=1e-4)
    assert not paired.other_code

    project.client.resume_run(old.id, rounds=3)
    assert project.finished(old.id).other_code == {}
    assert (project.sum_of_rates(old.id), project.weights(old.id)["0.bias"].shape) == (1.5, (4,))
    old_accuracy = project.client.version(old.id).metrics["accuracy"]

    oldest_copy = json.loads(project.staff("b", "code", "list", "--json").out)[-1]["sha256"]
    assert "is withdrawn" in project.staff("b", "code", "deny", oldest_copy).out
    refused = project.admin("model", "evaluate", old.id)
    assert refused.code and "have withdrawn" in " ".join((refused.out + refused.err).split())

    project.staff("b", "code", "accept", oldest_copy)
    assert project.client.evaluate(old.id, timeout_s=200).pooled.metrics[1].value == pytest.approx(old_accuracy)


@pytest.mark.release
def test_a_clone_derives_its_shared_values_again_and_a_continuation_keeps_them(project: Project):
    def mean_of(run: str):
        project.weights(run)
        (mean,) = load_shared(project.sites.folder / "pulled.safetensors").values()
        return mean

    project.install(CENTRED)
    first = project.train("--set", "strategy.name=auto")
    project.client.promote(first.id, first.rounds, "production")

    continued = project.train("--init", "risk@production", "--set", "strategy.name=auto", "--set", "args.epochs=3")
    assert project.sum_of_rates(f"{continued.id}@0") == project.sum_of_rates(first.id)
    assert project.sum_of_rates(continued.id) == pytest.approx(2.5 * project.sum_of_rates(first.id))
    lineage = project.client.lineage(continued.id, 1)
    assert (lineage.origin.run, lineage.creator) == (first.id, "")
    assert mean_of(continued.id) == pytest.approx(mean_of(first.id))

    project.edit(CENTRED.replace("x = rows", "rows[:, :2] *= 2\nx = rows"))
    clone = project.finished(project.client.clone_run(first.id))
    assert mean_of(clone.id) == pytest.approx(2 * mean_of(first.id), rel=1e-4)


@pytest.mark.release
@pytest.mark.parametrize("strategy", ["fedavg", "auto"])
def test_more_rounds_raise_the_epochs_and_continue_on_the_longer_schedule(strategy: str, project: Project):
    project.install(COSINE)
    run = project.train("--set", f"strategy.name={strategy}")
    before = project.sum_of_rates(run.id)

    project.client.resume_run(run.id, rounds=2 * run.rounds)
    longer = project.finished(run.id)
    assert longer.arguments["epochs"] == 4
    # The rates are 0.5 and 0.25, and then the third and fourth of a cosine over four epochs: 0.25 and 0.073.
    assert project.sum_of_rates(run.id) / before == pytest.approx((0.75 + 0.3232) / 0.75, abs=1e-3)
    assert project.client.lineage(run.id, run.rounds).run.arguments["epochs"] == 2
    assert project.client.run(project.client.clone_run(run.id)).run.recipe.args == {"epochs": 4}


@pytest.mark.release
def test_an_extension_that_fails_leaves_the_run_finished_and_can_be_repeated(project: Project):
    project.install(SCRIPT.replace("range(args.epochs)", "range(2)"))
    run = project.train()

    project.data("b").write_text("no numbers")
    project.client.resume_run(run.id, rounds=3)
    assert project.admin("run", "watch", run.id, "--timeout", "100").code == 1
    failed = project.client.run(run.id).run
    assert (failed.state, failed.rounds, failed.why.code) == ("finished", 2, Why.MORE_ROUNDS_FAILED)

    project.write_data("b")
    project.client.resume_run(run.id, rounds=3)
    project.finished(run.id)
    assert project.sum_of_rates(run.id) == 1.5
    assert project.client.check_audit().ok


@pytest.mark.release
def test_a_run_says_that_a_site_has_lost_most_of_its_data(project: Project):
    project.install()
    assert project.train().shrunk == ()
    project.write_data("b", rows=60)
    second = project.train()
    assert second.shrunk == ("b",)
    assert "half" in shown(project, second.id)


@pytest.mark.release
def test_a_run_says_where_its_data_is_new_and_not_where_rows_wait(project: Project):
    project.install()
    first = project.train()
    assert "prepares it: new at a, b, c." in shown(project, first.id)

    for name, added_rows in (("a", 3), ("b", 5)):
        with project.data(name).open("a") as file:
            file.writelines(f"{n} 1 1\n" for n in range(added_rows))
    second = project.train()
    assert second.training_data == {first.id: ("a", "c"), second.id: ("b",)}
    assert f"as in run {first.id} of {first.created_at:%F} at a, c" in project.admin("run", "watch", second.id).out
    assert "new at b" in project.admin("model", "show", second.id).out
    assert f"new in this run ({second.created_at:%F}) at 1 site" in project.client.card(second.id, 2)

    compared = json.loads(project.admin("run", "compare", first.id, second.id, "--json").out)
    assert [key for key in compared["settings"] if "data" in key] == ["prepared data at b"]
    evaluated = project.admin("model", "evaluate", second.id, "--against", first.id)
    assert "The two runs differ in: prepared data at b." in evaluated.out

    third = project.train()
    same_round = project.admin("model", "evaluate", third.id, "--against", second.id)
    assert "same code, settings and training rows. Only their seeds" in same_round.out
    other_round = project.admin("model", "evaluate", third.id, "--against", f"{second.id}@1")
    assert "The models are from different rounds" in other_round.out


@pytest.mark.release
def test_a_new_class_names_its_remedy_and_a_clone_follows_it(project: Project):
    classes = "classes = murmur.shared(sorted(set(y.tolist())))\nmodel = torch.nn.Sequential("
    project.install(SCRIPT.replace("model = torch.nn.Sequential(", classes).replace("(4, 2)", "(4, len(classes))"))
    first = project.train()

    with project.data("a").open("a") as file:
        file.writelines(f"{n} 1 2\n" for n in range(10))
    failed = project.admin("run", "clone", first.id, "--watch")
    assert failed.code == 1 and "clone the run with --renew-shared" in " ".join(failed.out.split())

    assert project.admin("run", "clone", first.id, "--renew-shared", "--watch").code == 0
    assert project.weights("risk")["1.bias"].shape == (3,)
    assert ".1" not in re.findall(r"risk-\w+(\.1)?", project.admin("run", "list").out)


def test_an_evaluation_leaves_out_the_training_patients_that_a_new_split_has_moved(project: Project):
    project.install()
    run = project.train()
    continued = project.train("--init", run.id)
    assert project.client.evaluate(run.id, timeout_s=100).without_trained == []

    for name in NAMES:  # ten training rows become test rows
        np.savetxt(project.data(name), np.roll(np.loadtxt(project.data(name)), 10, axis=0))
    evaluation = project.client.evaluate(f"{continued.id}@0", timeout_s=100)
    assert (evaluation.pooled.examples, evaluation.without_trained) == (90, [*NAMES])

    project.write_data("b", rows=103)
    assert project.client.evaluate(run.id, timeout_s=100).may_test_trained == ["b"]


@pytest.mark.release
def test_a_search_tries_the_scripts_arguments_at_the_sites(project: Project):
    project.install()
    search = project.sites.folder / "search"
    where = ("--federation", project.sites.data, "--dir", search)
    tuned = murmur("tune", project.sites.recipe, *where, "--metric", "loss", "--set", "args.lr=[0.0001, 0.5]", "--json")
    assert tuned.code == 0, tuned.err
    trials = json.loads(tuned.out)["trials"]
    assert sorted(project.sum_of_rates(trial["run"]) for trial in trials) == [0.0002, 1.0]
    assert tomllib.loads((search / "best.toml").read_text())["args"].keys() == {"lr"}


@pytest.mark.release
@pytest.mark.parametrize("strategy", ["fedavg", "auto"])
@pytest.mark.parametrize("trainer", TRAINERS)
def test_more_rounds_extend_a_trainer_whose_epochs_are_no_argument(trainer: str, strategy: str, project: Project):
    project.install(SCRIPT.partition("optimizer =")[0] + TRAINERS[trainer])
    run = project.train("--set", f"strategy.name={strategy}")
    (before,) = (tensor.item() for name, tensor in project.weights(run.id).items() if name.endswith("rates"))

    project.client.resume_run(run.id, rounds=2 * run.rounds)
    project.finished(run.id)
    (after,) = (tensor.item() for name, tensor in project.weights(run.id).items() if name.endswith("rates"))
    assert after == pytest.approx(2 * before, rel=1e-3)


def accept_newest_offer(project: Project, *names: str) -> str:
    code = project.newest().recipe.task_sha256
    accept(project, code, *names)
    return code


def accept(project: Project, code: str, *names: str) -> None:
    for name in names:
        project.sites.until(lambda name=name: project.staff(name, "code", "accept", code).code == 0, "the offer", 30)


@pytest.mark.release
@needs_bubblewrap
def test_a_search_tries_the_arguments_of_offered_code(project: Project):
    project.open_to_offers()
    write(project.sites.folder, SCRIPT.replace('"--data"', '"--data", required=True'))
    started = project.admin("run", "start", "--offer", project.script)
    assert started.code == 0 and "required" not in started.err
    accept_newest_offer(project, *NAMES)
    project.finished(project.newest().id)

    where = ("--federation", project.sites.data, "--dir", project.sites.folder / "search")
    space = ("--metric", "loss", "--set", "args.lr=[0.0001, 0.5]")
    tuned = murmur("tune", "--offer", project.script, *where, *space, "--json")
    assert tuned.code == 0, tuned.err
    trials = json.loads(tuned.out)["trials"]
    assert sorted(project.sum_of_rates(trial["run"]) for trial in trials) == [0.0006, 3.0]  # three passes, with auto


@pytest.mark.release
@needs_bubblewrap
def test_a_late_site_is_offered_the_code_of_a_model_that_it_must_compare(project: Project):
    project.open_to_offers()
    write(project.sites.folder, SCRIPT)
    assert project.admin("run", "start", "--offer", project.script).code == 0
    old_code = accept_newest_offer(project, *NAMES)
    old = project.finished(project.newest().id)

    project.write_data("d")
    project.sites.enroll("d")
    assert project.staff("d", "task", "open", "risk", "--data", project.data("d")).code == 0
    assert project.staff("d", "totals", "yes").code == 0
    project.sites.join("d")
    write(project.sites.folder, WIDER)
    assert project.admin("run", "start", "--offer", project.script, "--sites", "4").code == 0
    accept_newest_offer(project, *NAMES, "d")
    new = project.finished(project.newest().id)

    project.sites.begin("admin", "model", "evaluate", new.id, "--against", old.id, "--data", project.sites.data)
    printed = (project.sites.folder / "admin.log").read_text
    project.sites.until(lambda: "A site needs the code of both models" in printed(), "the remedy")
    project.sites.until(lambda: old_code[:12] in project.staff("d", "code", "list").out, "the old code")
    accept(project, old_code, "d")
    assert project.sites.wait_for_exit("admin") == 0 and "Accuracy" in printed()
    assert project.admin("run", "clone", new.id, "--sites", "3").code == 0
    assert project.newest().recipe.cohort.min == 3


@pytest.mark.release
def test_a_script_whose_validation_fails_still_gives_the_run_its_rounds(project: Project):
    project.install(SCRIPT.replace("test=(x[:40], y[:40])", "evaluate=lambda: {'loss': [][0]}"))
    watched = project.admin("run", "start", project.sites.recipe, "--watch")
    assert watched.code == 1 and "IndexError" in watched.out
    assert project.newest().recipe.rounds == 2
