"""How a base's own image processor scales the values of pixels.

Its settings don't say that in one way: EfficientNet divides by `image_std` twice, and others have another
`rescale_factor`, or don't normalize. So the processor is measured on images of one color.

C = colors
"""

from typing import Any, NamedTuple

import numpy as np
from PIL import Image

from murmur.protocol.errors import OperatorError

from ..reading.examples import Array

SAME_VALUE = 1e-4
BLACK = (0, 0, 0)
WHITE = (255, 255, 255)
MIXED = (40, 200, 110)  # shows swapped colors, and scales that are not linear


class Normalization(NamedTuple):
    """The model gets (value / 255 - mean) / std. Both have a number for each color."""

    mean: list[float]
    std: list[float]


def stated_normalization(settings: dict[str, Any]) -> Normalization:
    """Return what a preprocessor_config.json says in its usual two keys."""
    return Normalization(settings.get("image_mean") or [0.0] * 3, settings.get("image_std") or [1.0] * 3)


def measure_normalization(processor: Any, stated: Normalization) -> Normalization:
    """Return the normalization that gives the values of a processor of transformers: the stated one, if it does.

    Raises:
        OperatorError: The processor does more than scale each color.
    """
    black_C, white_C, mixed_C = (_processed(processor, color) for color in (BLACK, WHITE, MIXED))
    std_C = 1 / (white_C - black_C)
    measured = Normalization((-black_C * std_C).tolist(), std_C.tolist())

    for normalization in (stated, measured):
        values = (np.array([BLACK, WHITE, MIXED]) / 255 - normalization.mean) / normalization.std
        if np.allclose(values, [black_C, white_C, mixed_C], rtol=SAME_VALUE, atol=SAME_VALUE):
            return normalization
    raise _unsupported()


def _processed(processor: Any, color: tuple[int, int, int]) -> Array:
    """Return the values that the processor makes of a color."""
    inputs = processor(Image.new("RGB", (64, 64), color), return_tensors="pt")
    pixels = inputs.get("pixel_values")
    if pixels is None or pixels.ndim != 4 or pixels.shape[1] != len(color):
        raise _unsupported()
    _, _, height, width = pixels.shape
    return pixels[0, :, height // 2, width // 2].double().numpy()  # some processors pad the border


def _unsupported() -> OperatorError:
    problem = "the base's image processor does more than resize an image and scale its colors"
    return OperatorError(f"{problem}: choose another base").without_data()
