"""FedAdam: Adam at the server, with the mean update as the negative gradient.

Options:
    lr: the server's learning rate. The recipe's server optimizer is not used.
    beta1, beta2: share of the mean update and of its square that is kept from round to round.
    tau: added to the root of the second moment. Larger values make steps less adaptive.
    bias_correction: True corrects both moments, as torch.optim.Adam does. False is the paper's update rule; the
        moments start at zero.

Fast version: `strategies.fedadam`, which steps with torch.optim.Adam. In `simulate(algorithm=...)` it replaces
this class, but no subclass or copy, if `bias_correction` is True.

Source: Reddi et al. 2021, "Adaptive Federated Optimization", algorithm 2, arXiv:2003.00295.
"""

from murmur import Algorithm, Server, Tensors


class FedAdam(Algorithm):
    lr: float = 0.01
    beta1: float = 0.9
    beta2: float = 0.99
    tau: float = 1e-3
    bias_correction: bool = True

    def step(self, server: Server, mean: Tensors) -> None:
        state = server.state
        zero = mean * 0
        state["m"] = self.beta1 * state.get("m", zero) + (1 - self.beta1) * mean
        state["v"] = self.beta2 * state.get("v", zero) + (1 - self.beta2) * mean**2
        state["t"] = state.get("t", 0) + 1
        m = state["m"]
        v = state["v"]
        if self.bias_correction:
            m = m / (1 - self.beta1 ** state["t"])
            v = v / (1 - self.beta2 ** state["t"])
        server.model = server.model + self.lr * m / (v.sqrt() + self.tau)
