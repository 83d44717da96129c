"""A site decides which of a script's arguments a run sets, and which values the coordinator learns."""

from contextlib import closing
from pathlib import Path

import pytest
from pydantic import ValidationError

from murmur.clients.offers.decisions import SiteOffers
from murmur.clients.settings import TaskEntry, change_settings, load_settings, parse_settings, write_settings
from murmur.clients.site.arguments import SiteArguments
from murmur.clients.site.record import FILE, Record
from murmur.engine.task.task_code import task_code
from murmur.protocol.errors import NotAllowed, OperatorError
from murmur.protocol.evaluation.question import Training
from murmur.protocol.messages import Assignment
from murmur.protocol.offers import Offer
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.usual_arguments import is_usual

from ...bubblewrap import needs_bubblewrap
from ...command import murmur
from ...hydra_project import FILES, write_project
from ...scripts import write

SCRIPT = """
parser.add_argument("--data")
parser.add_argument("--lr", type=float, default=0.1)
parser.add_argument("--noise", type=float, default=0.0)
murmur.epochs(range(1), model, loader)
"""


@pytest.fixture
def site(tmp_path: Path) -> Path:
    values = {"name": "a", "coordinator": "http://127.0.0.1:1", "tasks": {"open": {"offers": "data"}}}
    write_settings(parse_settings(values, tmp_path))
    return tmp_path


def arguments_with(folder: Path, *open_args: str) -> SiteArguments:
    options = {"args": "--data /secret/a.csv --lr 0.3 --noise 1.37"}
    return SiteArguments.of("t", TaskEntry(reference=str(write(folder, SCRIPT)), options=options, named_args=open_args))


def test_a_run_only_sets_open_arguments_to_values_of_their_kind(tmp_path: Path):
    arguments = arguments_with(tmp_path, "lr")
    arguments.require_allowed({"lr": 0.5})
    with pytest.raises(NotAllowed, match="murmur client task args t --open noise"):
        arguments.require_allowed({"lr": 0.5, "noise": 0})
    with pytest.raises(NotAllowed, match="must be a number"):
        arguments.require_allowed({"lr": "fast"})


def test_no_closed_value_and_no_path_is_reported(tmp_path: Path):
    arguments = arguments_with(tmp_path, "lr", "data")
    assert {argument.name: argument.default for argument in arguments.opened()} == {"lr": 0.3, "data": None}
    assert arguments.used({}, {"lr": 0.3, "noise": 1.37}) == {"lr": 0.3, "noise": None}


@pytest.mark.parametrize(
    "value", ["--trust_remote_code", "1 --noise 0", "../all", "/data", "", True, [1], float("nan")]
)
def test_a_value_is_one_plain_word(value: object):
    with pytest.raises(OperatorError, match="a number or one word"):
        parse_recipe({"name": "t", "task": "t", "args": {"lr": value}})


@pytest.mark.parametrize("message", [Assignment, Training])
def test_a_coordinator_cannot_hide_arguments_among_a_tasks_options(message):
    with pytest.raises(ValidationError, match="murmur_args is not a task's option"):
        message.model_validate({"task_options": {"murmur_args": {"data": "/other/all.csv"}}})


def test_staff_edit_the_suggestion_when_they_add_a_script(site: Path):
    script = write(site, SCRIPT)
    added = murmur("client", "task", "add", f"t={script}", "--dir", site, answers="lr\n", terminal=True)
    assert "[lr]" in added.err and "your own: noise" in added.err
    assert load_settings(site).tasks["t"].open_args == ("lr",)


MORE = """
parser.add_argument("--batch-size", type=int, default=4)
parser.add_argument("--epochs", type=float, default=3)
parser.add_argument("--max-steps", type=int, default=100)
"""


def test_a_site_only_opens_what_is_harmless_until_it_names_more(site: Path):
    def allows(**of_run: float) -> None:
        SiteArguments.of("t", load_settings(site).tasks["t"]).require_allowed(of_run)

    murmur("client", "task", "add", f"t={write(site, SCRIPT + MORE)}", "--option", "lr=0.3", "--dir", site)
    allows(batch_size=5, epochs=2)
    allows(batch_size=4)  # the script's own
    for name, value in {"lr": 0.1, "noise": 0, "max_steps": 79, "batch_size": 1, "epochs": 0.79}.items():
        with pytest.raises(NotAllowed, match=f"murmur client task args t --open {name}"):
            allows(**{name: value})
        murmur("client", "task", "args", "t", "--open", name, "--dir", site)
        allows(**{name: value})

    murmur("client", "task", "args", "t", "--close", "batch-size", "--dir", site)
    with pytest.raises(NotAllowed):
        allows(batch_size=5)


def test_what_an_earlier_release_has_opened_beyond_that_is_closed(tmp_path: Path):
    opened = ("lr", "noise", "epochs", "max_steps")
    entry = TaskEntry(reference=str(write(tmp_path, SCRIPT + MORE)), options={"epoch": 2}, open_args=opened)
    assert SiteArguments.of("t", entry).open_names == ["lr"]


def test_usual_settings_are_known_by_their_names():
    usual = "lr base_lr learning_rate warmup_steps n_epochs num_train_epochs optimizer.lr momentum beta1 weight_decay"
    usual += " dropout attn_dropout hidden_size n_layer nhead seed manualSeed batchSize per_device_train_batch_size"
    others = "max_steps steps_per_epoch epoch_size min_age sample_rate noise_multiplier eps epsilon sigma max_grad_norm"
    others += " test_size test_batch_size max_train_samples limit_train_batches num_batches fold data_seed clip delta"
    others += " exclude_dropout max_dropout_days warmup_visits noise_scheduler data.depth"
    assert [name for name in f"{usual} {others}".split() if is_usual(name)] == usual.split()


def test_a_closed_argument_stays_closed_in_later_offers(site: Path):
    def accept(source: str, *options: str) -> Offer:
        offer = Offer(task="open", reference="train.py:__main__", files={"train.py": source})
        offers.add(offer, "ada", "")
        assert murmur("client", "code", "accept", offer.sha256, *options, "--dir", site).code == 0
        return offer

    with closing(Record(site / FILE)) as record:
        offers = SiteOffers(record)
        with_seed = SCRIPT.replace("--noise", "--seed")
        first = accept(with_seed, "--close", "seed")
        offers.decide(first.sha256, "denied")
        accept(SCRIPT.replace("--noise", "--dropout"))
        third = accept(with_seed + MORE.replace("--batch-size", "--fold").replace("--epochs", "--age"))
        assert offers.find(third.sha256).open_args == ("lr",)

        shown = murmur("client", "task", "args", "open", "--close", "lr", "--dir", site).out
        assert shown == "Runs may set and see: dropout\n"
        assert offers.find(third.sha256).open_args == ()


@pytest.mark.parametrize("own", ["-b64", "-b 64", "-b=64", "--batch 64", "--mini 64"])
def test_a_sites_own_value_stays_its_own_in_any_spelling(own: str, tmp_path: Path):
    script = write(tmp_path, 'parser.add_argument("--batch-size", "-b", "--minibatch", type=int, default=32)' + SCRIPT)
    entry = TaskEntry(reference=str(script), options={"args": own}, open_args=("batch_size", "lr"))
    assert SiteArguments.of("t", entry).open_names == ["lr"]


USUAL_KEYS = ["model", "optimizer", "model.width", "optimizer.lr", "optimizer.weight_decay", "data.batch_size"]


def test_a_site_opens_the_usual_keys_of_a_hydra_project(site: Path):
    murmur("client", "task", "add", f"t={write_project(site)}", "-o", "args=trainer.epochs=4", "--dir", site)
    arguments = SiteArguments.of("t", load_settings(site).tasks["t"])
    assert arguments.open_names == USUAL_KEYS

    arguments.require_allowed({"optimizer": "adam", "optimizer.weight_decay": 0.01, "data.batch_size": 5})
    refused = {"data.batch_size": 4, "data.seed": 1, "trainer.epochs": 1, "optimizer": "other", "optimizer.lr": "a"}
    for name, value in refused.items():
        with pytest.raises(NotAllowed):
            arguments.require_allowed({name: value})


@pytest.mark.parametrize(
    "own",
    [
        "optimizer.lr=1",
        "++optimizer.lr=1",
        "~optimizer.lr",
        "optimizer=adam",
        "model.lr=1",
        "-cn ours",
        "+site=berlin",
        "extra=ours.yaml",
    ],
)
def test_a_sites_own_override_stays_its_own_in_any_spelling(own: str, tmp_path: Path):
    entry = TaskEntry(reference=str(write_project(tmp_path)), options={"args": own}, open_args=("optimizer.lr",))
    assert SiteArguments.of("t", entry).open_names == []


@pytest.mark.parametrize("text", ["# @package _global_\noptimizer: {lr: 1}", "width: 8\nbatch_size: 2"])
def test_a_group_that_may_set_other_keys_or_a_batch_size_is_not_usual(text: str, tmp_path: Path):
    script = str(write_project(tmp_path, FILES | {"conf/model/large.yaml": text}))
    entry = TaskEntry(reference=script, options={"args": "data.path=rows"}, open_args=("model", "optimizer.lr"))
    assert SiteArguments.of("t", entry).open_names == ["optimizer.lr"]
    assert SiteArguments.of("t", entry.model_copy(update={"options": {"args": "model=large"}})).open_names == []


def test_a_closed_value_of_a_sites_settings_file_is_not_reported(tmp_path: Path):
    entry = TaskEntry(reference=str(write_project(tmp_path)), open_args=("optimizer.lr", "model.width"))
    parsed = {"optimizer.lr": 0.1, "model.width": 8, "data.min_age": 18, "data.path": "rows.csv"}
    assert SiteArguments.of("t", entry).used({"model.width": 8}, parsed) == {"model.width": 8, "optimizer.lr": 0.1}


def test_an_override_names_no_class_and_no_other_key(tmp_path: Path):
    entry = TaskEntry(reference=str(write_project(tmp_path)), named_args=("loss",))
    with pytest.raises(NotAllowed, match="must not name a file or a class"):
        SiteArguments.of("t", entry).require_allowed({"loss": "nets.other.Loss"})
    for args in ({"model._target_": "a"}, {"+lr": 1}, {"lr": "${data.min_age}"}, {"lr": "1,2"}, {"lr": "{a:1}"}):
        with pytest.raises(OperatorError):
            parse_recipe({"name": "t", "task": "t", "args": args})


@needs_bubblewrap
def test_an_installed_task_is_opened_to_offers_under_its_own_name(site: Path):
    script = write(site, SCRIPT)
    murmur("client", "task", "add", f"t={script}", "--option", "noise=1.3", "--dir", site)
    change_settings(site, ("tasks", "t"), {"dataset": "ward"})
    installed = load_settings(site).tasks["t"]

    assert murmur("client", "task", "open", "t", "--data", script, "--dir", site).code == 0
    assert load_settings(site).tasks["t"] == installed.model_copy(update={"reference": f"offers:{script}"})
    with closing(Record(site / FILE)) as record:
        assert [offer.installed_code for offer in SiteOffers(record).all()] == [task_code(str(script))]
