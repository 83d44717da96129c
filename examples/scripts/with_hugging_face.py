"""Classifies handwritten digits with a small vision transformer and Hugging Face's Trainer."""

import argparse
from zlib import crc32

import torch
from sklearn.datasets import load_digits
from torch.utils.data import Subset
from transformers import Trainer, TrainingArguments, ViTConfig, ViTForImageClassification

import murmur

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=10)
parser.add_argument("--batch-size", type=int, default=16, help="of each process")
args = parser.parse_args()

torch.manual_seed(0)
digits = load_digits()
images = torch.tensor(digits.images[:, None] / 16).float()
dataset = [{"pixel_values": image, "labels": int(label)} for image, label in zip(images, digits.target, strict=True)]
# A hash of each image's id decides its split, so that new images move no old ones. Here, the id is its number.
is_test = [crc32(str(number).encode()) % 5 == 0 for number in range(len(dataset))]
train_set = Subset(dataset, [row for row in range(len(dataset)) if not is_test[row]])
test_set = Subset(dataset, [row for row in range(len(dataset)) if is_test[row]])

sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
model = ViTForImageClassification(ViTConfig(image_size=8, patch_size=4, num_channels=1, num_labels=10, **sizes))


def metrics(evaluation):
    return {"accuracy": (evaluation.predictions.argmax(1) == evaluation.label_ids).mean()}


arguments = TrainingArguments(
    num_train_epochs=args.epochs,
    per_device_train_batch_size=args.batch_size,
    learning_rate=0.01,
    save_strategy="no",
    use_cpu=not torch.cuda.is_available(),
)
trainer = Trainer(model, arguments, train_dataset=train_set, eval_dataset=test_set, compute_metrics=metrics)
murmur.join(trainer)
trainer.train()
