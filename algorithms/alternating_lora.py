"""Alternating LoRA: odd rounds train the adapters' second factor, even rounds their first.

The mean of the sites' products is then the product of the means, so averaging is exact, also under masks. Other
trained parameters, such as a head, train in every round.

Options:
    first, second: patterns for the names of the factors. For `murmur.lora`, they are "*.down.*" and "*.up.*".

Fast version: none; this file always runs.

Source: Chen et al. 2025, "Robust Federated Finetuning of LLMs via Alternating Optimization of LoRA", arXiv:2502.01755.
"""

from murmur import Algorithm, Site, Tensors


class AlternatingLora(Algorithm):
    first: str = "*.lora_A.*"
    second: str = "*.lora_B.*"

    def work(self, site: Site) -> Tensors:
        # The second factor starts at zero, so the first would get no gradient in round 1.
        site.train(but=self.first if site.round % 2 else self.second)
        return site.change
