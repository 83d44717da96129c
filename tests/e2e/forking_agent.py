"""`python forking_agent.py DESCRIPTOR ARGUMENTS` is `murmur ARGUMENTS` with an inherited fork server."""

import sys

from murmur.cli import main
from murmur.engine.machine.fork_server import ForkServer, use_fork_server

if __name__ == "__main__":
    use_fork_server(ForkServer.inherited(int(sys.argv.pop(1))))
    main()
