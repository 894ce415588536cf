"""Runs a program in a private tmux server, sends keys to it, and reads its screen."""

import html
import os
import re
import subprocess
from pathlib import Path

from support.wait import wait_for

COLUMNS = 150
PALETTE = ["#1b1f27", "#e06c75", "#98c379", "#e5c07b", "#61afef", "#c678dd", "#56b6c2", "#d5d9e0"] * 2
BACKGROUND = "#14171d"
FOREGROUND = "#c9ced6"
# In whole pixels, because charts would otherwise have visible seams. The font size is derived from the width.
CELL_WIDTH = 7
CELL_HEIGHT = 15
MARGIN = 12


class Terminal:
    """A window that runs a shell command, for use in a `with` statement. The socket of tmux is in `directory`."""

    def __init__(self, directory, command, lines=24):
        self._command = ["tmux", "-S", str(Path(directory) / "tmux"), "-f", "/dev/null"]
        size = ["-x", str(COLUMNS), "-y", str(lines)]
        self._tmux("new-session", "-d", *size, command, ";", "set", "status", "off")
        # Without the status line, the window can use all lines.
        self._tmux("resize-window", *size)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        # This fails if the program has exited, because tmux exits with it.
        subprocess.run([*self._command, "kill-server"], capture_output=True, check=False)

    def _tmux(self, *arguments):
        env = os.environ | {"TERM": "xterm-256color", "LC_ALL": "C.UTF-8"}
        return subprocess.run([*self._command, *arguments], check=True, capture_output=True, text=True, env=env).stdout

    def press(self, *keys):
        self._tmux("send-keys", *keys)

    def text(self):
        return self._tmux("capture-pane", "-p", "-N").rstrip("\n")

    def wait_for(self, condition):
        """Waits until `condition` is true for the text of the screen."""
        wait_for(lambda: condition(self.text()), what=lambda: f"another screen than\n{self.text()}", interval=0.2)

    def screenshot(self, context, path):
        """Renders the screen, with its colors, in the browser of a Playwright context."""
        lines = self._tmux("capture-pane", "-e", "-p", "-N").rstrip("\n").split("\n")
        viewport = {"width": COLUMNS * CELL_WIDTH + 2 * MARGIN, "height": len(lines) * CELL_HEIGHT + 2 * MARGIN}
        with context.browser.new_page(viewport=viewport, device_scale_factor=2) as page:
            page.set_content(_to_html(lines))
            page.screenshot(path=path)


def _to_html(lines):
    """Gives each cell a fixed position, so that the metrics of the font do not matter."""
    rows = []
    style = {}
    for line in lines:
        cells = []
        for escape, character in re.findall(r"\x1b\[([0-9;]*)m|([^\x1b])", line):
            if character:
                css = "".join(f"{name}:{value};" for name, value in style.items())
                cells.append(f'<i style="left:{len(cells) * CELL_WIDTH}px;{css}">{html.escape(character)}</i>')
            else:
                _apply_sgr(style, [int(code or 0) for code in escape.split(";")])
        rows.append(f"<p>{''.join(cells)}</p>")
    return f"""<!doctype html><meta charset=utf-8><style>
    body {{ margin: 0; background: {BACKGROUND}; color: {FOREGROUND}; padding: {MARGIN}px;
           font: 11.63px/{CELL_HEIGHT}px "DejaVu Sans Mono", monospace; }}
    p {{ margin: 0; position: relative; height: {CELL_HEIGHT}px; white-space: pre; }}
    i {{ position: absolute; font-style: normal; width: {CELL_WIDTH}px; height: {CELL_HEIGHT}px; overflow: hidden; }}
    </style>{"".join(rows)}"""


def _apply_sgr(style, codes):
    """Applies the parameters of a Select Graphic Rendition escape sequence to CSS properties."""
    while codes:
        code = codes.pop(0)
        if code == 0:
            style.clear()
        elif code == 1:
            style["font-weight"] = "bold"
        elif code in (38, 48) and codes[:1] == [5]:
            style["color" if code == 38 else "background"] = _color(codes[1])
            del codes[:2]
        elif code in (39, 49):
            style.pop("color" if code == 39 else "background", None)
        elif 30 <= code < 38:
            style["color"] = _color(code - 30)


def _color(index):
    """Returns one of the 256 colors of xterm."""
    if index < 16:
        return PALETTE[index]
    if index >= 232:
        return "#" + f"{8 + 10 * (index - 232):02x}" * 3
    levels = [0, 95, 135, 175, 215, 255]
    index -= 16
    return "#" + "".join(f"{levels[n]:02x}" for n in (index // 36, index // 6 % 6, index % 6))
