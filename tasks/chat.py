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
from .devices import on_best_device
from .options import library
from .pretrained import Logits, Pretrained
from .rows import RowFiles, as_table, read_rows

# B = conversations, T = tokens, V = vocabulary

log = logging.getLogger(__name__)
IGNORE = -100  # the target of tokens that are not trained
# Types of models that keep only keys and values in a cache, and give the same logits with one that stays empty.
ATTENTION_ONLY = ("gemma2", "gemma3_text", "gpt2", "llama", "mistral", "phi3", "qwen2", "qwen3")


class Example(NamedTuple):
    """A conversation as tokens, with the number of its row. Each target is the token itself, or IGNORE."""

    row: int
    tokens_T: Tensor
    targets_T: Tensor


class Chat(Pretrained, RowFiles):
    """A task that tunes a language model on a site's conversations.

    Attributes:
        question_column: The question, in rows without messages. Several columns are joined.
        answer_column: The answer, in rows without messages.
        length: The maximum number of tokens in a conversation.
        system: The system prompt of conversations that have none.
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
        configured_ids = None
        if (self.base_folder / "generation_config.json").exists():
            configured_ids = self.from_base("GenerationConfig").eos_token_id
        if not isinstance(configured_ids, list):
            configured_ids = [configured_ids]
        return [token for token in (*configured_ids, self.tokenizer.eos_token_id) if token is not None]

    def model(self) -> nn.Module:
        network, missing = self.load()
        if missing:
            raise OperatorError(f"{self.base} has no weights for {min(missing)}: choose another base").without_data()
        arguments: dict[str, Any] = {"use_cache": False}
        if network.config.model_type in ATTENTION_ONLY:
            arguments["cache"] = _cache_that_stays_empty()
        return self.stamped(Logits(self.with_adapters(network), **arguments))

    def columns(self) -> tuple[str, ...]:
        return *self._question_columns, self.answer_column

    def text_of(self, number: int, row: dict[str, Any]) -> str:
        return " ".join(turn.content for turn in self._turns(number, row) if turn.role == "user")

    def data(self, split: str) -> Any:
        examples, too_long = self._examples(split)
        if too_long:
            log.warning("conversations above the length are left out", extra={"split": split, "left_out": too_long})
        # The target at each position is the next token.
        return [(tokens_T[:-1], targets_T[1:]) for _, tokens_T, targets_T in examples] or None

    def groups(self, split: str) -> list[str]:
        people = self.people(split)
        examples, _ = self._examples(split)
        return [people[example.row] for example in examples]

    def collate(self, items: list[tuple[Tensor, Tensor]]) -> tuple[dict[str, Tensor], Tensor]:
        """Pad conversations at the end to one length.

        Padding is ignored by its position, because its token is often the end token. It needs no attention mask,
        because no token attends to later ones.
        """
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
        """Yield the lines of `murmur client check`: the size of each split, and one example, quoted only if `show`."""
        yield from super().findings(show)
        for split in ("train", "test"):
            examples, too_long = self._examples(split)
            trained_tokens = sum(int(self.count(example.targets_T)) for example in examples)
            yield CheckResult(f"chats {split}", "green", f"{len(examples):,} with {trained_tokens:,} tokens in answers")
            if too_long:
                problem = f"{too_long:,} more have over {self.length} tokens and are left out"
                yield CheckResult(f"chats {split}", "yellow", problem, "raise length in the recipe's [model]")
            if examples and split == "train":
                text = f"trained tokens in «»: {self._highlight_trained(examples[0])}"
                yield CheckResult("example", "green", text if show else "--show-values shows one")

    def answer(self, model: Any, question: str, tokens: int) -> dict[str, str]:
        """Return the answers of the base and of the tuned model to one question, each of at most `tokens` tokens."""
        turns = [Turn("user", question)]
        with on_best_device(model):
            with model.inner.disable_adapter():
                base_answer = self._generate(model, turns, tokens)
            return {"base": base_answer, "tuned": self._generate(model, turns, tokens)}

    def predict(self, model: nn.Module, source: Path, out: Path) -> str:
        """Write the rows of `source` to `out` with the model's answer in a new column, and return a summary."""
        rows = read_rows(source, self._question_columns)
        prompts = [prompt(number, row, self._question_columns) for number, row in rows.items()]
        answers = (self._generate(model, turns, self.length) for turns in prompts)
        new_column = chain(["prediction"], answers)
        with on_best_device(model), out.open("w", encoding="utf-8", newline="") as file:
            write_rows(file, ((*cells, answer) for cells, answer in zip(as_table(rows), new_column, strict=True)))
        return f"{out} has {len(rows):,} answers"

    def save_pretrained(self, model: Any, folder: Path, merged: bool = False) -> str:
        usage = super().save_pretrained(model, folder, merged)
        if self.system:
            usage += f"\nBegin conversations with this system prompt: {self.system}\n"
        return usage

    @property
    def _question_columns(self) -> tuple[str, ...]:
        return (self.question_column,) if isinstance(self.question_column, str) else self.question_column

    def _render(self, turns: Sequence[Turn]) -> list[int]:
        """Return the tokens of the turns in the base's chat template. After a question, they open an answer."""
        if self.system and turns[0].role != "system":
            turns = [Turn("system", self.system), *turns]
        messages = [{"role": turn.role, "content": turn.content} for turn in turns]
        awaits_answer = turns[-1].role != "assistant"
        try:
            return self.tokenizer.apply_chat_template(messages, add_generation_prompt=awaits_answer, return_dict=False)
        except TemplateError as error:
            remedy = "correct the roles, remove system from the recipe's [model], or use another base"
            raise OperatorError(f"the base's chat template refuses a conversation ({error}): {remedy}") from None

    def _encode(self, number: int, turns: list[Turn]) -> list[Example]:
        """Return the conversation of row `number` as examples whose targets are its trained answers.

        Usually each prompt continues the tokens before it, and all answers share one example. If the template changes
        earlier turns, as those of reasoning models do, the next answer starts a new example.
        """
        if any(token in turn.content for turn in turns for token in self.tokenizer.all_special_tokens):
            raise OperatorError(f"row {number} contains a special token of the base: remove the chat template from it")

        sequences: list[tuple[list[int], list[int]]] = []  # tokens and targets
        for index, turn in enumerate(turns):
            if not turn.trained:
                continue
            prompt_tokens, answer_tokens = self._split_answer(number, turns[: index + 1])

            targets = [IGNORE] * len(prompt_tokens)
            if sequences:
                earlier_tokens, earlier_targets = sequences[-1]
                if prompt_tokens[: len(earlier_tokens)] == earlier_tokens:
                    targets[: len(earlier_targets)] = earlier_targets
                    sequences.pop()  # the new sequence contains it
            sequences.append((prompt_tokens + answer_tokens, targets + answer_tokens))
        return [Example(number, torch.tensor(tokens), torch.tensor(targets)) for tokens, targets in sequences]

    def _split_answer(self, number: int, turns: list[Turn]) -> tuple[list[int], list[int]]:
        """Return the tokens before the last turn, which is an answer, and its own tokens up to the first end token.

        The answer is what the turn adds to its prompt. Searching for a marker would not work, because a marker's
        tokens depend on their context.
        """
        prompt_tokens = self._render(turns[:-1])
        all_tokens = self._render(turns)
        if all_tokens[: len(prompt_tokens)] != prompt_tokens:
            raise OperatorError(f"the chat template changes the prompt of row {number} if an answer follows it")

        answer_tokens = all_tokens[len(prompt_tokens) :]
        for position, token in enumerate(answer_tokens):
            if token in self.end_tokens:
                return prompt_tokens, answer_tokens[: position + 1]
        raise OperatorError(
            f"the chat template ends no answer with {self.tokenizer.decode(self.end_tokens[:1])}, at which the "
            "base stops: choose an instruction-tuned model, or correct eos_token_id in generation_config.json"
        ).without_data()

    def _examples(self, split: str) -> tuple[list[Example], int]:
        """Return the examples that fit into `length`, and how many don't.

        Those are left out, because cutting them would teach the model never to stop.
        """
        examples = list[Example]()
        for number, row in self.rows(split).items():
            examples += self._encode(number, self._turns(number, row))

        fitting = [example for example in examples if len(example.tokens_T) <= self.length]
        if examples and not fitting:
            raise OperatorError(f"all {split} conversations are too long: raise length in the recipe's [model]")
        return fitting, len(examples) - len(fitting)

    def _turns(self, number: int, row: dict[str, Any]) -> list[Turn]:
        return conversation(number, row, self._question_columns, self.answer_column)

    def _highlight_trained(self, example: Example) -> str:
        """Return an example as text, with its trained tokens in «»."""
        trained_flags = (example.targets_T != IGNORE).tolist()
        flagged_tokens = zip(example.tokens_T.tolist(), trained_flags, strict=True)
        pieces = list[str]()
        for is_trained, run in groupby(flagged_tokens, key=lambda pair: pair[1]):
            text = self.tokenizer.decode([token for token, _ in run])
            pieces.append(f"«{text}»" if is_trained else text)
        return "".join(pieces)

    def _generate(self, model: Any, turns: Sequence[Turn], max_tokens: int) -> str:
        """Return the model's answer by greedy decoding. It ends with … if it was cut at `max_tokens`."""
        prompt_BT = torch.tensor([self._render(turns)], device=model.inner.device)
        settings = {"do_sample": False, "use_cache": True, "eos_token_id": self.end_tokens}
        output_BT = model.inner.generate(
            input_ids=prompt_BT, attention_mask=torch.ones_like(prompt_BT), max_new_tokens=max_tokens, **settings
        )

        answer_tokens = output_BT[0, prompt_BT.shape[1] :].tolist()
        answer = self.tokenizer.decode(answer_tokens, skip_special_tokens=True)
        if answer_tokens[-1] not in self.end_tokens:
            answer += " …"
        return answer


def _cache_that_stays_empty() -> Any:
    """Return a cache of transformers that stores nothing.

    Without a cache, transformers waits for the GPU in each forward pass, to look for packed sequences. An ordinary one
    would take memory, and grow when activation checkpointing repeats a layer.
    """
    cache = library("transformers").DynamicCache()
    cache.update = _pass_on
    return cache


def _pass_on(keys: Tensor, values: Tensor, *_: Any, **__: Any) -> tuple[Tensor, Tensor]:
    return keys, values
