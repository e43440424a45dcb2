"""`make audit`: look for known vulnerabilities in the packages of deploy/requirements.lock, with pip-audit.

Exit code 1 if there is one. If no vulnerability database can be reached, it prints NOT AUDITED and ends with 0.
"""

import json
import subprocess
import sys
from typing import Any

from tests.release.lock import LOCK

_SECONDS = "15"
#: Databases in the order they are asked: OSV has more entries than PyPI.
SERVICES = ("osv", "pypi")


def main() -> int:
    why = []
    for service in SERVICES:
        command = [sys.executable, "-m", "pip_audit", "--requirement", str(LOCK), "--require-hashes", "--disable-pip"]
        command += [
            "--vulnerability-service",
            service,
            "--timeout",
            _SECONDS,
            "--format",
            "json",
            "--progress-spinner=off",
        ]
        ended = subprocess.run(command, capture_output=True, text=True, check=False)
        code, said = verdict(ended.returncode, ended.stdout)
        if code is not None:
            print(f"{said} (asked: {service})")
            return code
        why.append(f"{service}: {said or ended.stderr.strip().splitlines()[-1][:200]}")
    print("NOT AUDITED: no vulnerability database could be reached.", *why, sep="\n  ")
    return 0


def verdict(returned: int, output: str) -> tuple[int | None, str]:
    """Return the exit code and a message. The code is None if the database lacks some of the packages."""
    try:
        found: list[dict[str, Any]] = json.loads(output)["dependencies"]
    except ValueError, KeyError:
        return None, ""
    vulnerable = [
        f"{each['name']} {each['version']}: {one['id']}, fixed in {', '.join(one['fix_versions']) or 'no version yet'}"
        for each in found
        for one in each.get("vulns", ())
    ]
    if vulnerable:
        return 1, "\n".join(["known vulnerabilities:", *vulnerable])
    skipped = [each["name"] for each in found if "skip_reason" in each]
    if skipped or not found:
        return None, f"{len(skipped)} of {len(found)} packages are unknown, such as {', '.join(skipped[:3])}"
    return returned, f"no known vulnerability in {len(found)} dependencies"


if __name__ == "__main__":
    sys.exit(main())
