"""Tiny language models and data, built from configurations."""

import json
from pathlib import Path
from typing import Any

import torch

from murmur.clients.trainer.trainer import Trainer
from murmur.engine.compute.ranks import Ranks
from murmur.engine.model.files import initial_model, map_tensors
from murmur.engine.session import Session
from murmur.engine.task.job import Job
from murmur.engine.task.task import load_task
from murmur.engine.training.loop import run_job
from murmur.protocol.recipes.training import Train
from murmur.protocol.tensors import read_layout
from murmur.tasks.bases import register

WORDS = ["[UNK]", "[END]", "system", "user", "assistant", "hot", "wet", "loud", "yes", "no", *map(str, range(40))]
CLASSES = ["hot", "wet", "loud"]
TEMPLATE = (
    "{% for m in messages %}{{ m.role }} {{ m.content }} [END] {% endfor %}"
    "{% if add_generation_prompt %}assistant {% endif %}"
)


def make_base(folder: Path, kind: str, *, seed: int = 0, template: str = TEMPLATE) -> None:
    """A base whose padding token is its end token, as in SmolLM2."""
    import tokenizers
    import transformers as hf

    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({w: n for n, w in enumerate(WORDS)}, "[UNK]"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    tokenizer = hf.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="[END]", pad_token="[END]")
    tokenizer.chat_template = template
    tokenizer.save_pretrained(folder)
    shared = {"vocab_size": len(WORDS), "eos_token_id": 1, "bos_token_id": None, "initializer_range": 0.3}
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        if kind == "llama":
            sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
            model = hf.LlamaForCausalLM(hf.LlamaConfig(**sizes, **shared, tie_word_embeddings=True))
        elif kind == "gpt2":
            model = hf.GPT2LMHeadModel(hf.GPT2Config(n_embd=16, n_layer=1, n_head=2, **shared))
        else:
            sizes = {"dim": 16, "hidden_dim": 16, "n_layers": 1, "n_heads": 2}
            no_dropout = {"dropout": 0.0, "attention_dropout": 0.0, "seq_classif_dropout": 0.0}
            model = hf.DistilBertModel(hf.DistilBertConfig(**sizes, **no_dropout, **shared))
    model.save_pretrained(folder)
    register(folder, folder.name, licence="mit")


def write_lines(path: Path, rows: list[dict[str, Any]]) -> str:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


def site_options(task: str, folder: Path, first: int = 0) -> dict[str, Any]:
    """A site with 12 rows of different lengths."""
    rows = [
        {"question": f"{n} " * (1 + n % 3), "answer": "yes"}
        | {"text": f"{CLASSES[n % 3]} " + f"{n} " * (n % 4 + 1), "label": CLASSES[n % 3]}
        for n in range(first, first + 12)
    ]
    return {"file": write_lines(folder / f"{task}-{first}.jsonl", rows)}


def updates(task: str, options: dict[str, Any], folder: Path, processes: int, *precisions: str) -> list[torch.Tensor]:
    """The update of a round in a real trainer, for each precision."""
    initial_model(load_task(task, options), 0, folder / "model")
    results = []
    with Trainer(task, options, processes=processes, workdir=folder) as trainer:
        for precision in precisions:
            train = Train(lr=0.1, batch_size=4, precision=precision)
            job = Job(id=precision, kind="train", model=folder / "model", update=folder / precision, train=train,
                      mu=0.0, metrics=("loss", "accuracy"), seed=0, round=1, client="a")  # fmt: skip
            trainer.run(job)
            results.append(torch.cat([t.flatten() for t in map_tensors(job.update, read_layout(job.update)).values()]))
    return results


def check_processes_and_bf16(task: str, model: dict[str, Any], folder: Path, processes: int) -> None:
    """Several processes give the update of one, and bf16 nearly that of float32."""
    options = model | site_options(task, folder)
    exact, rounded = updates(task, options, folder, processes, "fp32", "bf16")
    job = Job(id="one", kind="train", model=folder / "model", update=folder / "one", mu=0.0, metrics=(), seed=0,
              round=1, client="a", train=Train(lr=0.1, batch_size=4, precision="fp32"))  # fmt: skip
    run_job(load_task(task, options), job, session=Session(Ranks.alone("cpu")))
    one = torch.cat([t.flatten() for t in map_tensors(job.update, read_layout(job.update)).values()])
    assert (exact - one).norm() < 1e-3 * one.norm()
    assert 0 < (rounded - exact).norm() < 0.2 * one.norm()


BERT_WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "note", *map(str, range(30))]


def bert(folder: Path, words: list[str] = BERT_WORDS, **settings: Any) -> dict[str, Any]:
    """The options for a base whose tokenizer files don't name their class, like BERT's on the hub."""
    import transformers as hf

    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
    no_dropout = {"hidden_dropout_prob": 0, "attention_probs_dropout_prob": 0}
    config = hf.BertConfig(vocab_size=50, initializer_range=0.5, **sizes, **no_dropout, **settings)
    hf.BertForSequenceClassification(config).save_pretrained(folder / "bert")
    if words:
        (folder / "bert" / "vocab.txt").write_text("\n".join(words) + "\n")
    register(folder / "bert", "bert", licence="mit")
    return {"base": "bert", "bases": str(folder), "classes": ["hot", "wet"], "length": 5, "test_share": 0}
