"""`murmur client stop --after-round`: ask the agent to finish its rounds, and wait until the site is stopped."""

import time

from murmur.clients.agent.process import agent_pid
from murmur.clients.settings import Settings
from murmur.clients.site.stop_switch import AFTER_ROUND, Switch
from murmur.commands.output import out
from murmur.protocol.errors import OperatorError
from murmur.protocol.system.commands import command_line

CHECK_S = 0.2  # between two checks of the switch
ANSWER_S = 20.0  # for a running agent to accept the request; it checks twice a second
UNSEEN_S = 2.0  # the same for an agent whose process can't be seen from here, such as one in another container


def stop_after_round(settings: Settings) -> None:
    """Return when the site is stopped. Raises OperatorError if its agent can't do this, or the site was resumed."""
    switch = Switch(settings.directory)
    if switch.stopped():
        return

    is_running = agent_pid(settings.directory) is not None
    switch.request_stop()
    give_up_at = time.monotonic() + (ANSWER_S if is_running else UNSEEN_S)
    while switch.is_unanswered() and time.monotonic() < give_up_at:
        time.sleep(CHECK_S)

    if switch.is_unanswered() and is_running:
        switch.withdraw_request()
        stop_command = command_line("murmur", "client", "stop", dir=settings.directory)
        raise OperatorError(
            f"the agent does not answer, so the site is not stopped: run `{stop_command}` between two rounds"
        )
    if switch.is_unanswered():  # there is no agent, and so no work
        switch.stop(AFTER_ROUND)

    if switch.is_stopping():
        out.print("Finishing the current rounds. The site then stops, even if you press Ctrl-C.", soft_wrap=True)
    while switch.is_stopping():
        time.sleep(CHECK_S)
        if is_running and agent_pid(settings.directory) is None:
            switch.stop(AFTER_ROUND)

    if not switch.stopped():
        raise OperatorError("the site was resumed meanwhile, and is not stopped")
