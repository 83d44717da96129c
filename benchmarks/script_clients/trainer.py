"""A script with the Trainer of Hugging Face, and a small vision transformer: python trainer.py DATA vit EPOCHS"""

# pyright: basic, reportMissingImports=false, reportCallIssue=false, reportArgumentType=false

import sys

import work
from torch.utils.data import StackDataset
from transformers import Trainer, TrainingArguments, ViTConfig, ViTForImageClassification

import murmur

data, _, epochs = sys.argv[1:]
train, test = (work.images(data, split).tensors for split in ("train", "test"))
sizes = {"hidden_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4, "intermediate_size": 128}
model = ViTForImageClassification(ViTConfig(image_size=28, patch_size=7, num_channels=1, num_labels=10, **sizes))
arguments = TrainingArguments(
    "output",
    num_train_epochs=int(epochs),
    per_device_train_batch_size=work.BATCH_SIZE,
    per_device_eval_batch_size=work.TEST_BATCH_SIZE,
    learning_rate=1e-3,
    save_strategy="no",
    disable_tqdm=True,
)
trainer = Trainer(
    model,
    arguments,
    train_dataset=StackDataset(pixel_values=train[0], labels=train[1]),
    eval_dataset=StackDataset(pixel_values=test[0], labels=test[1]),
)
murmur.join(trainer)
trainer.train()
