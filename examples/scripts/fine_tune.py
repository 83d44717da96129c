"""Fine-tunes a pretrained text model with LoRA, on a CSV file with the columns `text` and `label`."""

import argparse
import csv
import zlib

import transformers
from peft import LoraConfig, get_peft_model

import murmur

parser = argparse.ArgumentParser()
parser.add_argument("--data", default="notes.csv")
parser.add_argument("--base", default="sentence-transformers/all-MiniLM-L6-v2")
parser.add_argument("--epochs", type=int, default=3)
parser.add_argument("--lr", type=float, default=0.003)
args = parser.parse_args()

with open(args.data, newline="", encoding="utf-8") as file:
    rows = list(csv.DictReader(file))
labels = [row["label"] for row in rows]
classes = murmur.shared(sorted(set(labels)))

tokenizer = transformers.AutoTokenizer.from_pretrained(args.base)
train_set = []
test_set = []
for row in rows:
    example = {**tokenizer(row["text"], truncation=True, max_length=48), "labels": classes.index(row["label"])}
    is_test = zlib.crc32(row["text"].encode()) % 5 == 0
    (test_set if is_test else train_set).append(example)

transformers.set_seed(0)
base = transformers.AutoModelForSequenceClassification.from_pretrained(args.base, id2label=dict(enumerate(classes)))
model = get_peft_model(base, LoraConfig(task_type="SEQ_CLS", target_modules="all-linear"))


def accuracy(result):
    return {"accuracy": (result.predictions.argmax(1) == result.label_ids).mean()}


settings = transformers.TrainingArguments(
    "checkpoints",
    num_train_epochs=args.epochs,
    learning_rate=args.lr,
    per_device_train_batch_size=16,
    eval_strategy="epoch",
    save_strategy="epoch",
    load_best_model_at_end=True,
    report_to=[],
)
trainer = transformers.Trainer(
    model,
    settings,
    train_dataset=train_set,
    eval_dataset=test_set,
    processing_class=tokenizer,
    compute_metrics=accuracy,
)
murmur.join(trainer)
trainer.train()
print(trainer.evaluate())
