"""What `images` and `texts` share: a base with a new head, which predicts a class, findings or a number.

`classifier_data.py` reads the labels, and `classifier_model.py` builds what is trained. This file uses a trained model.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from torch import nn

from murmur.protocol.export import write_rows

from ..reading.examples import Example
from .classifier_model import ClassifierModel
from .parts import pooled_outputs


class Classifier(ClassifierModel):
    """Predicts with a trained model, and exports it.

    Subclasses define `auto_class` and `batch`, besides what `Cases` needs.
    """

    def whole(self, model: nn.Module) -> nn.Module:
        """Return the trained model from inputs to logits. A head that was trained alone gets the base in front."""
        if self.tune != "head":
            return model
        weights = {name: tensor for name, tensor in model.state_dict().items() if name != "terms"}
        out_features, in_features = weights["weight"].shape
        head = nn.Linear(in_features, out_features, bias="bias" in weights)
        head.load_state_dict(weights)
        if "bias" in weights:  # training applied the factor to the features, and so not to the bias
            head.bias.data /= self._outcome.head_factor(head)
        return self._with_head(head)

    def for_export(self, model: nn.Module) -> nn.Module:
        """Return the whole model, which predicts a number in its own unit."""
        return self._outcome.for_export(self.whole(model))

    def write_predictions(
        self, model: nn.Module, examples: list[Example], leading_columns: Sequence[Sequence[Any]], out: Path
    ) -> None:
        """Write a table of the examples' predictions.

        Args:
            model: The trained module.
            examples: Those of `new_examples`.
            leading_columns: The table's first columns: a row of names, and then a row for each example.
            out: The file to write.
        """
        outputs = pooled_outputs(self.whole(model), [example.arrays for example in examples], self.batch)
        rows = zip(leading_columns, self._outcome.table(outputs), strict=True)
        with out.open("w", encoding="utf-8", newline="") as file:
            write_rows(file, ((*leading, *predicted) for leading, predicted in rows))

    def save_pretrained(self, model: Any, folder: Path, merged: bool = False) -> str:
        return super().save_pretrained(self.for_export(model), folder, merged)

    def result_code(self) -> str:
        """Return the model card's expression for a case's prediction by name, given its `logits`."""
        return f"dict(zip({[*self._outcome.names]}, logits{self._outcome.activation}.tolist()))"
