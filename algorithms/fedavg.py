"""FedAvg: the next model is the mean of the sites' models, weighted by their number of examples.

Fast version: `strategies.fedavg`, the engine's plain training.
It runs for `strategy.name = "fedavg"` and replaces this class, but no subclass or copy, under all settings.

Source: McMahan et al. 2017, "Communication-Efficient Learning of Deep Networks from Decentralized Data",
arXiv:1602.05629.
"""

from murmur import Algorithm, Server, Site, Tensors


class FedAvg(Algorithm):
    def work(self, site: Site) -> Tensors:
        site.train()
        return site.change

    def step(self, server: Server, mean: Tensors) -> None:
        server.move(mean)  # adds the mean, unless the recipe has another server optimizer
