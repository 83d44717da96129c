"""Instruction tuning with LoRA and the loss on answers only. A site names conversations, or questions and answers."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import chain, groupby
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
import torch
from pydantic import Field
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

from murmur import CheckResult
from murmur.protocol.errors import OperatorError
from murmur.protocol.export import write_rows

from .language.chat_replies import Replies
from .language.chat_template import ChatTemplate
from .language.conversations import (
    MESSAGE_COLUMNS,
    PROMPT_COLUMNS,
    REASONING_KEYS,
    Turn,
    conversation,
    lacks_roles,
    prompt,
    unused_columns,
    with_lists_as_messages,
)
from .language.tokens import check_vocabulary, normalized, review_tokens
from .networks.devices import on_best_device
from .networks.pretrained import Logits, Pretrained
from .options import library
from .reading.cases import Cases, Site
from .reading.damaged_text import report_damage
from .reading.examples import Array, Case, Example, Input
from .reading.problems import LeftOut, Problems, Rule
from .reading.rows import Rows, as_table, is_json, read_rows, with_parsed_lists

# B = conversations, T = tokens, V = vocabulary

IGNORE = -100  # the target of tokens that are not trained
# Types of models that keep only keys and values in a cache, and give the same logits with one that stays empty.
ATTENTION_ONLY = ("gemma2", "gemma3_text", "gpt2", "llama", "mistral", "phi3", "qwen2", "qwen3")

MOST_TOKENS_BY_DEFAULT = 4096  # a base may read 100,000, for which few sites have the memory

RAISE_LENGTH = "raise length in the recipe's [model]"
IGNORE_KEY = 'list it in the option ignore; to leave an answer out of training, give it "weight": 0'
IGNORE_COLUMN = "move its text into the messages, or list it in the option ignore"
USES_DATE = (
    "the base's chat template can insert today's date, so prompts may differ between days and sites",
    "replace strftime_now(…) with a fixed date in a copy of the base, and use that copy at all sites",
)

PREDICTION_CODE = """\

import re

tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
{reply_code}

def predict(question):
    messages = [{system}{{"role": "user", "content": question.strip()}}]
    inputs = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_tensors="pt")
    tokens = model.generate(**inputs, do_sample=False, max_new_tokens={length}, eos_token_id=end_tokens)
    return reply(tokens[0, inputs["input_ids"].shape[1] :].tolist())
"""


class Chat(Pretrained, Cases):
    """A task that tunes a language model on a site's conversations.

    Attributes:
        question_column: The question, in rows without messages. Several columns are joined.
        answer_column: The answer, in rows without messages.
        length: The maximum number of tokens in a conversation. If it is not set, `read_site` may raise it.
        system: The system prompt of conversations that have none.
    """

    shared_options: ClassVar[tuple[str, ...]] = (*Pretrained.shared_options, "length", "system")
    auto_class: ClassVar[str] = "AutoModelForCausalLM"
    name: ClassVar[str] = "chat"
    noun: ClassVar[str] = "question"

    tune: Literal["lora"] = "lora"  # pyright: ignore[reportIncompatibleVariableOverride]: options don't change
    question_column: str | Annotated[tuple[str, ...], Field(min_length=1)] = "question"
    answer_column: str = "answer"
    length: int = Field(default=1024, ge=4)
    system: str = ""

    @cached_property
    def tokenizer(self) -> Any:
        tokenizer = self.from_base("AutoTokenizer")
        check_vocabulary(tokenizer)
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

    @cached_property
    def template(self) -> ChatTemplate:
        return ChatTemplate(self.tokenizer, self.end_tokens, self.system)

    @cached_property
    def replies(self) -> Replies:
        return Replies(self.template)

    def model(self) -> nn.Module:
        network, missing = self.load()
        if missing:
            raise OperatorError(f"{self.base} has no weights for {min(missing)}: choose another base").without_data()
        arguments: dict[str, Any] = {"use_cache": False}
        if network.config.model_type in ATTENTION_ONLY:
            arguments["cache"] = _cache_that_stays_empty()
        return self.stamped(Logits(self.with_adapters(network), **arguments))

    def input_columns(self) -> tuple[str, ...]:
        return (self.question_column,) if isinstance(self.question_column, str) else self.question_column

    def optional_columns(self) -> tuple[str, ...]:
        return "system", *MESSAGE_COLUMNS, *PROMPT_COLUMNS

    def read_rows(self, table: Path, problems: Problems) -> Rows:
        """Return the rows of a table with questions, or else with a column of messages."""
        if is_json(table) and not self.columns and not self.answer_column.isdecimal():
            return with_lists_as_messages(read_rows(table, (), is_ragged=True))
        try:
            return super().read_rows(table, problems)
        except OperatorError:
            for name in MESSAGE_COLUMNS:
                column = str(self.columns.get(name, name))
                with suppress(OperatorError):
                    return with_parsed_lists(read_rows(table, [column], self.sheet), column)
            raise

    def notable_columns(self) -> tuple[str, ...]:
        return REASONING_KEYS

    def label_columns(self) -> tuple[str, ...]:
        return self.answer_column, *MESSAGE_COLUMNS

    def read_site(self) -> Site:
        """Read the conversations, with a higher limit if the default `length` would leave out most of them.

        `length` itself doesn't change, so the site's model still fits those of the others.
        """
        site = super().read_site()
        too_long = site.problems.warnings.get(self._too_long, ())
        if "length" in self.model_fields_set or len(too_long) <= len(site.examples):
            return site

        config = self.from_base("AutoConfig").get_text_config()
        length = min(getattr(config, "max_position_embeddings", MOST_TOKENS_BY_DEFAULT), MOST_TOKENS_BY_DEFAULT)
        if length <= self.length:
            return site

        site = self.model_copy(update={"length": length}).read_site()
        site.problems.assume(
            f"most conversations have over {self.length} tokens, so up to {length} are used; "
            "if memory runs out, set micro_batch = 1 in the recipe's [train]"
        )
        return site

    def read_input(self, case: Case, problems: Problems) -> Input:
        """Return a conversation as one or more (2, T) arrays of tokens and targets. A target is its token, or IGNORE.

        What doesn't fit into `length` is left out, because cutting it would teach the model never to stop.
        """
        turns = conversation(case.cells, self.input_columns(), self.answer_column, self.ignore)
        self._report_reading(case, turns, problems)
        report_damage(case.cells, case.name, problems, self.ignore)

        sequences, losses = self._encode(turns)
        fitting = [sequence for sequence in sequences if sequence.shape[1] <= self.length]
        if not fitting:
            raise LeftOut(*self._too_long)
        if len(fitting) < len(sequences):
            rule = f"the answers after a conversation's first {self.length} tokens are left out", RAISE_LENGTH
            losses.append(rule)
        _report_losses(losses, case.name, problems)
        return Input(arrays=fitting, original=_questions_in(turns))

    def read_new_input(self, case: Case, problems: Problems) -> Input:
        turns = prompt(case.cells, self.input_columns(), self.ignore)
        self._report_reading(case, turns, problems)
        report_damage(case.cells, case.name, problems, self.ignore)

        tokens, losses = self.template.prompt(turns)
        _report_losses(losses, case.name, problems)
        tokens_T = np.array(tokens)
        if len(tokens_T) >= self.length:
            rule = f"a question has {self.length} tokens or more, which training may not have had", "check its answer"
            problems.warnings[rule].append(case.name)
        return Input(arrays=[tokens_T], original=_questions_in(turns))

    def review(self, examples: list[Example], problems: Problems) -> None:
        if not examples:
            return
        review_tokens(self.tokenizer, examples, problems)
        if self.template.uses_date:
            problems.notes.append(USES_DATE)

    def data(self, split: str) -> Any:
        sequences = [torch.tensor(sequence) for example in self.examples_of(split) for sequence in example.arrays]
        # The target at each position is the next token.
        return [(tokens_T[:-1], targets_T[1:]) for tokens_T, targets_T in sequences] or None

    def groups(self, split: str) -> list[str] | None:
        """Return the person of each sequence. Without people, those of one conversation still belong together."""
        examples = self.examples_of(split)
        people = super().groups(split)
        if people is None and all(len(example.arrays) == 1 for example in examples):
            return None
        people = people or [example.case.name for example in examples]
        return [person for person, example in zip(people, examples, strict=True) for _ in example.arrays]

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
        """Yield the lines of `murmur client check`: the trained tokens, and one example, quoted only if `show`."""
        yield from super().findings(show)
        sequences = [sequence for example in self.site.examples for sequence in example.arrays]
        if sequences:
            trained_tokens = sum(int((targets_T != IGNORE).sum()) for _, targets_T in sequences)
            yield CheckResult("chats", "green", f"{len(sequences):,} with {trained_tokens:,} tokens in answers")
            text = f"trained tokens in «»: {self._highlight_trained(*sequences[0])}"
            yield CheckResult("example", "green", text if show else "--show-values shows one")

    def answer(self, model: Any, question: str, tokens: int) -> dict[str, str]:
        """Return the answers of the base and of the tuned model to one question, each of at most `tokens` tokens."""
        problems = Problems()
        case = Case(name="the question", cells={self.input_columns()[0]: question})
        (example,) = self.new_examples([case], problems)
        problems.log_warnings()

        prompt_tokens = example.arrays[0].tolist()
        with on_best_device(model):
            with model.inner.disable_adapter():
                base_answer = self._generate(model, prompt_tokens, tokens)
            return {"base": base_answer, "tuned": self._generate(model, prompt_tokens, tokens)}

    def predict(self, model: nn.Module, source: Path, out: Path) -> str:
        """Write the rows of `source` to `out` with the model's answer in a new column, and return a summary."""
        problems = Problems()
        examples = self.new_examples(self.new_cases(source, problems), problems)
        table = as_table({example.case.number: example.case.row for example in examples})

        answers = (self._generate(model, example.arrays[0].tolist(), self.length) for example in examples)
        new_column = chain(["prediction"], answers)
        with on_best_device(model), out.open("w", encoding="utf-8", newline="") as file:
            write_rows(file, ((*cells, answer) for cells, answer in zip(table, new_column, strict=True)))
        return problems.with_warnings(f"{out} has {len(examples):,} answers")

    def save_preprocessing(self, folder: Path) -> None:
        self.tokenizer.save_pretrained(folder)  # the base's own files may not name the tokenizer's class

    def prediction_code(self) -> str:
        system = f'{{"role": "system", "content": {self.system!r}}}, ' if self.system else ""
        return PREDICTION_CODE.format(reply_code=self.replies.code(), system=system, length=self.length)

    @property
    def _too_long(self) -> Rule:
        return f"a conversation has over {self.length} tokens and is left out", RAISE_LENGTH

    def _report_reading(self, case: Case, turns: Sequence[Turn], problems: Problems) -> None:
        """Say whether a conversation's roles are assumed, and which keys and columns are neither used nor ignored."""
        if lacks_roles(case.cells):
            problems.assume("messages have no roles, so the first is taken for a question, and the next for its answer")

        keys = [key for turn in turns for key in turn.unused_keys]
        notes = [(f"the key {key} of messages is not used", IGNORE_KEY) for key in keys]

        columns = unused_columns(case.cells, (*self.input_columns(), self.answer_column))
        notes += [(f"rows with messages don't use the column {name}", IGNORE_COLUMN) for name in columns]

        for note in notes:
            if note not in problems.notes:
                problems.notes.append(note)

    def _encode(self, turns: list[Turn]) -> tuple[list[Array], list[Rule]]:
        """Return a conversation as sequences of tokens and targets, and a rule for each part that is lost.

        The targets are the trained answers. Usually each prompt continues the tokens before it, and all answers share
        one sequence. If the template changes earlier turns, as those of reasoning models do, the next answer starts a
        new sequence.
        """
        sequences: list[tuple[list[int], list[int]]] = []  # tokens and targets
        losses = list[Rule]()
        for index, turn in enumerate(turns):
            if not turn.trained:
                continue
            prompt_tokens, prompt_losses = self.template.prompt(turns[:index])
            answer_tokens, answer_losses = self.template.answer(turns[:index], turn)
            losses += prompt_losses + answer_losses

            targets = [IGNORE] * len(prompt_tokens)
            if sequences:
                earlier_tokens, earlier_targets = sequences[-1]
                if prompt_tokens[: len(earlier_tokens)] == earlier_tokens:
                    targets[: len(earlier_targets)] = earlier_targets
                    sequences.pop()  # the new sequence contains it
            sequences.append((prompt_tokens + answer_tokens, targets + answer_tokens))
        return [np.array(sequence) for sequence in sequences], losses

    def _highlight_trained(self, tokens_T: Array, targets_T: Array) -> str:
        """Return a sequence as text, with its trained tokens in «»."""
        flagged_tokens = zip(tokens_T.tolist(), (targets_T != IGNORE).tolist(), strict=True)
        pieces = list[str]()
        for is_trained, run in groupby(flagged_tokens, key=lambda pair: pair[1]):
            text = self.tokenizer.decode([token for token, _ in run])
            pieces.append(f"«{text}»" if is_trained else text)
        return "".join(pieces)

    def _generate(self, model: Any, prompt_tokens: list[int], max_tokens: int) -> str:
        """Return the model's answer by greedy decoding. It ends with … if it was cut at `max_tokens`."""
        prompt_BT = torch.tensor([prompt_tokens], device=model.inner.device)
        settings = {"do_sample": False, "use_cache": True, "eos_token_id": self.end_tokens}
        output_BT = model.inner.generate(
            input_ids=prompt_BT, attention_mask=torch.ones_like(prompt_BT), max_new_tokens=max_tokens, **settings
        )
        return self.replies.text(output_BT[0, prompt_BT.shape[1] :].tolist())


def _report_losses(losses: Sequence[Rule], name: str, problems: Problems) -> None:
    """Warn of each rule once, and count the case as cut once."""
    for rule in dict.fromkeys(losses):
        problems.warnings[rule].append(name)
    if losses:
        problems.cut += 1


def _questions_in(turns: Sequence[Turn]) -> str:
    return normalized(" ".join(turn.content for turn in turns if turn.role == "user"))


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
