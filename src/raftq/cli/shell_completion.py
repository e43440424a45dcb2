"""The command `raftq completion`: prints a shell completion script, which runs `raftq` at each press of Tab."""

import click
from click.shell_completion import get_completion_class

from raftq.cli.common.output import echo

_SHELLS = ("bash", "zsh", "fish")


@click.command()
@click.argument("shell", type=click.Choice(_SHELLS))
def completion(shell: str) -> None:
    """Set up shell completion for commands and queue names.

    The command prints a completion script. To make your shell load it at startup, run:

    \b
    bash  echo 'eval "$(raftq completion bash)"' >> ~/.bashrc
    zsh   echo 'eval "$(raftq completion zsh)"' >> ~/.zshrc
    fish  raftq completion fish > ~/.config/fish/completions/raftq.fish

    Queue names are fetched from the cluster that the completed command would connect to.
    """
    completion_class = get_completion_class(shell)
    assert completion_class is not None
    # click derives the name of the variable `_RAFTQ_COMPLETE` from the program name, `raftq`.
    echo(completion_class(click.Command("raftq"), {}, "raftq", "_RAFTQ_COMPLETE").source())
