"""The tasks `chat` and `texts` on tiny models, with a test for each mistake that would not raise an error."""

import csv
import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch

from murmur import Algorithm, load_model, simulate
from murmur.algorithms.alternating_lora import AlternatingLora
from murmur.algorithms.fedavg import FedAvg
from murmur.engine.inspect.inspection import Inspection
from murmur.engine.model.files import initial_model
from murmur.protocol.errors import OperatorError
from murmur.protocol.recipe import parse_recipe
from murmur.protocol.system import toml
from murmur.tasks.bases import register
from murmur.tasks.chat import ATTENTION_ONLY, IGNORE, Chat
from murmur.tasks.texts import Texts
from tests.command import murmur
from tests.mock_hub import no_name_lookups
from tests.tasks.tiny_text import (
    CLASSES,
    TEMPLATE,
    WORDS,
    check_processes_and_bf16,
    make_base,
    site_options,
    write_lines,
)

pytestmark = pytest.mark.slow
TRAIN = {"optimizer": "AdamW", "lr": 0.02, "batch_size": 4}
CHAT, TEXTS = {"base": "llama"}, {"base": "bert", "classes": CLASSES}


@pytest.fixture(scope="module")
def bases(tmp_path_factory: pytest.TempPathFactory) -> str:
    folder = tmp_path_factory.mktemp("bases")
    for kind in ("llama", "gpt2", "bert"):
        make_base(folder / kind, kind)
    return str(folder)


def run(task: str, model: dict[str, Any], bases: str, folder: Path, tables: Any = None, **more: Any) -> Any:
    """Two masked rounds at three sites; writes recipe.toml and model.safetensors."""
    values = {"name": "tiny", "task": task, "rounds": 2, "model": model, "train": TRAIN} | (tables or {})
    (folder / "recipe.toml").write_text(toml.document(values))
    kind = Chat if task == "chat" else Texts

    def sites(**shared: Any) -> list[Any]:
        return [kind(bases=bases, **(model | shared), **site_options(task, folder, 12 * n)) for n in range(3)]

    history = simulate(sites, recipe=parse_recipe(values), progress=False, **more)
    history.save(folder / "model.safetensors")
    return history


def command(bases: str, folder: Path, *words: Any, then: tuple[Any, ...] = ()) -> str:
    version = (folder / "model.safetensors", *then, "--recipe", folder / "recipe.toml")
    done = murmur(*words, *version, environment={"MURMUR_BASES": bases})
    assert done.code == 0, done.err
    return done.out


def checked(task: str, options: dict[str, Any], model: dict[str, Any], folder: Path) -> list[Any]:
    recipe = {"name": "tiny", "task": task, "model": model}
    asked = {"reference": task, "options": options, "recipe": recipe, "model": str(folder / "first")}
    inspection = Inspection(asked | {"limit": 100, "show": True, "world": 1})
    inspection.run()
    return inspection.findings


def test_only_answers_and_their_end_tokens_are_trained(bases: str, tmp_path: Path):
    turns = [("user", "1 assistant 2"), ("assistant", "yes"), ("user", "3"), ("assistant", "no no")]
    rows = [{"messages": [{"role": r, "content": c} for r, c in turns]}, {"question": "4", "answer": "yes"}]
    task = Chat(bases=bases, **CHAT, file=write_lines(tmp_path / "a.jsonl", rows), test_share=0)
    inputs, targets = task.collate(task.data("train"))
    trained = [
        [(WORDS[seen], WORDS[target]) for seen, target in zip(*row, strict=True) if target != IGNORE]
        for row in zip(inputs["input_ids"], targets, strict=True)
    ]
    short = [("assistant", "yes"), ("yes", "[END]")]
    assert trained == [[*short, ("assistant", "no"), ("no", "no"), ("no", "[END]")], short]
    assert task.count(targets) == 7


def marked(bases: str, file: Any, base: str = "llama", **options: Any) -> list[str]:
    """Each training example, with its trained words in capitals."""
    examples = Chat(bases=bases, base=base, file=str(file), test_share=0, **options).data("train")
    pairs = (zip(tokens[1:], targets, strict=False) for tokens, targets in examples)
    return [" ".join(WORDS[seen] if target == IGNORE else WORDS[seen].upper() for seen, target in one) for one in pairs]


def test_usual_formats_give_the_same_conversation(bases: str, tmp_path: Path):
    parts = [{"type": "text", "text": "1"}, {"type": "text", "text": "2"}]
    rows = [
        {"instruction": "1", "input": "2", "output": "yes"},
        {"instruction": "1 2", "input": "", "output": "yes"},
        {"conversations": [{"from": "human", "value": "1 2"}, {"from": "gpt", "value": "yes"}]},
        {"messages": [{"role": "user", "content": parts}, {"role": "assistant", "content": "yes"}]},
    ]
    (tmp_path / "a.json").write_text(json.dumps(rows, indent=1), encoding="utf-8-sig")
    (tmp_path / "a.csv").write_text("Output;Instruction;Input\nyes;1;2\n")
    for name, count in (("a.json", 4), ("a.csv", 1)):
        both = marked(bases, tmp_path / name, question_column=["instruction", "input"], answer_column="output")
        assert both == ["1 2 [END] assistant YES"] * count
        with pytest.raises(OperatorError, match=r"would not see a row's input \(add it to the list"):
            marked(bases, tmp_path / name, question_column="instruction", answer_column="output")


def test_an_answer_with_the_weight_0_is_not_trained_and_a_rows_system_prompt_counts(bases: str, tmp_path: Path):
    turns = [("user", "1", 1), ("assistant", "no", 0), ("user", "2", 1), ("assistant", "yes", 1)]
    row = {"system": "3", "messages": [{"role": r, "content": c, "weight": w} for r, c, w in turns]}
    assert marked(bases, write_lines(tmp_path / "a.jsonl", [row]), system="4") == [
        "3 [END] user 1 [END] assistant no [END] user 2 [END] assistant YES"
    ]


def test_a_template_that_changes_earlier_answers_gives_an_example_for_each(tmp_path: Path):
    thinking = "{% if loop.last and m.role == 'assistant' %}hot {% endif %}{{ m.content }}"
    make_base(tmp_path / "llama", "llama", template=TEMPLATE.replace("{{ m.content }}", thinking))
    turns = [("user", "1"), ("assistant", "no"), ("user", "2"), ("assistant", "yes")]
    file = write_lines(tmp_path / "a.jsonl", [{"messages": [{"role": r, "content": c} for r, c in turns]}])
    assert marked(str(tmp_path), file) == [
        "1 [END] assistant HOT NO",
        "1 [END] assistant no [END] user 2 [END] assistant HOT YES",
    ]


@pytest.mark.parametrize(
    ("words", "options", "kept"),
    [
        ((1, 1500, 1600, 3000), {}, [1, 1500, 1600]),  # the base reads 2048 tokens
        ((1, 1500, 1600), {"length": 1024}, [1]),
        ((1, 2, 1500), {}, [1, 2]),
    ],
)
def test_the_default_length_does_not_leave_out_most_conversations(
    bases: str, tmp_path: Path, words: tuple[int, ...], options: dict[str, Any], kept: list[int]
):
    file = write_lines(tmp_path / "a.jsonl", [{"question": "1 " * count, "answer": "yes"} for count in words])
    task = Chat(bases=bases, **CHAT, file=file, test_share=0, **options)
    assert [int((tokens == WORDS.index("1")).sum()) for tokens, _ in task.data("train")] == kept
    assert ("up to 2048 are used" in str(task.site.problems.assumptions)) == (1500 in kept)
    assert task.agreed() == Chat(bases=bases, **CHAT, length=1024).agreed()


@pytest.mark.release
def test_the_check_shows_a_conversation_and_counts_long_ones(bases: str, tmp_path: Path):
    rows = [{"question": "1", "answer": "yes"}, {"question": "2", "answer": "no " * 9}]
    options = {"bases": bases, "file": write_lines(tmp_path / "a.jsonl", rows), "test_share": 0}
    lines = checked("chat", options, CHAT | {"length": 8}, tmp_path)
    assert not [line for line in lines if line.level == "red"]
    text = "\n".join(line.said for line in lines)
    assert (
        "user 1 [END] assistant«yes [END]»" in text
        and "a conversation has over 8 tokens and is left out: row 2" in text
    )
    assert "yes" not in str([*Chat(**options, **CHAT).findings(False)])


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ({"question": "1"}, "no column answer or messages or conversations, only question"),
        ({"question": "1", "answer": " "}, "a row has no answer: row 1"),
        ({"messages": [{"role": "user", "content": [{"type": "image_url"}]}]}, "not text"),
        ({"question": "1", "answer": "yes [END] no"}, "special token"),
        ({"messages": [{"role": "patient", "content": "1"}, {"role": "gpt", "content": "no"}]}, "needs the roles"),
        ({"messages": "1"}, "list of objects"),
        ({"question": "1", "answer": "no " * 5000}, "no case can be used"),
    ],
)
def test_unusable_conversations_are_refused(bases: str, tmp_path: Path, row: dict[str, Any], message: str):
    task = Chat(bases=bases, **CHAT, file=write_lines(tmp_path / "a.jsonl", [row]), test_share=0)
    line = next(task.findings(False))
    assert line.level == "red" and message in line.said
    with pytest.raises(OperatorError, match=line.said.partition(":")[0]):
        task.data("train")


@pytest.mark.parametrize(
    ("template", "cause"),
    [
        (TEMPLATE.replace("[END]", ""), r"ends no answer with \[END\]"),
        (TEMPLATE.replace("%}assistant", "%}no"), "changes the prompt"),
        ("{{ raise_exception('no system role') }}", "no system role.*remove system"),
    ],
    ids=["end", "prompt", "error"],
)
def test_a_template_that_hides_the_answer_or_its_end_is_refused(tmp_path: Path, template: str, cause: str):
    make_base(tmp_path / "llama", "llama", template=template)
    with pytest.raises(OperatorError, match=cause):
        Chat(bases=str(tmp_path), **CHAT, **site_options("chat", tmp_path)).data("train")


@pytest.mark.parametrize("options", [{"tune": "most"}, {"classes": ["a", "a"]}, {"rank": 0}, {"lenght": 8}])
def test_a_wrong_option_is_named(options: dict[str, Any]):
    with pytest.raises(OperatorError, match=f"the task's options: .*{next(iter(options))}"):
        Texts(**options)


def test_no_text_or_person_is_in_both_splits(bases: str, tmp_path: Path):
    rows = [{"text": f"{word} {n // 2}", "label": "hot", "id": n // 4} for n in range(60) for word in ("hot", "HOT ")]
    site = TEXTS | {"bases": bases, "file": write_lines(tmp_path / "a.jsonl", rows)}
    for options, key in (({}, lambda row: row["text"].split()[1]), ({"person": "id"}, lambda row: row["id"])):
        train, test = ({*map(key, Texts(**site, **options).rows(s).values())} for s in ("train", "test"))
        assert train and test and not train & test
    assert len(Texts(**site, test_file=write_lines(tmp_path / "b.jsonl", rows[:1])).rows("train")) == len(rows) - 4
    line = next(Texts(**site, test_file=write_lines(tmp_path / "b.jsonl", [])).findings(False))
    assert (line.level, line.said) == ("red", "the table can't be read: b.jsonl is empty")


def test_the_check_names_texts_that_different_people_have_in_both_splits(bases: str, tmp_path: Path):
    rows = [{"text": text, "label": "hot", "id": n} for n, text in enumerate(["hot 1", "hot 2", "wet", "HOT  2"])]
    files = {
        "file": write_lines(tmp_path / "a.jsonl", rows[:2]),
        "test_file": write_lines(tmp_path / "b.jsonl", rows[2:]),
    }
    line = next(Texts(bases=bases, **TEXTS, **files, person="id").findings(False))
    assert (line.level, line.said) == ("yellow", "the same text is in two splits: row 2 and row 2 of b.jsonl")


def test_classes_have_the_recipes_numbers_at_a_site_that_lacks_one(bases: str, tmp_path: Path):
    (file := tmp_path / "a.csv").write_text("text,label\nwet 1,WET\n\nloud 2 2 2 2 2,loud\n")
    options = {"bases": bases, "file": str(file), "test_share": 0}
    assert Texts(**options, **TEXTS).data("train").tensors[1].tolist() == [1, 2]
    lines = checked("texts", options, TEXTS | {"tune": "lora", "length": 4, "windows": 1}, tmp_path)
    expected = {"hot 0, wet 1, loud 1", "a text is cut after 4 tokens: row 4", "a.csv: 1 empty row was left out"}
    assert expected <= {line.said for line in lines}
    assert not [line for line in lines if line.level == "red"]
    lines = checked("texts", options, TEXTS | {"classes": ["hot", "wet"]}, tmp_path)
    (error,) = (line.said for line in lines if line.level == "red")
    assert error == "a class is not in the recipe's [model]: row 4 ('loud')"


def test_labels_that_pandas_wrote_as_floats_are_whole_numbers(bases: str, tmp_path: Path):
    file = write_lines(tmp_path / "a.jsonl", [{"text": "hot", "label": 1.0}, {"text": "wet", "label": 0}])
    assert Texts(bases=bases, base="bert", classes=[0, 1], file=file, test_share=0).examples("train")[1] == [1, 0]


def test_a_base_of_another_library_is_refused(tmp_path: Path):
    make_base(folder := tmp_path / "bert", "bert")
    (folder / "config.json").write_text('{"architecture": "resnet18"}')
    register(folder, "bert", licence="mit")
    with pytest.raises(OperatorError, match="not a model of transformers"):
        Texts(bases=str(tmp_path), **TEXTS).model()


def test_a_head_does_not_load_with_another_base_or_class_order(bases: str, tmp_path: Path):
    make_base(tmp_path / "bert", "bert", seed=1)
    initial_model(Texts(bases=bases, **TEXTS), 0, tmp_path / "model")
    copy = shutil.copytree(Path(bases, "bert"), tmp_path / "copy" / "bert").parent
    load_model(Texts(bases=str(copy), **TEXTS), tmp_path / "model")
    for other in (Texts(bases=str(tmp_path), **TEXTS), Texts(bases=bases, base="bert", classes=CLASSES[::-1])):
        with pytest.raises(OperatorError, match="every site needs the same"):
            load_model(other, tmp_path / "model")


def test_a_wrong_target_is_refused(bases: str):
    with pytest.raises(OperatorError, match="k_proj"):
        Chat(bases=bases, **CHAT, targets=["q_proj", "key"]).model()


@pytest.mark.release
@pytest.mark.parametrize("base", ["llama", "gpt2"])
def test_adapters_move_and_the_exported_chat_model_has_the_same_logits(bases: str, tmp_path: Path, base: str):
    from peft import PeftModel
    from transformers import AutoModelForCausalLM, AutoTokenizer

    history = run("chat", {"base": base}, bases, tmp_path, {"parallel": {"activation_checkpoint": True}})
    assert all(t.abs().max() > 0.01 for name, t in history.state_dict().items() if "lora_B" in name)
    task = Chat(bases=bases, base=base, **site_options("chat", tmp_path))
    inputs, _ = task.collate(task.data("train"))
    expected = load_model(task, tmp_path / "model.safetensors")(inputs)
    command(bases, tmp_path, "model", "export", then=("--hf", tmp_path / "adapter"))
    command(bases, tmp_path, "model", "export", then=("--hf", tmp_path / "merged", "--merged"))
    plain = AutoModelForCausalLM.from_pretrained(Path(bases, base))
    assert not plain(**inputs).logits.allclose(expected, atol=0.01)
    assert PeftModel.from_pretrained(plain, tmp_path / "adapter")(**inputs).logits.equal(expected)
    assert AutoModelForCausalLM.from_pretrained(tmp_path / "merged")(**inputs).logits.allclose(expected, atol=1e-4)
    assert AutoTokenizer.from_pretrained(tmp_path / "adapter").chat_template == TEMPLATE
    assert json.loads((tmp_path / "adapter" / "adapter_config.json").read_text())["base_model_name_or_path"] == base


@pytest.mark.matrix(at_most=3)
@pytest.mark.parametrize("model_type", ATTENTION_ONLY)
def test_the_empty_cache_changes_neither_logits_nor_gradients(tmp_path: Path, model_type: str):
    from transformers import AutoConfig, AutoModelForCausalLM

    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 2, "vocab_size": 9, "sliding_window": 4}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 8}
    config = AutoConfig.for_model(model_type, **sizes, **heads, pad_token_id=0, bos_token_id=0, eos_token_id=1)
    AutoModelForCausalLM.from_config(config).save_pretrained(tmp_path / "tiny")
    register(tmp_path / "tiny", "tiny", licence="mit")
    model = Chat(bases=str(tmp_path), base="tiny").model().eval()
    adapters = [parameter for parameter in model.parameters() if parameter.requires_grad]

    for length in (9, 3):  # longer and shorter than the sliding window
        inputs = {"input_ids": torch.randint(9, (2, length))}
        logits, expected = model(inputs), model.inner(**inputs, use_cache=False).logits
        gradients = [torch.autograd.grad(output.square().sum(), adapters) for output in (logits, expected)]
        assert logits.equal(expected)
        torch.testing.assert_close(*gradients, rtol=0, atol=0)


def test_a_base_cannot_choose_a_kernel_on_the_hub(tmp_path: Path):
    make_base(folder := tmp_path / "llama", "llama")
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | {"attn_implementation": "kernels-community/flash-attn2"}))
    register(folder, "llama", licence="mit")
    with no_name_lookups():
        network, _ = Chat(bases=str(tmp_path), **CHAT).load()
    assert network.config._attn_implementation == "sdpa"


@pytest.mark.release
def test_baselines_have_the_runs_loss_per_token_and_count_people(bases: str, tmp_path: Path):
    history = run("chat", CHAT, bases, tmp_path, {"train": TRAIN | {"precision": "fp32"}}, baselines=True)
    overall = history.baselines.overall.metrics
    assert overall["federated"]["loss"].value == pytest.approx(history.final["loss"], rel=1e-4)
    assert overall.keys() == {"alone", "pooled", "federated"}
    rows = [{"question": "1", "answer": "yes " * n, "id": who} for n, who in ((1, "a"), (9, "b"), (2, "c"), (1, "a"))]
    file = write_lines(tmp_path / "a.jsonl", rows)
    assert Chat(bases=bases, **CHAT, file=file, test_share=0, person="id", length=8).groups("train") == [*"aca"]


@pytest.mark.filterwarnings("ignore:.*tie_word_embeddings")
def test_merging_an_adapter_of_the_last_layer_leaves_tied_embeddings_alone(bases: str, tmp_path: Path):
    from transformers import AutoModelForCausalLM

    model = (task := Chat(bases=bases, **CHAT, targets=["lm_head"])).model().eval()
    for adapter in (p for p in model.parameters() if p.requires_grad):
        torch.nn.init.normal_(adapter, std=0.3)
    expected = model(inputs := {"input_ids": torch.arange(9)[None]})
    task.save_pretrained(model, tmp_path, merged=True)
    assert AutoModelForCausalLM.from_pretrained(tmp_path)(**inputs).logits.allclose(expected, atol=1e-4)


@pytest.mark.release
def test_the_tuned_model_answers_and_stops(bases: str, tmp_path: Path):
    model = CHAT | {"targets": ["q_proj", "v_proj", "up_proj", "down_proj"], "length": 16}
    run("chat", model, bases, tmp_path, {"rounds": 4, "train": TRAIN | {"epochs": 3}})
    answers = json.loads(command(bases, tmp_path, "model", "ask", then=("6", "--tokens", "5", "--json")))
    assert answers["tuned"] == "yes" and answers["base"] != answers["tuned"]
    questions = write_lines(tmp_path / "new.jsonl", [{"id": "a", "question": "6"}])
    command(bases, tmp_path, "predict", then=(questions, "--out", tmp_path / "out.csv"))
    assert (tmp_path / "out.csv").read_text() == f"row,id,question,prediction\n1,a,6,{answers['tuned']}\n"


@pytest.mark.release
@pytest.mark.parametrize("tune", ["head", "lora", "all"])
def test_an_exported_classifier_gives_the_predicted_probabilities(bases: str, tmp_path: Path, tune: str):
    from transformers import AutoModelForSequenceClassification as Auto
    from transformers import AutoTokenizer

    history = run("texts", TEXTS | {"tune": tune}, bases, tmp_path)
    assert all(t.abs().max() > 0.01 for name, t in history.state_dict().items() if "lora_B" in name)
    (tmp_path / "new.csv").write_text("text\nhot 1 2 3\n=wet\n")
    command(bases, tmp_path, "predict", then=(tmp_path / "new.csv", "--out", tmp_path / "out.csv"))
    rows = [*csv.DictReader((tmp_path / "out.csv").read_text().splitlines())]
    assert rows[1]["text"] == "'=wet"
    predicted = torch.tensor([[float(row[f"p({name})"]) for name in CLASSES] for row in rows])
    command(bases, tmp_path, "model", "export", then=("--hf", tmp_path / "merged", "--merged"))
    models = [Auto.from_pretrained(tmp_path / "merged")]
    if tune == "lora":
        command(bases, tmp_path, "model", "export", then=("--hf", tmp_path / "adapter"))
        code = (tmp_path / "adapter" / "README.md").read_text().split("```")[1].removeprefix("python")
        exec(code.replace("'bert'", repr(f"{bases}/bert")), names := {"folder": tmp_path / "adapter"})
        models.append(names["model"])
    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "merged")
    for model in models:  # one text at a time, so padding must not matter
        assert [*model.config.id2label.values()] == CLASSES
        logits = [model(tokenizer(text, return_tensors="pt")["input_ids"]).logits for text in ("hot 1 2 3", "=wet")]
        assert torch.cat(logits).softmax(1).allclose(predicted, atol=1e-5)


@pytest.mark.release
@pytest.mark.parametrize(("algorithm", "exact"), [(AlternatingLora, True), (FedAvg, False)])
def test_alternating_makes_the_masked_mean_exact(bases: str, tmp_path: Path, algorithm: type[Algorithm], exact: bool):
    at_sites = {}

    class Watched(algorithm):
        def work(self, site):
            change = super().work(site)
            at_sites[site.client] = {name: tensor.clone() for name, tensor in site.weights.items()}
            return change

    def product(weights):
        second = next(name for name in weights if "v_proj.lora_B" in name)
        return weights[second] @ weights[second.replace("lora_B", "lora_A")]

    history = run("chat", CHAT, bases, tmp_path, {"strategy": {"weighting": "uniform"}}, algorithm=Watched())
    mean = sum(map(product, at_sites.values())) / 3
    assert bool((product(history.state_dict()) - mean).norm() < 1e-4 * mean.norm()) == exact


@pytest.mark.release
@pytest.mark.parametrize(
    ("task", "model"),
    [
        ("chat", CHAT),
        *(pytest.param("texts", TEXTS | {"tune": t}, marks=pytest.mark.release) for t in ("head", "lora")),
    ],
)
def test_two_processes_and_bf16(bases: str, tmp_path: Path, task: str, model: dict[str, Any]):
    check_processes_and_bf16(task, model | {"bases": bases}, tmp_path, 2)


@pytest.mark.parametrize("layout", ["lists", "splits", "a column", "lists of objects"])
def test_a_conversation_may_be_a_list_of_texts(layout: str, bases: str, tmp_path: Path) -> None:
    dialogues = [["1", "2"], ["3", "4", "5", "6"], ["7", "8", "9"]]
    roles = ("user", "assistant")
    messages = [[{"role": roles[n % 2], "content": text} for n, text in enumerate(texts)] for texts in dialogues]
    messages[2].pop()
    content = {
        "lists": dialogues,
        "splits": {"train": dialogues, "test": [["10", "11"]]},
        "a column": [{"messages": texts} for texts in dialogues],
        "lists of objects": messages,
    }

    def sequences(rows: Any) -> list[Any]:
        (tmp_path / "a.json").write_text(json.dumps(rows))
        site = Chat(bases=bases, **CHAT, file=str(tmp_path / "a.json"), test_share=0)
        return [example.arrays[0].tolist() for example in site.examples_of("train")]

    expected = sequences([{"messages": listed} for listed in messages])
    assert len(expected) == 3 and sequences(content[layout]) == expected


def test_lists_of_one_length_are_cells_rather_than_conversations(bases: str, tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text(json.dumps([["1", "2", "3"], ["4", "5", "6"]]))
    options = {"bases": bases, **CHAT, "file": str(tmp_path / "a.json"), "test_share": 0}
    with pytest.raises(OperatorError, match="the option columns"):
        Chat(**options).examples_of("train")
    assert len(Chat(**options, columns={"question": 1, "answer": 3}).examples_of("train")) == 2
