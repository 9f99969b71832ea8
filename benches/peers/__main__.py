"""Create the virtual environments of other libraries, and print their interpreters."""

import argparse
import sys

from benches.peers import REQUIREMENTS, NotInstalled, python_of


def main() -> int:
    known = sorted(file.stem for file in REQUIREMENTS.glob("*.txt"))
    parser = argparse.ArgumentParser("python -m benches.peers", description=__doc__)
    parser.add_argument("peers", nargs="*", default=known, help=f"default: {' '.join(known)}")
    peers = parser.parse_args().peers
    if unknown := set(peers) - set(known):
        parser.error(f"unknown library {min(unknown)!r}; choose from {', '.join(known)}")
    status = 0
    for peer in peers:
        try:
            print(python_of(peer))
        except NotInstalled as error:
            print(error, file=sys.stderr)
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
