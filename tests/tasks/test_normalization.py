"""`images` gives a base the values that its own processor would, or refuses the base."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image

from murmur.protocol.errors import OperatorError
from murmur.tasks.bases import register
from murmur.tasks.images import Images

from .scans import tiny_base

pytestmark = pytest.mark.slow

PIXELS = np.random.default_rng(0).integers(0, 256, (16, 16, 3), dtype=np.uint8)
OTHER_SETTINGS = [
    {"image_processor_type": "EfficientNetImageProcessor", "include_top": True, "rescale_offset": True},
    {"image_processor_type": "ViTImageProcessor", "do_normalize": False},
    {"image_processor_type": "ViTImageProcessor", "do_rescale": False},
    {"image_processor_type": "ViTImageProcessor", "rescale_factor": 1 / 127.5},
]


def with_processor(options: dict[str, Any], settings: dict[str, Any]) -> Images:
    folder = Path(options["bases"]) / "tiny"
    stated = {"image_mean": [0.4, 0.5, 0.6], "image_std": [0.2, 0.3, 0.4]}
    (folder / "preprocessor_config.json").write_text(json.dumps(stated | settings))
    register(folder, "tiny", licence="mit")
    return Images(**options)


def processed(folder: Path) -> torch.Tensor:
    from transformers import AutoImageProcessor

    whole_image = {"do_resize": False, "do_center_crop": False, "do_thumbnail": False, "do_pad": False}
    return AutoImageProcessor.from_pretrained(folder, **whole_image)(
        Image.fromarray(PIXELS), return_tensors="pt"
    ).pixel_values


@pytest.mark.release
def test_training_and_exports_equal_the_processor_of_each_classifier_of_transformers(tmp_path: Path):
    from transformers.models.auto.image_processing_auto import IMAGE_PROCESSOR_MAPPING_NAMES as PROCESSORS
    from transformers.models.auto.modeling_auto import MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING_NAMES as CLASSIFIERS

    types = {name.removesuffix("Pil") for model in CLASSIFIERS for name in PROCESSORS.get(model, {}).values()}
    options = tiny_base(tmp_path)
    types.remove("ImageGPTImageProcessor")  # it needs a palette, and returns no pixels
    refused = set[str]()
    for settings in [*({"image_processor_type": name} for name in sorted(types)), *OTHER_SETTINGS]:
        task = with_processor(options, settings)
        try:
            values = task.batch([PIXELS])["pixel_values"]
        except OperatorError:
            refused.add(settings["image_processor_type"].removesuffix("ImageProcessor"))
            continue
        task.save_preprocessing(tmp_path)
        for folder in (task.base_folder, tmp_path):
            torch.testing.assert_close(values, processed(folder), rtol=1e-4, atol=1e-4, msg=str(settings))

    assert "MobileViT" in refused  # it swaps red and blue
    assert refused <= {"MobileViT", "PPLCNet", "Siglip2", "TimmWrapper"}


def test_only_an_unusual_normalization_keeps_earlier_versions_from_loading(tmp_path: Path):
    options = tiny_base(tmp_path)
    assert Images(**options).agreed().keys() == {*Images.shared_options}
    assert "normalization" in with_processor(options, OTHER_SETTINGS[0]).agreed()
