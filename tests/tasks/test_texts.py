"""What the model of `texts` gets: windows of long texts, and no unknown tokens without a word."""

import csv
from pathlib import Path

import pytest
import torch

from murmur import simulate
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import parse_recipe
from murmur.tasks.bases import register
from murmur.tasks.texts import Texts

from .cards import card_predict
from .scans import write_table
from .tiny_text import BERT_WORDS, bert

pytestmark = pytest.mark.slow


def table(folder: Path, *texts: str, name: str = "a.csv") -> str:
    return write_table(folder / name, [{"text": text, "label": ("hot", "wet")[n % 2]} for n, text in enumerate(texts)])


def lines(task: Texts, level: str) -> list[str]:
    return [line.said for line in task.findings(True) if line.level == level]


def test_a_long_text_is_read_in_windows_and_only_its_rest_is_cut(tmp_path: Path):
    options = bert(tmp_path) | {"table": table(tmp_path, "1 2 3 4 5 6 7", "1")}
    task = Texts(**options)
    windows, _ = task.examples("train")[0]
    assert [*map(task.tokenizer.decode, windows)] == ["[CLS] 1 2 3 [SEP]", "[CLS] 4 5 6 [SEP]", "[CLS] 7 [SEP]"]
    assert not lines(task, "yellow") and "[CLS] 1 2 3 [SEP]" in lines(task, "green")

    shorter = Texts(**options, windows=2)
    assert lines(shorter, "yellow") == ["a text is cut after 6 tokens: row 2"] and shorter.omitted()["cut"] == 1


def test_training_pools_the_windows_as_predict_and_the_adapters_card_do(tmp_path: Path):
    texts = ("1 2 3 4 5 6 7", "8", "9 10 11 12")
    options = bert(tmp_path, num_labels=5, problem_type="multi_label_classification")
    task = Texts(**options, table=table(tmp_path, *texts), tune="lora")
    model = task.model().eval()
    for parameter in (parameter for parameter in model.parameters() if parameter.requires_grad):
        torch.nn.init.normal_(parameter, std=0.5)

    task.predict(model, Path(task.table), tmp_path / "out.csv")
    predicted = [float(row["p(wet)"]) for row in csv.DictReader((tmp_path / "out.csv").read_text().splitlines())]
    inputs, _ = task.collate([*task.data("train")])
    assert model(inputs).softmax(1)[:, 1].tolist() == pytest.approx(predicted, abs=1e-5)

    predict = card_predict(task, model, tmp_path / "export")
    assert [predict(text)["wet"] for text in texts] == pytest.approx(predicted, abs=1e-5)
    assert predict.__wrapped__.__globals__["model"].config.problem_type == "single_label_classification"


def test_local_differential_privacy_clips_whole_texts(tmp_path: Path):
    """The engine refuses a model whose rows are not its examples, or whose gradients depend on other examples."""
    options = bert(tmp_path) | {"tune": "lora"}
    texts = [f"{n} " * (n % 7 + 1) for n in range(12)]
    sites = [Texts(**options, table=table(tmp_path, *texts[n::2], name=f"{n}.csv")) for n in range(2)]
    dp = {"mode": "local", "clip_norm": 1.0, "noise_multiplier": 1.0}
    recipe = parse_recipe({"name": "tiny", "task": "texts", "rounds": 1, "dp": dp, "train": {"batch_size": 3}})
    history = simulate(sites, recipe=recipe, secure=False, backend="sequential")
    assert all(tensor.any() for name, tensor in history.state_dict().items() if "lora_B" in name)


def test_a_base_without_a_vocabulary_is_refused_until_it_has_one(tmp_path: Path):
    site = {"table": table(tmp_path, "note 1", "note 2")}
    with pytest.raises(OperatorError, match="the base has no vocabulary"):
        Texts(**bert(tmp_path, words=[]), **site).data("train")
    assert len(Texts(**bert(tmp_path), **site).data("train")) == 2


def test_unknown_tokens_are_reported_or_refused_in_training_and_predictions_alike(tmp_path: Path):
    options = bert(tmp_path)
    some = Texts(**options, table=table(tmp_path, "note 1 2", "note 肺", "note 炎"))
    warnings = ["different texts are equal for the model: row 3 and row 4"]
    warnings += ["over 20% of a text's tokens are unknown to the base: row 3, row 4"]
    assert lines(some, "yellow") == warnings
    summary = some.predict(some.model(), Path(some.table), tmp_path / "out.csv")
    assert all(f"Warning: {warning}" in summary for warning in warnings)

    most = Texts(**options, table=table(tmp_path, "肺 炎 1", "肺 水 肿"))
    for action in (
        lambda: most.data("train"),
        lambda: most.predict(some.model(), Path(most.table), tmp_path / "b.csv"),
    ):
        with pytest.raises(OperatorError, match="most tokens are unknown to the base"):
            action()


def test_a_cased_vocabulary_with_a_tokenizer_that_lowers_it_is_reported(tmp_path: Path):
    options = bert(tmp_path, [*BERT_WORDS, "Note", "Patient", "patient"]) | {"table": table(tmp_path, "Note 1")}
    assert lines(Texts(**options), "yellow") == ["the base's vocabulary has capitals, but its tokenizer lowers them"]
    (tmp_path / "bert" / "tokenizer_config.json").write_text('{"do_lower_case": false}')
    register(tmp_path / "bert", "bert", licence="mit")
    assert not lines(Texts(**options), "yellow")


def test_the_limit_of_a_base_comes_from_its_positions_if_its_tokenizer_has_none(tmp_path: Path):
    with pytest.raises(OperatorError, match="the base reads 4 tokens"):
        Texts(**bert(tmp_path, max_position_embeddings=4), table=table(tmp_path, "1")).data("train")
