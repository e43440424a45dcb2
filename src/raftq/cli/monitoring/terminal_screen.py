"""Full-screen terminal output and unbuffered key input, for `raftq top`. The terminal's previous content is restored on
exit.

It uses escape sequences that all terminals support instead of curses, which needs a terminfo database. Servers and
container images often lack an entry for the user's terminal.
"""

import asyncio
import os
import signal
import sys
import termios
import tty
from collections.abc import Callable, Sequence
from types import TracebackType
from typing import NamedTuple

import click

from raftq.common import terminals

BOLD = "bold"
INVERSE = "reverse"
WARNING = "warning"
_ENTER_FULL_SCREEN = "\x1b[?1049h\x1b[?25l"
_LEAVE_FULL_SCREEN = "\x1b[?25h\x1b[?1049l"
_HOME = "\x1b[H"
_CLEAR_TO_LINE_END = "\x1b[K"
_CLEAR_TO_SCREEN_END = "\x1b[J"
_KEYS = {b"\x1b": "escape", b"\r": "enter", b"\n": "enter", b"\x7f": "backspace", b"\x08": "backspace"}
_KEYS |= {b"\x1b[A": "up", b"\x1b[B": "down", b"\x1b[5~": "page up", b"\x1b[6~": "page down"}
_KEYS |= {b"\x1bOA": "up", b"\x1bOB": "down"}


class Line(NamedTuple):
    text: str
    #: BOLD, INVERSE, WARNING, or "" for plain text.
    style: str = ""

    def styled(self) -> str:
        text = terminals.escape_unprintable(self.text)
        if self.style == WARNING:
            return click.style(text, fg="red" if terminals.is_colored(sys.stdout) else None, bold=True)
        return click.style(text, **{self.style: True}) if self.style else text


class Screen:
    """Context manager that puts the terminal into full-screen mode. It needs a running event loop.

    `on_key` is called for each key press, with a character or a name such as `up` or `enter`. `on_resize` is called
    when the terminal is resized.
    """

    def __init__(self, on_key: Callable[[str], None], on_resize: Callable[[], None]) -> None:
        self._on_key = on_key
        self._on_resize = on_resize
        self._loop = asyncio.get_running_loop()
        self._input = sys.stdin.fileno()

    def __enter__(self) -> Screen:
        self._saved_attributes = termios.tcgetattr(self._input)
        tty.setcbreak(self._input)
        self._write(_ENTER_FULL_SCREEN)
        self._loop.add_reader(self._input, self._read_keys)
        self._loop.add_signal_handler(signal.SIGWINCH, self._on_resize)
        self._loop.add_signal_handler(signal.SIGTERM, self._terminate)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._loop.remove_signal_handler(signal.SIGTERM)
        self._loop.remove_signal_handler(signal.SIGWINCH)
        self._loop.remove_reader(self._input)
        self._write(_LEAVE_FULL_SCREEN)
        termios.tcsetattr(self._input, termios.TCSADRAIN, self._saved_attributes)

    def _terminate(self) -> None:
        """On SIGTERM, restore the terminal before exiting. Otherwise the shell would not echo what the user types."""
        self.__exit__(None, None, None)
        os._exit(128 + signal.SIGTERM)

    @property
    def size(self) -> os.terminal_size:
        """The terminal's current size. The variables COLUMNS and LINES are ignored, since they may be out of date."""
        return os.get_terminal_size(sys.stdout.fileno())

    def paint(self, lines: Sequence[Line]) -> None:
        """Redraw the screen with `lines`, which must fit. A single write avoids flicker."""
        self._write(
            _HOME + "\r\n".join(f"{line.styled()}{_CLEAR_TO_LINE_END}" for line in lines) + _CLEAR_TO_SCREEN_END
        )

    def _read_keys(self) -> None:
        pressed = os.read(self._input, 64)
        if pressed in _KEYS:
            self._on_key(_KEYS[pressed])
        elif not pressed.startswith(b"\x1b"):  # ignore unknown escape sequences
            for character in pressed.decode(errors="ignore"):
                self._on_key(_KEYS.get(character.encode(), character))

    @staticmethod
    def _write(text: str) -> None:
        sys.stdout.write(text)
        sys.stdout.flush()
