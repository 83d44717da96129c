"""FedAvgM: FedAvg with momentum at the server.

Options:
    lr: the server's learning rate. The recipe's server optimizer is not used.
    momentum: share of the last step's velocity that is kept; 0 with lr = 1 is FedAvg.

Fast version: `strategies.fedavgm`, which steps with torch.optim.SGD. In `simulate(algorithm=...)` it replaces
this class, but no subclass or copy, under all settings.

Source: Hsu et al. 2019, "Measuring the Effects of Non-Identical Data Distribution for Federated Visual
Classification", arXiv:1909.06335.
"""

from murmur import Algorithm, Server, Tensors


class FedAvgM(Algorithm):
    lr: float = 1.0
    momentum: float = 0.9

    def step(self, server: Server, mean: Tensors) -> None:
        velocity = server.state.get("velocity", mean * 0) * self.momentum + mean
        server.state["velocity"] = velocity
        server.model = server.model + self.lr * velocity
