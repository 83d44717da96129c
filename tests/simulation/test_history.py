"""The final model of a simulation can be loaded into the user's model."""

import io
import sys
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn

import tasks
from murmur.protocol.errors import OperatorError
from murmur.simulation import CentralTest, Round, from_arrays, interrupted_history, simulate
from murmur.simulation.measuring import measure_version
from murmur.simulation.partitioning import iid

pytestmark = pytest.mark.slow


class Tying(nn.Module):
    """Three layers that share one weight."""

    def __init__(self) -> None:
        super().__init__()
        self.a, self.b, self.c = (nn.Linear(3, 3) for _ in range(3))
        self.b.weight = self.c.weight = self.a.weight
        self.out = nn.Linear(3, 1, bias=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.out(self.c(self.b(torch.relu(self.a(x))))).flatten()


class Tied(tasks.Line):
    def model(self) -> nn.Module:
        return Tying()


class Compiled(tasks.Line):
    """A compiled model with a separately compiled layer."""

    def model(self) -> Any:
        plain = super().model()
        plain[0] = torch.compile(plain[0], backend="eager")
        return torch.compile(plain, backend="eager")


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("backend", ["auto", "sequential", "processes"])
def test_the_final_model_of_tied_weights_loads(backend: Any) -> None:
    history = simulate(tasks.lines(Tied, 3), rounds=2, train={"lr": 0.01}, backend=backend, workers=1)
    module = Tying()
    module.load_state_dict(history.state_dict())
    assert module.b.weight is module.a.weight
    line = Tied(0, 6)
    x, y = line.data("test").tensors
    expected = line.loss(module(x), y).item() / len(y)
    assert measure_version(line, history.model, metrics=("loss",)) == {"loss": pytest.approx(expected)}


@pytest.mark.release
@pytest.mark.parametrize("backend", ["auto", "sequential"])
def test_a_compiled_model_has_the_names_of_the_model_itself(backend: Any) -> None:
    given: dict[str, Any] = {"rounds": 2, "train": {"lr": 0.01}, "backend": backend, "seed": 3}
    compiled, plain = (simulate(tasks.lines(kind, 3), **given) for kind in (Compiled, tasks.Line))
    assert compiled.state_dict().keys() == plain.state_dict().keys() == {"0.weight"}
    assert torch.allclose(compiled.state_dict()["0.weight"], plain.state_dict()["0.weight"], atol=1e-6)


def test_a_history_is_short_in_print_and_has_the_values_of_a_run() -> None:
    history = simulate(
        tasks.lines(tasks.Line, 3), rounds=2, train={"lr": 0.01}, test=CentralTest(task=tasks.Line(0, 6))
    )
    losses = [history.versions[n]["loss"] for n in range(3)]
    assert history.values()["loss"] == [*enumerate(losses)]
    assert history.values()["train_loss"] == [(n, history.rounds[n - 1].train_loss) for n in (1, 2)]
    assert [version for version, _ in history.values()["test loss"]] == [0, 1, 2]
    assert str(history).startswith("simulation: auto, plain, 3 clients, 2 rounds, sequential; accuracy ")
    assert len(str(history)) < 200 and "<svg" in history._repr_html_()


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("kind", [KeyboardInterrupt, ValueError])
def test_an_interrupted_call_keeps_its_finished_rounds(kind: type[BaseException]) -> None:
    def stop(done: Round) -> None:
        if done.n == 2:
            raise kind

    with pytest.raises(kind) as caught:
        simulate(tasks.lines(tasks.Line, 3), rounds=5, train={"lr": 0.01}, on_round=stop)
    assert caught.value.__notes__ == ["2 of 5 rounds are finished: murmur.interrupted_history() returns them"]
    found, whole = interrupted_history(), simulate(tasks.lines(tasks.Line, 3), rounds=2, train={"lr": 0.01})
    assert (found.ended, found.final, found.versions[:2]) == ("interrupted", {}, whole.versions[:2])
    assert found.model.read_bytes() == whole.model.read_bytes()
    with pytest.raises(OperatorError, match="the last simulation was not interrupted"):
        interrupted_history()


@pytest.mark.release
def test_progress_is_shown_in_terminals_and_notebooks_only(monkeypatch: pytest.MonkeyPatch, capsys: Any) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    def shown(**given: Any) -> str:
        monkeypatch.setattr(sys, "stderr", terminal := Terminal())
        simulate(tasks.lines(tasks.Line, 3), rounds=2, train={"lr": 0.01}, strategy={"name": "fedavg"}, **given)
        return terminal.getvalue()

    assert "2/2" in (said := shown()) and "accuracy " in said
    assert not shown(progress=False)
    outputs: list[str] = []

    class Cell:
        def update(self, what: object) -> None:
            outputs.append(repr(what))

    display = ModuleType("IPython.display")
    display.display = lambda what, display_id: Cell()  # pyright: ignore[reportAttributeAccessIssue]
    notebook = SimpleNamespace(get_ipython=lambda: SimpleNamespace(kernel=1), display=display)
    monkeypatch.setitem(sys.modules, "IPython", notebook)
    monkeypatch.setitem(sys.modules, "IPython.display", display)
    assert not shown() and [said[:13] for said in outputs] == ["1 of 2 rounds", "2 of 2 rounds", "2 of 2 rounds"]
    fedavg = {"strategy": {"name": "fedavg"}, "train": {"lr": 0.01}}
    final_loss = simulate(tasks.lines(tasks.Line, 3), rounds=2, **fedavg).versions[-1]["loss"]
    assert f" loss {final_loss:.4g}" in outputs[-1] and f" loss {final_loss:.4g}" not in outputs[-2]
    monkeypatch.undo()
    simulate(tasks.lines(tasks.Line, 3), rounds=1, train={"lr": 0.01})
    assert capsys.readouterr() == ("", "")


@pytest.mark.release
def test_baselines_show_their_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = io.StringIO()
    monkeypatch.setattr(terminal, "isatty", lambda: True)
    monkeypatch.setattr(sys, "stderr", terminal)
    clients = from_arrays(torch.eye(30), torch.arange(30) % 2, lambda: torch.nn.Linear(30, 2), by=iid(30, 3), test=0.3)
    simulate(clients, rounds=1, baselines=True, backend="sequential")

    for activity in ("training alone", "testing their models"):
        assert any(activity in line and "3/3" in line for line in terminal.getvalue().splitlines())
