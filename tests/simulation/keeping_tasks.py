"""Small tasks whose clients keep something between rounds, in their local state or in memory."""

import torch
from torch import Tensor, nn

from tasks import Line


class WithLocalHead(Line):
    local = ("1.*",)

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 1), nn.Flatten(0))

    def predictions(self, output: Tensor, target: Tensor) -> tuple[str, Tensor, Tensor]:
        return "regression", output, target


class WarmUp(nn.Module):
    """Scales its input by a factor that rises with each training step."""

    def __init__(self, steps: int | Tensor) -> None:
        super().__init__()
        self.steps = nn.Buffer(steps) if isinstance(steps, Tensor) else steps

    def forward(self, inputs: Tensor) -> Tensor:
        if self.training:
            self.steps = self.steps + 1
        return inputs * self.steps / (self.steps + 1)


class WarmingUp(Line):
    """It counts its steps in an attribute."""

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(3, 1), WarmUp(0), nn.Flatten(0))


class WarmingUpLocally(Line):
    """It counts its steps in a buffer that stays at the site."""

    local = ("1.steps",)

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(3, 1), WarmUp(torch.zeros(())), nn.Flatten(0))
