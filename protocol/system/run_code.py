"""The files that go with a model from offered code: those of the offer, and the arguments of its run."""

import shlex

from ..arguments import words_for
from ..offers import Offer
from ..views import RunView
from .declared_arguments import declarations_in_offer


def command_of(offer: Offer, run: RunView) -> str:
    """Return the script's command with the run's arguments, as in "python train.py --lr 0.1"; empty if it set none."""
    declarations = declarations_in_offer(offer)
    arguments = run.recipe.args.items()
    words = [word for name, value in arguments for word in words_for(declarations.flag_for(name), value)]
    return shlex.join(["python", offer.reference.partition(":")[0], *words]) if words else ""


def files_of(offer: Offer, run: RunView) -> dict[str, str]:
    """Return the text of each file. Without the run's arguments, the code could build another model."""
    command = command_of(offer, run)
    return offer.files | ({f"command-{run.id}.txt": f"{command}\n"} if command else {})
