"""Options of ``completion``."""

from clusterconsensus.cli.parsers.common import Commands, add_command


def add_to(commands: Commands) -> None:
    """Add ``completion``."""
    parser = add_command(commands, "completion", "print the code that sets up shell completion")
    parser.add_argument("shell", choices=("bash", "zsh", "fish"), help="name of the shell")
