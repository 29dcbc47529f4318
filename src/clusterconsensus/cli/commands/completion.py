"""``clusterconsensus completion``: print the code that sets up shell completion."""

import argparse

from argcomplete import shellcode


def run(options: argparse.Namespace) -> int:
    """Run the command and return its exit status."""
    print(shellcode(["clusterconsensus"], shell=options.shell))
    return 0
