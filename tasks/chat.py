"""Instruction tuning with LoRA and the loss on answers only. A site names conversations, or questions and answers."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import chain, groupby
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal, NamedTuple

import torch
from jinja2 import TemplateError
from pydantic import Field
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

from murmur import CheckResult
from murmur.protocol.errors import OperatorError
from murmur.protocol.export import write_rows

from .conversations import Turn, conversation, prompt
from .pretrained import Logits, Pretrained
from .rows import RowFiles, as_table, read_rows

# B = conversations, T = tokens, V = vocabulary

log = logging.getLogger(__name__)
IGNORE = -100  # the target of tokens that are not trained


class Example(NamedTuple):
    row: int
    tokens_T: Tensor
    targets_T: Tensor


class Chat(Pretrained, RowFiles):
    """question_column, answer_column: for rows without messages. Several columns of a question are joined.

    length: most tokens of a conversation. system: the system prompt of conversations that have none.
    """

    shared_options: ClassVar[tuple[str, ...]] = (*Pretrained.shared_options, "length", "system")
    auto_class: ClassVar[str] = "AutoModelForCausalLM"

    tune: Literal["lora"] = "lora"  # pyright: ignore[reportIncompatibleVariableOverride]: options don't change
    question_column: str | Annotated[tuple[str, ...], Field(min_length=1)] = "question"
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
        network, missing = self.load()
        if missing:
            raise OperatorError(f"{self.base} has no weights for {min(missing)}: choose another base").without_data()
        return self.stamped(Logits(self.with_adapters(network), use_cache=False))

    def columns(self) -> tuple[str, ...]:
        return *self._questions, self.answer_column

    def text_of(self, number: int, row: dict[str, Any]) -> str:
        return " ".join(turn.content for turn in self._turns(number, row) if turn.role == "user")

    def data(self, split: str) -> Any:
        examples, too_long = self._examples(split)
        if too_long:
            log.warning("conversations above the length are left out", extra={"split": split, "left_out": too_long})
        return [(tokens_T[:-1], targets_T[1:]) for _, tokens_T, targets_T in examples] or None

    def groups(self, split: str) -> list[str]:
        people = self.people(split)
        return [people[example.row] for example in self._examples(split)[0]]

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
            trained = sum(int(self.count(example.targets_T)) for example in examples)
            yield CheckResult(f"chats {split}", "green", f"{len(examples):,} with {trained:,} tokens in answers")
            if too_long:
                problem = f"{too_long:,} more have over {self.length} tokens and are left out"
                yield CheckResult(f"chats {split}", "yellow", problem, "raise length in the recipe's [model]")
            if examples and split == "train":
                text = f"trained tokens in «»: {self._marked(examples[0])}"
                yield CheckResult("example", "green", text if show else "--show-values shows one")

    def answer(self, model: Any, question: str, tokens: int) -> dict[str, str]:
        turns = [Turn("user", question)]
        with model.inner.disable_adapter():
            before = self._generate(model, turns, tokens)
        return {"base": before, "tuned": self._generate(model, turns, tokens)}

    def predict(self, model: nn.Module, source: Path, out: Path) -> str:
        rows = read_rows(source, self._questions)
        prompts = [prompt(number, row, self._questions) for number, row in rows.items()]
        answers = chain(["prediction"], (self._generate(model, turns, self.length) for turns in prompts))
        with out.open("w", encoding="utf-8", newline="") as file:
            write_rows(file, ((*cells, answer) for cells, answer in zip(as_table(rows), answers, strict=True)))
        return f"{out} has {len(rows):,} answers"

    def save_pretrained(self, model: Any, folder: Path, merged: bool = False) -> str:
        usage = super().save_pretrained(model, folder, merged)
        return usage + f"\nBegin conversations with this system prompt: {self.system}\n" * bool(self.system)

    @property
    def _questions(self) -> tuple[str, ...]:
        return (self.question_column,) if isinstance(self.question_column, str) else self.question_column

    def _render(self, turns: Sequence[Turn]) -> list[int]:
        """The tokens; after a question, with the beginning of an answer."""
        system = [Turn("system", self.system)] * bool(self.system and turns[0].role != "system")
        messages = [{"role": turn.role, "content": turn.content} for turn in (*system, *turns)]
        asks = turns[-1].role != "assistant"
        try:
            return self.tokenizer.apply_chat_template(messages, add_generation_prompt=asks, return_dict=False)
        except TemplateError as error:
            remedy = "correct the roles, remove system from the recipe's [model], or use another base"
            raise OperatorError(f"the base's chat template refuses a conversation ({error}): {remedy}") from None

    def _encode(self, number: int, turns: list[Turn]) -> list[Example]:
        """One example; or several if the template changes earlier turns, as those of reasoning models do.

        An answer is what it adds to its prompt: a marker's tokens would depend on their context.
        """
        if any(token in turn.content for turn in turns for token in self.tokenizer.all_special_tokens):
            raise OperatorError(f"row {number} contains a special token of the base: remove the chat template from it")
        examples: list[tuple[list[int], list[int]]] = []
        for at in (at for at, turn in enumerate(turns) if turn.trained):
            asked = self._render(turns[:at])
            answered = self._render(turns[: at + 1])
            if answered[: len(asked)] != asked:
                raise OperatorError(f"the chat template changes the prompt of row {number} if an answer follows it")
            ends = [n + 1 for n in range(len(asked), len(answered)) if answered[n] in self.end_tokens]
            if not ends:
                raise OperatorError(
                    f"the chat template ends no answer with {self.tokenizer.decode(self.end_tokens[:1])}, at which the "
                    "base stops: choose an instruction-tuned model, or correct eos_token_id in generation_config.json"
                ).without_data()
            continues = examples and asked[: len(examples[-1][0])] == examples[-1][0]
            earlier = examples.pop()[1] if continues else []
            targets = [*earlier, *[IGNORE] * (len(asked) - len(earlier)), *answered[len(asked) : ends[0]]]
            examples.append((answered[: ends[0]], targets))
        return [Example(number, torch.tensor(tokens), torch.tensor(targets)) for tokens, targets in examples]

    def _examples(self, split: str) -> tuple[list[Example], int]:
        """Those that fit, and how many don't. Cutting them would teach the model never to stop."""
        examples = [one for n, row in self.rows(split).items() for one in self._encode(n, self._turns(n, row))]
        fitting = [example for example in examples if len(example.tokens_T) <= self.length]
        if examples and not fitting:
            raise OperatorError(f"all {split} conversations are too long: raise length in the recipe's [model]")
        return fitting, len(examples) - len(fitting)

    def _turns(self, number: int, row: dict[str, Any]) -> list[Turn]:
        return conversation(number, row, self._questions, self.answer_column)

    def _marked(self, example: Example) -> str:
        _, tokens_T, targets_T = example
        parts = groupby(zip(tokens_T.tolist(), (targets_T != IGNORE).tolist(), strict=True), key=lambda pair: pair[1])
        texts = ((trained, self.tokenizer.decode([token for token, _ in pairs])) for trained, pairs in parts)
        return "".join(f"«{text}»" if trained else text for trained, text in texts)

    def _generate(self, model: Any, turns: Sequence[Turn], most: int) -> str:
        """The most likely answer; it ends with … if it has more than `most` tokens."""
        device = "cuda" if torch.cuda.is_available() else "cpu"
        asked = torch.tensor([self._render(turns)], device=device)
        settings = {"do_sample": False, "use_cache": True, "eos_token_id": self.end_tokens, "max_new_tokens": most}
        written = model.to(device).inner.generate(input_ids=asked, attention_mask=torch.ones_like(asked), **settings)
        answer = written[0, asked.shape[1] :].tolist()
        return self.tokenizer.decode(answer, skip_special_tokens=True) + " …" * (answer[-1] not in self.end_tokens)
