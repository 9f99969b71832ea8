"""Run the command line as ``python -m fencepost.cli``."""

from fencepost.cli import main

if __name__ == "__main__":
    main(prog_name="fencepost")
