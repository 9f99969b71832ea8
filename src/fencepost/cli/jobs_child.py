"""The program that ``fencepost jobs work --processes`` starts for each child."""

import sys

from fencepost.cli.log import log_to_stderr
from fencepost.cli.params import load_object
from fencepost.jobs.pool.child import serve

if __name__ == "__main__":
    app, descriptor = sys.argv[1:]
    queue = load_object(app)
    log_to_stderr()
    serve(queue, int(descriptor))
