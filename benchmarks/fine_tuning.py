"""A site's CPU time and memory for LoRA with Trainer, `auto` and masks, against the script alone on pooled data.

python -m benchmarks.fine_tuning --layers 4 8

The base is a Llama with random weights, of 16.8 million values in each layer. It has three real agents.
"""

import argparse
import os
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil

from murmur.clients.settings import SitePolicy, TaskEntry
from murmur.commands.local.federation import admit

from .federation import cpu_s_of, descendants, end
from .process import Coordinator

SITES = 3
ONE_THREAD = os.environ | {"OMP_NUM_THREADS": "1"}
SCRIPT = """
import sys, torch, transformers as hf, murmur
from peft import LoraConfig, get_peft_model

base, examples, first, step = sys.argv[1], *map(int, sys.argv[2:])
tokens = torch.randint(1000, (examples, 64), generator=torch.Generator().manual_seed(0))[first::step]
rows = [{"input_ids": row, "labels": row} for row in tokens]
hf.set_seed(0)
model = get_peft_model(hf.AutoModelForCausalLM.from_pretrained(base), LoraConfig(task_type="CAUSAL_LM"))
settings = hf.TrainingArguments(
    base + ".out", num_train_epochs=2, per_device_train_batch_size=4, save_strategy="no", report_to=[]
)
murmur.join(hf.Trainer(model, settings, train_dataset=rows)).train()
"""
MAKE_BASE = """
import sys, transformers as hf
sizes = dict(hidden_size=1024, intermediate_size=4096, num_attention_heads=16, vocab_size=1000)
hf.LlamaForCausalLM(hf.LlamaConfig(num_hidden_layers=int(sys.argv[2]), **sizes)).save_pretrained(sys.argv[1])
"""


class Usage:
    """The CPU time and the most memory of a process with its descendants, while its block runs.

    Memory is that of the largest process, and what each other has for itself. So mapped files count once.
    """

    def __init__(self, pid: int) -> None:
        self.cpu_s = 0.0
        self.peak_bytes = 0
        self._pid = pid
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._sample)

    def __enter__(self) -> Usage:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._thread.join()

    def _sample(self) -> None:
        while not self._is_over.wait(0.25):
            pids = [self._pid, *descendants(self._pid)]
            self.cpu_s = max(self.cpu_s, sum(map(cpu_s_of, pids)))
            with suppress(psutil.Error):  # one has just ended
                memories = [psutil.Process(pid).memory_full_info() for pid in pids]
                largest, *others = sorted(memories, key=lambda memory: memory.rss, reverse=True)
                self.peak_bytes = max(self.peak_bytes, largest.rss + sum(memory.uss for memory in others))


def pooled(script: Path, base: Path, examples: int) -> Usage:
    command = [sys.executable, str(script), str(base), str(examples), "0", "1"]
    quiet = subprocess.DEVNULL
    with subprocess.Popen(command, env=ONE_THREAD, stdout=quiet, stderr=quiet) as process, Usage(process.pid) as usage:
        if process.wait():
            raise RuntimeError("the script has failed")
    return usage


def federated(folder: Path, script: Path, base: Path, examples: int) -> Usage:
    """Return the usage of the first site's agent, from its start."""
    agents: list[subprocess.Popen[bytes]] = []
    with Coordinator(folder) as coordinator, coordinator.admin() as admin:
        try:
            for site in range(SITES):
                entry = TaskEntry(reference=str(script), options={"args": f"{base} {examples} {site} {SITES}"})
                home = folder / f"site{site}"
                admit(admin, home, name=home.name, tasks={"lora": entry}, policy=SitePolicy(), processes=1)
                with home.with_suffix(".log").open("wb") as log:
                    command = [sys.executable, "-m", "murmur", "client", "join", "--dir", str(home)]
                    agents.append(subprocess.Popen(command, stdout=log, stderr=log, env=ONE_THREAD))
            while not all(client.info.get("code") for client in admin.clients()):  # they say that it is a script
                time.sleep(0.2)

            recipe = folder / "recipe.toml"
            recipe.write_text('name = "lora"\ntask = "lora"')
            start = [sys.executable, "-m", "murmur", "run", "start", str(recipe), "--watch"]
            with Usage(agents[0].pid) as usage:
                subprocess.run([*start, "--data", str(coordinator.data)], check=True, stdout=sys.stderr)
            return usage
        finally:
            end(agents)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--layers", type=int, nargs="+", default=[4, 8])
    parser.add_argument("--examples", type=int, default=120)
    options = parser.parse_args()

    for layers in options.layers:
        with TemporaryDirectory() as temporary:
            folder = Path(temporary)
            script = folder / "train.py"
            script.write_text(SCRIPT)
            base = folder / "base"
            subprocess.run([sys.executable, "-c", MAKE_BASE, str(base), str(layers)], check=True)
            base_bytes = sum(file.stat().st_size for file in base.iterdir())

            alone = pooled(script, base, options.examples)
            site = federated(folder, script, base, options.examples)
        print(
            f"base of {base_bytes / 1e6:.0f} MB: CPU {site.cpu_s:.0f} s against {alone.cpu_s:.0f} s, "
            f"or {site.cpu_s / alone.cpu_s:.2f} times; memory {site.peak_bytes / 1e6:.0f} MB against "
            f"{alone.peak_bytes / 1e6:.0f} MB",
            flush=True,
        )


if __name__ == "__main__":
    main()
