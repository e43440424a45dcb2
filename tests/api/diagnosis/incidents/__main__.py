"""Prints the figures for a range of seeds: `python -m tests.api.diagnosis.incidents FIRST END`."""

import asyncio
import sys
from collections import defaultdict

from tests.api.diagnosis.incidents.plan import HEALTHY
from tests.api.diagnosis.incidents.quiet import QUIET_INCIDENTS, QuietRun
from tests.api.diagnosis.incidents.run import Run
from tests.api.diagnosis.incidents.standstills import STANDSTILLS, StandstillRun


async def main(first: int, end: int) -> None:
    rows: dict[str, list[bool]] = defaultdict(list)
    for seed in range(first, end):
        still = StandstillRun(seed)
        if error := await still.error():
            print(f"seed {seed}: {still.event}: {error}", flush=True)
        if still.event in STANDSTILLS:
            rows["standstills"].append(error is None)
        else:
            rows["twins of standstills"].append(error is not None)
        quiet = QuietRun(seed)
        is_reported, is_incident = await quiet.is_reported(), quiet.event in QUIET_INCIDENTS
        kind = "quiet incidents" if is_incident else "quiet twins"
        for name in (kind, f"{kind}: {quiet.event}"):
            rows[name].append(is_reported)
        if is_reported != is_incident:
            print(f"seed {seed}: {quiet.event}: {quiet.causes or 'missed'}", flush=True)
        results = await Run(seed).results()
        for plan, cause in results:
            if plan.blind_spot:
                rows[f"not visible: {plan.blind_spot}"].append(bool(cause))
                continue
            kind = "healthy" if plan.event in HEALTHY else "incidents"
            names = [kind, f"{kind}: {plan.event}", f"{kind} by worker: {plan.worker}"]
            if plan.restart_after is not None:
                names.append("incidents with a restart")
            if len(results) > 1:
                names.append("incidents in pairs")
            for name in names:
                rows[name].append(bool(cause))
            if bool(cause) == (kind == "healthy"):
                print(f"seed {seed}: {cause or 'missed'}: {plan}", flush=True)
    for name, reports in sorted(rows.items()):
        print(f"{name}: {sum(reports)} of {len(reports)} reported ({sum(reports) / len(reports):.1%})")


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), int(sys.argv[2])))
