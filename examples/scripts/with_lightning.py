"""Classifies handwritten digits with Lightning."""

import argparse
from zlib import crc32

import lightning
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, Subset, TensorDataset

import murmur


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))

    def training_step(self, batch):
        inputs, targets = batch
        return nn.functional.cross_entropy(self.layers(inputs), targets)

    def validation_step(self, batch):
        inputs, targets = batch
        self.log("accuracy", (self.layers(inputs).argmax(1) == targets).float().mean(), sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1, momentum=0.9)
        steps = self.trainer.estimated_stepping_batches
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.2, total_steps=steps)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step"}}


parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=10)
parser.add_argument("--batch-size", type=int, default=16, help="of each process")
args = parser.parse_args()

torch.manual_seed(0)
images, labels = load_digits(return_X_y=True)
dataset = TensorDataset(torch.tensor(images / 16).float(), torch.tensor(labels))
# A hash of each image's id decides its split, so that new images move no old ones. Here, the id is its number.
is_test = [crc32(str(number).encode()) % 5 == 0 for number in range(len(dataset))]
train_set = Subset(dataset, [row for row in range(len(dataset)) if not is_test[row]])
test_set = Subset(dataset, [row for row in range(len(dataset)) if is_test[row]])

model = Classifier()
trainer = lightning.Trainer(max_epochs=args.epochs, logger=False, enable_checkpointing=False)
murmur.join(trainer)
trainer.fit(model, DataLoader(train_set, args.batch_size, shuffle=True), DataLoader(test_set, 128))
