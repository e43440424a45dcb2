"""The command `raftq completion`: prints a shell completion script, which runs `raftq` at each press of Tab."""

from __future__ import annotations

import click
from click.shell_completion import get_completion_class

_SHELLS = ("bash", "zsh", "fish")


@click.command()
@click.argument("shell", type=click.Choice(_SHELLS))
def completion(shell: str) -> None:
    """Let the shell complete commands and names of queues.

    Prints a script that the shell reads when it starts:

    \b
    bash  echo 'eval "$(raftq completion bash)"' >> ~/.bashrc
    zsh   echo 'eval "$(raftq completion zsh)"' >> ~/.zshrc
    fish  raftq completion fish > ~/.config/fish/completions/raftq.fish

    Names of queues come from the cluster that the command would use.
    """
    completion_class = get_completion_class(shell)
    assert completion_class is not None
    # click derives the name of the variable `_RAFTQ_COMPLETE` from the program name, `raftq`.
    click.echo(completion_class(click.Command("raftq"), {}, "raftq", "_RAFTQ_COMPLETE").source())
