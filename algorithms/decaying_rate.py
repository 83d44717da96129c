"""FedAvg with a learning rate that is halved at regular intervals.

Options:
    lr: the sites' learning rate in round 1. It replaces `train.lr`.
    halve_every: number of rounds after which the rate is halved.

Fast version: none; this file always runs.
"""

from murmur import Algorithm, Ask, Server


class DecayingRate(Algorithm):
    lr: float = 0.1
    halve_every: int = 10

    def ask(self, server: Server) -> Ask:
        return Ask(train={"lr": self.lr * 0.5 ** ((server.round - 1) // self.halve_every)})
