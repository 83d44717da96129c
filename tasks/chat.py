"""Instruction tuning with LoRA and the loss on answers only. A site names conversations, or questions and answers."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from functools import cached_property
from itertools import groupby
from pathlib import Path
from typing import Any, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

from murmur import CheckResult
from murmur.protocol.errors import OperatorError
from murmur.protocol.export import write_rows

from .pretrained import Logits, Pretrained
from .rows import RowFiles, cell, read_rows

# B = conversations, T = tokens, V = vocabulary

log = logging.getLogger(__name__)
IGNORE = -100  # the target of tokens that are not trained
Messages = list[dict[str, str]]


class Chat(Pretrained, RowFiles):
    """question_column, answer_column: for rows without `messages`.

    length: most tokens of a conversation. system: the system prompt of conversations that have none.
    """

    shared_options: ClassVar[tuple[str, ...]] = (*Pretrained.shared_options, "length", "system")

    tune: Literal["lora"] = "lora"  # pyright: ignore[reportIncompatibleVariableOverride]: options don't change
    question_column: str = "question"
    answer_column: str = "answer"
    length: int = Field(default=1024, ge=4)
    system: str = ""

    @cached_property
    def tokenizer(self) -> Any:
        tokenizer = self.from_base("AutoTokenizer")
        if not tokenizer.chat_template:
            raise OperatorError("the base has no chat template: choose an instruction-tuned model").without_data()
        return tokenizer

    @cached_property
    def end_tokens(self) -> list[int]:
        """The tokens at which the base stops writing."""
        configured = (self.base_folder / "generation_config.json").exists()
        ends = self.from_base("GenerationConfig").eos_token_id if configured else None
        return [
            n for n in (*(ends if isinstance(ends, list) else [ends]), self.tokenizer.eos_token_id) if n is not None
        ]

    def model(self) -> nn.Module:
        network, missing = self.load("AutoModelForCausalLM")
        if missing:
            raise OperatorError(f"{self.base} has no weights for {min(missing)}: choose another base").without_data()
        return self.stamped(Logits(self.with_adapters(network), use_cache=False))

    def columns(self) -> tuple[str, ...]:
        return self.question_column, self.answer_column

    def text_of(self, number: int, row: dict[str, Any]) -> str:
        return " ".join(turn["content"] for turn in self._messages(number, row) if turn["role"] == "user")

    def data(self, split: str) -> Any:
        examples, too_long = self._examples(split)
        if too_long:
            log.warning("conversations above the length are left out", extra={"split": split, "left_out": too_long})
        return [(tokens_T[:-1], targets_T[1:]) for tokens_T, targets_T in examples.values()] or None

    def groups(self, split: str) -> list[str]:
        fitting = self._examples(split)[0]
        return self.people({number: row for number, row in self.rows(split).items() if number in fitting})

    def collate(self, items: list[tuple[Tensor, Tensor]]) -> tuple[dict[str, Tensor], Tensor]:
        """Padding is ignored by position, because its token is often the end token. No token attends to later ones."""
        tokens_BT = pad_sequence([tokens_T for tokens_T, _ in items], batch_first=True)
        targets_BT = pad_sequence([targets_T for _, targets_T in items], batch_first=True, padding_value=IGNORE)
        return {"input_ids": tokens_BT}, targets_BT

    def loss(self, output: Tensor, target: Tensor) -> Tensor:
        logits = output.flatten(0, 1).float()
        return nn.functional.cross_entropy(logits, target.flatten(), ignore_index=IGNORE, reduction="sum")

    def count(self, target: Tensor) -> Tensor:
        return (target != IGNORE).sum()

    def metrics(self, output: Tensor, target: Tensor) -> dict[str, tuple[Tensor, Tensor]]:
        return {"accuracy": ((output.argmax(-1) == target).sum(), self.count(target))}

    def predictions(self, output: Tensor, target: Tensor) -> tuple[str, Tensor, Tensor]:
        return "tokens", output, target

    def findings(self, show: bool) -> Iterator[CheckResult]:
        yield from super().findings(show)
        for split in ("train", "test"):
            examples, too_long = self._examples(split)
            trained = sum(int(self.count(targets_T)) for _, targets_T in examples.values())
            yield CheckResult(f"chats {split}", "green", f"{len(examples):,} with {trained:,} tokens in answers")
            if too_long:
                problem = f"{too_long:,} more have over {self.length} tokens and are left out"
                yield CheckResult(f"chats {split}", "yellow", problem, "raise length in the recipe's [model]")
            if examples and split == "train":
                text = f"trained tokens in «»: {self._marked(*examples[min(examples)])}"
                yield CheckResult("example", "green", text if show else "--show-values shows one")

    def answer(self, model: Any, question: str, tokens: int) -> dict[str, str]:
        with model.inner.disable_adapter():
            before = self._generate(model, question, tokens)
        return {"base": before, "tuned": self._generate(model, question, tokens)}

    def predict(self, model: nn.Module, source: Path, out: Path) -> str:
        rows = read_rows(source, [self.question_column])
        questions = {number: cell(number, row, self.question_column) for number, row in rows.items()}
        with out.open("w", encoding="utf-8", newline="") as file:
            write_rows(file, [("row", "question", "answer")])
            write_rows(file, ((n, text, self._generate(model, text, self.length)) for n, text in questions.items()))
        return f"{out} has {len(rows):,} answers"

    def _messages(self, number: int, row: dict[str, Any]) -> Messages:
        if "messages" not in row:
            question, answer = (cell(number, row, column) for column in self.columns())
            return self._with_system([{"role": "user", "content": question}, {"role": "assistant", "content": answer}])
        turns: Any = row["messages"]
        if not isinstance(turns, list) or not all(isinstance(turn, dict) for turn in turns):
            raise OperatorError(f"the messages of row {number} must be a list of objects with role and content")
        messages = [{key: cell(number, turn, key) for key in ("role", "content")} for turn in turns]
        roles = [turn["role"] for turn in messages]
        if {*roles} - {"system"} != {"user", "assistant"} or roles[0] == "assistant" or roles[-1] != "assistant":
            raise OperatorError(f"row {number} needs the roles user and assistant, perhaps system, and an answer last")
        return self._with_system(messages)

    def _with_system(self, messages: Messages) -> Messages:
        needed = self.system and messages[0]["role"] != "system"
        return [{"role": "system", "content": self.system}, *messages] if needed else messages

    def _render(self, messages: Messages) -> list[int]:
        asks = messages[-1]["role"] != "assistant"
        return self.tokenizer.apply_chat_template(messages, add_generation_prompt=asks, return_dict=True)["input_ids"]

    def _encode(self, number: int, messages: Messages) -> tuple[Tensor, Tensor]:
        """Tokens and targets. An answer is what it adds to the prompt: a marker's tokens would depend on context."""
        if any(token in turn["content"] for turn in messages for token in self.tokenizer.all_special_tokens):
            raise OperatorError(f"row {number} contains a special token of the base: remove the chat template from it")
        tokens = self._render(messages)
        targets, end = [IGNORE] * len(tokens), 0
        for at in (at for at, turn in enumerate(messages) if turn["role"] == "assistant"):
            prompt, answered = self._render(messages[:at]), self._render(messages[: at + 1])
            ends = [n + 1 for n in range(len(prompt), len(answered)) if answered[n] in self.end_tokens]
            if not ends or any(tokens[: len(start)] != start for start in (prompt, answered[: ends[0]])):
                raise OperatorError(
                    f"the chat template changes earlier turns or ends no answer in row {number}: use another base"
                )
            end = ends[0]
            targets[len(prompt) : end] = tokens[len(prompt) : end]
        return torch.tensor(tokens[:end]), torch.tensor(targets[:end])

    def _examples(self, split: str) -> tuple[dict[int, tuple[Tensor, Tensor]], int]:
        """Those that fit, by row, and how many don't. Cutting them would teach the model never to stop."""
        examples = {n: self._encode(n, self._messages(n, row)) for n, row in self.rows(split).items()}
        fitting = {number: example for number, example in examples.items() if len(example[0]) <= self.length}
        if examples and not fitting:
            raise OperatorError(f"all {split} conversations are too long: raise length in the recipe's [model]")
        return fitting, len(examples) - len(fitting)

    def _marked(self, tokens_T: Tensor, targets_T: Tensor) -> str:
        parts = groupby(zip(tokens_T.tolist(), (targets_T != IGNORE).tolist(), strict=True), key=lambda pair: pair[1])
        texts = ((trained, self.tokenizer.decode([token for token, _ in pairs])) for trained, pairs in parts)
        return "".join(f"«{text}»" if trained else text for trained, text in texts)

    def _generate(self, model: Any, question: str, most: int) -> str:
        """The most likely answer; it ends with … if it has more than `most` tokens."""
        device = "cuda" if torch.cuda.is_available() else "cpu"
        prompt = torch.tensor([self._render(self._with_system([{"role": "user", "content": question}]))], device=device)
        settings = {"do_sample": False, "use_cache": True, "eos_token_id": self.end_tokens, "max_new_tokens": most}
        written = model.to(device).inner.generate(input_ids=prompt, attention_mask=torch.ones_like(prompt), **settings)
        answer = written[0, prompt.shape[1] :].tolist()
        return self.tokenizer.decode(answer, skip_special_tokens=True) + " …" * (answer[-1] not in self.end_tokens)
