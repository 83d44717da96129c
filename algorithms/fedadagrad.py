"""FedAdagrad: parameters that changed a lot in earlier rounds change less now.

Options:
    lr: the server's learning rate. The recipe's server optimizer is not used.
    tau: added to the root of the summed squares, which start at tau². Larger values make steps less adaptive.

Fast version: `strategies.fedadagrad`, which steps with torch.optim.Adagrad. In `simulate(algorithm=...)` it
replaces this class, but no subclass or copy, under all settings.

Source: Reddi et al. 2021, "Adaptive Federated Optimization", algorithm 2, arXiv:2003.00295.
"""

from murmur import Algorithm, Server, Tensors


class FedAdagrad(Algorithm):
    lr: float = 0.01
    tau: float = 1e-3

    def step(self, server: Server, mean: Tensors) -> None:
        v = server.state.get("v", mean * 0 + self.tau**2) + mean**2
        server.state["v"] = v
        server.model = server.model + self.lr * mean / (v.sqrt() + self.tau)
