"""Generates ``demo.svg``, a picture of the demo's terminal output.

Run ``python docs/images/terminal.py`` whenever that output changes. Only the escape codes that the demo uses are
supported.
"""

from __future__ import annotations

import os
import pty
import re
import sys
from html import escape
from pathlib import Path

COMMAND = "python -m tenure demo"
LINE_PX, CHARACTER_PX, MARGIN_PX = 21, 7.9, 18
CLEAR_LINE = "\r\x1b[K"
BOLD = re.compile("\x1b\\[1m(.*?)\x1b\\[0m")


def screen() -> list[str]:
    """Run the demo in a terminal, and return the lines that stay on the screen."""
    output = bytearray()

    def read(terminal: int) -> bytes:
        output.extend(data := os.read(terminal, 4096))
        return data

    if pty.spawn([sys.executable, "-m", "tenure", "demo"], read):
        raise SystemExit("the demo failed")
    return [line.rstrip("\r").split(CLEAR_LINE)[-1] for line in output.decode().rstrip().split("\n")]


def picture(lines: list[str]) -> str:
    lines = [line.replace(" ", "\N{NO-BREAK SPACE}") for line in lines]
    width = round(max(len(BOLD.sub(r"\1", line)) for line in lines) * CHARACTER_PX + 2 * MARGIN_PX)
    height = len(lines) * LINE_PX + 2 * MARGIN_PX
    rows = "\n".join(
        f'    <text x="{MARGIN_PX}" y="{MARGIN_PX + 15 + row * LINE_PX}">'
        + BOLD.sub(r'<tspan fill="#7ee787" font-weight="600">\1</tspan>', escape(line, quote=False))
        + "</text>"
        for row, line in enumerate(lines)
    )
    return f"""<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" height="{height}">
  <title>The demo in a terminal</title>
  <rect x="0.5" y="0.5" width="{width - 1}" height="{height - 1}" rx="10" fill="#161b22" stroke="#8b949e"/>
  <g fill="#e6edf3" font-size="13"
     font-family="ui-monospace, 'SF Mono', Menlo, Consolas, 'DejaVu Sans Mono', monospace">
{rows}
  </g>
</svg>
"""


if __name__ == "__main__":
    Path(__file__).with_name("demo.svg").write_text(picture([f"$ {COMMAND}", *screen()]))
