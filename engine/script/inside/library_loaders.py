"""Names the class and the pipeline that load a model's folder."""

import sys
from typing import Any

from murmur.protocol.errors import OperatorError

_PACKAGES = ("peft", "sentence_transformers", "transformers", "diffusers", "segmentation_models_pytorch")
_PEFT_LOADERS = {
    "CAUSAL_LM": "AutoPeftModelForCausalLM",
    "SEQ_2_SEQ_LM": "AutoPeftModelForSeq2SeqLM",
    "SEQ_CLS": "AutoPeftModelForSequenceClassification",
    "TOKEN_CLS": "AutoPeftModelForTokenClassification",
    "QUESTION_ANS": "AutoPeftModelForQuestionAnswering",
    "FEATURE_EXTRACTION": "AutoPeftModelForFeatureExtraction",
}
_TASKS = {  # by the end of the class's name
    "ForSequenceClassification": "text-classification",
    "ForTokenClassification": "token-classification",
    "ForCausalLM": "text-generation",
    "LMHeadModel": "text-generation",
    "ForMaskedLM": "fill-mask",
    "ForImageClassification": "image-classification",
    "ForObjectDetection": "object-detection",
    "ForSemanticSegmentation": "image-segmentation",
    "ForAudioClassification": "audio-classification",
    "ForCTC": "automatic-speech-recognition",
}


def loader_of(model: Any) -> tuple[str, str]:
    """Return the package and the class that load a model's folder. Raises OperatorError if only the script could."""
    package = type(model).__module__.partition(".")[0]
    if package == "peft":
        task_type = model.active_peft_config.task_type
        return package, _PEFT_LOADERS.get(getattr(task_type, "value", task_type), "AutoPeftModel")
    if package not in _PACKAGES or not hasattr(sys.modules[package], type(model).__name__):
        raise OperatorError("its class is the script's own: build the model as the script does, and load the weights")
    return package, type(model).__name__


def pipeline_task(model: Any) -> str:
    """Return the task of transformers' `pipeline` for a model or an adapter's base; "" if there is none."""
    base = model.get_base_model() if hasattr(model, "get_base_model") else model
    return next((task for ending, task in _TASKS.items() if type(base).__name__.endswith(ending)), "")
