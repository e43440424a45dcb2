"""Runs a plan with real Celery workers, and asks the oracle after each fault has healed."""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from pathlib import Path

from raftq.bench.cluster import running_process
from tests.celery.search.oracle import Oracle
from tests.celery.search.plan import QUEUES, tasks_of
from tests.celery.search.services import start_backend

#: Only ends a scenario that hangs.
PATIENCE_SECONDS = float(os.environ.get("CELERY_PATIENCE", "240"))
#: The length of a fault decides what it hits, but no check depends on it.
FAULT_SECONDS = {"full queue": 1.5, "lost responses": 2.5, "stopped backend": 1.5}


class Scenario:
    def __init__(self, plan, broker, stack, folder):
        self._plan = plan
        self._broker = broker
        self._stack = stack
        self._folder = folder
        self._backend, backend_settings = start_backend(plan.settings["backend"], stack, folder)
        self._settings = plan.settings | backend_settings | broker.settings
        self._environment = {"SCENARIO": json.dumps(self._settings), "C_FORCE_ROOT": "1"}
        if source := os.environ.get("CELERY_SOURCE"):
            paths = [str(Path(source, "src").resolve()), os.environ.get("PYTHONPATH", "")]
            self._environment["PYTHONPATH"] = os.pathsep.join(paths)
        self._journal = folder / "journal"
        self._journal.touch()
        self._episode_start = 0
        self._reports = {}
        shutil.copy(Path(__file__).with_name("program.py"), folder)
        self._producer = self._start_producer()
        self._ask_producer(ids=["none"])  # creates the backend's tables
        self._workers = [self._start_worker() for _ in range(plan.settings["workers"])]

    def run(self):
        for episode in self._plan.episodes:
            self._run_episode(episode)
        assert not self._reports, self._summary()

    def _run_episode(self, episode):
        self._episode_start += len(self._events())
        gated = {task["name"] for task in _tasks(episode) if task.get("is_gated")}

        def why_not_at_gate():
            events = self._events()
            is_waiting = any(event["event"] == "start" and event["name"] in gated for event in events)
            has_died = any(event["event"] == "death" for event in events)
            return [] if is_waiting or has_died else ["no task has reached the gate"]

        self._ask_producer(workflows=episode.workflows, gate=episode.fault)
        self._wait(episode, why_not_at_gate)
        with self._fault(episode):
            (self._folder / episode.fault).touch()
            time.sleep(FAULT_SECONDS.get(episode.fault, 0.02 * (self._plan.seed % 11)))
        self._wait(episode, lambda: self._check(episode))

    @contextmanager
    def _fault(self, episode):
        match episode.fault:
            case "full queue":
                with self._broker.full_queue(episode.queue):
                    yield
            case "lost responses":
                (self._folder / "impatient").touch()
                with self._broker.lost_responses(episode.queue, self._plan.seed):
                    yield
                (self._folder / "impatient").unlink()
            case "stopped backend":
                self._backend.stop()
                yield
                self._backend.start()
            case "kill":
                yield
                _kill(self._workers[0])
            case "kill after retry":  # a task kills its own worker
                yield

    def _check(self, episode):
        """Return what is still missing. A repeat fails the scenario at its end, so that it hides no later fault."""
        events = self._events()
        if unsettled := self._broker.unsettled(events):
            return [f"{task_id} stays in its queue" for task_id in unsettled]
        ids = {task["name"] for task in _tasks(episode)} | {event["id"] for event in events if "id" in event}
        results = self._ask_producer(ids=sorted(ids))
        oracle = Oracle(self._settings, episode, events, self._broker.dead_letters(events), results)
        if self._events() != events:
            return ["tasks keep running"]
        if repeats := list(oracle.repeats()):
            self._reports[episode.fault] = _describe(episode, repeats)
        return list(oracle.losses())

    def _wait(self, episode, find_problems):
        deadline = time.monotonic() + PATIENCE_SECONDS
        while True:
            self._replace_dead_workers()
            if not (problems := find_problems()):
                return
            assert time.monotonic() < deadline, self._summary(_describe(episode, problems))
            time.sleep(0.25)

    def _summary(self, *reports):
        lines = [
            *self._reports.values(),
            *reports,
            f"settings: {self._plan.settings}",
            f"the journal and the workers' log are in {self._folder}",
            f"compare with Redis: make chaos NAME=celery FIRST={self._plan.seed} SEEDS=1 BROKER=redis",
        ]
        return "\n".join(lines)

    def _events(self):
        """A kill can cut a line short, and the next event then continues that line."""
        lines = self._journal.read_text().split("\n")[self._episode_start : -1]
        return [json.loads(line[line.rindex("{") :]) for line in lines]

    def _start_worker(self):
        pool = self._settings["pool"]
        command = [sys.executable, "-m", "celery", "-A", "program", "worker", "-l", "info", "-Q", ",".join(QUEUES)]
        command += ["--pool", pool, "-c", "2" if pool == "prefork" else "4"]
        command += ["--without-mingle", "--without-gossip", "--without-heartbeat"]
        return self._stack.enter_context(running_process(command, self._folder, self._environment))

    def _replace_dead_workers(self):
        for index, worker in enumerate(self._workers):
            if worker.poll() is not None:
                _kill(worker)
                with self._journal.open("a") as journal:
                    journal.write(json.dumps({"event": "death", "worker": worker.pid}) + "\n")
                self._workers[index] = self._start_worker()

    def _start_producer(self):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        environment = os.environ | self._environment
        producer = subprocess.Popen([sys.executable, "program.py"], cwd=self._folder, env=environment, **pipes)
        self._stack.enter_context(producer)
        self._stack.callback(producer.kill)
        return producer

    def _ask_producer(self, workflows=(), gate=None, ids=()):
        print(json.dumps({"workflows": workflows, "gate": gate, "ids": ids}), file=self._producer.stdin, flush=True)
        return json.loads(self._producer.stdout.readline())


def _describe(episode, problems):
    words = set(" ".join(problems).split())
    involved = [each for each in episode.workflows if any(task["name"] in words for task in tasks_of(each))]
    return "\n".join([f"after {episode.fault!r}: {'; '.join(problems)}", *(f"workflow: {each}" for each in involved)])


def _tasks(episode):
    return [task for workflow in episode.workflows for task in tasks_of(workflow)]


def _kill(worker):
    with suppress(ProcessLookupError):
        os.killpg(worker.pid, signal.SIGKILL)
    worker.wait()
