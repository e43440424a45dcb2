"""Regular expressions work on every supported Python, whichever one runs the tests."""

import re
from pathlib import Path

import raftq


def test_possessive_groups_are_safe_before_python_3_11_5():
    """There, a possessive group continues from where its last repetition failed, unless it ends with `|(?!)`."""
    unsafe = re.compile(r"(?<!\|\(\?!\))(?<!\\)\)(?:[*+?]|\{+[0-9,]+\}+)\+")
    assert [bool(unsafe.search(text)) for text in ("(?:ab)*+", "(?:ab){2,}+", "(?:ab|(?!))*+")] == [True, True, False]
    package = Path(raftq.__file__).parent
    files = [*package.glob("*.py"), *(file for part in package.iterdir() for file in part.resolve().rglob("*.py"))]
    assert "large_json.py" in {file.name for file in files}
    assert [file for file in files if unsafe.search(file.read_text())] == []
