"""What must be true after an episode has healed. Each excuse rests on evidence, and none on how long something took."""

from collections import Counter, defaultdict
from dataclasses import dataclass
from itertools import permutations

from tests.celery.search.plan import tasks_of

FINAL = ("SUCCESS", "FAILURE")


@dataclass
class Run:
    name: str
    id: str
    retries: int
    message: str
    worker: int
    #: Positions in the journal.
    start: int
    end: float = float("inf")
    has_sent_retry: bool = False
    #: Its worker has died afterwards, perhaps before the ack.
    has_died: bool = False


class Oracle:
    """events: the journal of the episode.
    dead: the stamp of each dead letter -> the id of its task.
    results: task id -> its state, and its value as text.
    """

    def __init__(self, settings, episode, events, dead, results):
        self._settings = settings
        self._workflows = episode.workflows
        self._dead = dead
        self._results = results
        self._tasks = {task["name"]: task for workflow in episode.workflows for task in tasks_of(workflow)}
        self._was_backend_down = episode.fault == "stopped backend"
        self._has_worker_died = any(event["event"] == "death" for event in events)
        #: A task without late acks may have been interrupted, and does not run again.
        self._has_interrupted_tasks = self._has_worker_died and not settings["acks_late"]
        self._requeues = Counter(event["message"] for event in events if event["event"] == "requeue")
        self._sent = {(event["name"], event["retries"]) for event in events if event["event"] == "sent"}
        self._runs = defaultdict(list)
        for run in _read_runs(events):
            self._runs[run.name].append(run)

    def repeats(self):
        """Yield the violations that no waiting can repair."""
        for name in self._tasks:
            runs = self._runs[name]
            for message in {run.message for run in runs if run.has_sent_retry}:
                # After a death or a lost ack the message runs again, and that run may fail to send the retry.
                unsent = sum(run.message == message and not run.has_sent_retry for run in runs)
                has_crashed = self._has_interrupted_tasks and any(
                    run.message == message and run.has_died for run in runs
                )
                if message in self._dead and not unsent and not has_crashed:
                    yield f"{name} is a dead letter, although its retry was sent"
                if self._requeues[message] > unsent:
                    yield f"{name} was requeued, although its retry was sent"
            messages = Counter(retries for retries, _ in {(run.retries, run.message) for run in runs})
            if self._settings["has_dedup_ids"] and any(messages[at] > messages[at - 1] for at in messages if at):
                yield f"a retry of {name} was stored twice"
        for workflow in self._workflows if self._settings["has_dedup_ids"] else ():
            for name in _sent_once(workflow):
                if len({run.message for run in self._runs[name] if not run.retries}) > 1:
                    yield f"{name} was stored twice"

    def losses(self):
        """Yield what is still missing."""
        if not self._settings["acks_late"] and self._was_backend_down:
            return
        if self._has_interrupted_tasks and not (self._settings["keeps_started_tasks"] and self._knows_all_dead_letters):
            return
        for name, retries in self._sent:
            if name in self._tasks and all(run.retries != retries for run in self._runs[name]):
                yield f"attempt {retries} of {name} was sent, and has not run"
        for workflow in self._workflows:
            yield from self._due(workflow)
        if not self._was_backend_down and not self._has_interrupted_tasks:
            yield from self._unfinished_results()

    def _due(self, node):
        """Yield the losses in a part of a workflow that is due. Return whether what follows it is due."""
        if node["kind"] == "task":
            return (yield from self._due_task(node))
        if node["kind"] == "chain":
            for part in node["parts"]:
                if not (yield from self._due(part)):
                    return False
            return True
        members = node["parts"] if node["kind"] == "group" else node["parts"][:-1]
        have_succeeded = True
        for member in members:
            have_succeeded &= yield from self._due(member)
        if node["kind"] == "group" or not have_succeeded:
            return have_succeeded
        body = node["parts"][-1]
        if self._runs[body["name"]] or self._must_join(members, body["name"]):
            return (yield from self._due(body))
        return False

    def _due_task(self, task):
        name = task["name"]
        runs = self._runs[name]
        if not runs:
            yield f"{name} is due, and has not run"
            return False
        if self._has_given_up(task):
            return False
        if all(run.retries < task["retries"] for run in runs):
            yield f"{name} has lost its retry, and is no dead letter"
            return False
        if task.get("fails"):
            if self._keeps_failures:
                yield f"{name} has failed, and is no dead letter"
            return False
        if replacement := task.get("replacement"):
            if not (yield from self._due(replacement)):
                return False
            is_chord = replacement["kind"] == "group"
            if is_chord and (name in self._dead.values() or not self._must_join(replacement["parts"], name)):
                return False
        if "link" in task:
            yield from self._due(task["link"])
        return True

    @property
    def _knows_all_dead_letters(self):
        """False if a worker has died between the start of a task and its first line, which names it in the journal."""
        return self._dead.keys() <= {run.message for runs in self._runs.values() for run in runs}

    @property
    def _keeps_failures(self):
        return self._settings["acks_late"] and self._settings["reject_failures"]

    def _has_given_up(self, task):
        runs = self._runs[task["name"]]
        if any(run.message in self._dead for run in runs):
            return True
        # The manual's limit of django-celery-results. Only a crash or a lost ack may repeat the step before a chord.
        is_chord_refused = "django_celery_results_chordcounter" in self._results[runs[0].id][1]
        if is_chord_refused and not self._requeues[runs[-1].message]:
            return True
        if not self._settings["acks_late"]:
            return any(self._results[run.id][0] == "FAILURE" for run in runs) or self._has_overlap(runs[0].id)
        # Celery fails a task if the backend raises before its next task is sent, or before `on_failure` can retry.
        has_returned = any(run.retries == task["retries"] for run in runs)
        needs_backend = has_returned or task["style"] == "in on_failure"
        return self._was_backend_down and needs_backend and not self._keeps_failures

    def _must_join(self, members, body_id):
        """Return whether Celery must send the body of a chord whose members have succeeded."""
        if self._was_backend_down or self._results[body_id][0] == "FAILURE":
            return False
        tasks = [task for member in members for task in tasks_of(member)]
        # Celery counts such a member for its failure, and again for its success.
        if any("raising_hook" in task or task["style"] in ("then fail", "in on_failure") for task in tasks):
            return False
        runs = [run for task in tasks for run in self._runs[task["name"]]]
        if any(self._has_overlap(run.id) for run in runs):
            return False
        # django-celery-results counts runs, and deletes its counter before it sends the body.
        has_repeat = len({(run.name, run.retries) for run in runs}) < len(runs)
        return self._settings["backend"] != "django" or not (has_repeat or self._has_worker_died)

    def _unfinished_results(self):
        for name, task in self._tasks.items():
            replacement = task.get("replacement")
            if replacement and replacement["kind"] == "group" and not self._must_join(replacement["parts"], name):
                continue
            for task_id in {run.id for run in self._runs[name]}:
                state = self._results[task_id][0]
                if state not in FINAL and not self._has_overlap(task_id):
                    yield f"the result of {name} stays {state}"

    def _has_overlap(self, task_id):
        """Celery stores RETRY after it has sent the retry, so that state can replace the result of a fast retry."""
        runs = [run for runs in self._runs.values() for run in runs if run.id == task_id]
        pairs = permutations(runs, 2)
        return any(run.has_sent_retry and run.start < other.end and other.start < run.end for run, other in pairs)


def _read_runs(events):
    runs = {}
    for position, event in enumerate(events):
        run = runs.get(event.get("run"))
        if event["event"] == "start":
            fields = (event[name] for name in ("name", "id", "retries", "message", "worker"))
            runs[event["run"]] = Run(*fields, start=position)
        elif event["event"] == "death":
            for each in runs.values():
                if each.worker == event["worker"]:
                    each.end = min(each.end, position)
                    each.has_died = True
        elif run and event["event"] == "end":
            run.end = position
        elif run and event["retries"]:
            run.has_sent_retry = True
    return runs.values()


def _sent_once(node):
    """Yield the tasks that dedup ids protect. A chord's body has none, nor has what follows a replacement."""
    if node["kind"] == "task":
        yield node["name"]
        return
    for part in node["parts"][:-1] if node["kind"] == "chord" else node["parts"]:
        yield from _sent_once(part)
        if node["kind"] == "chain" and "replacement" in part:
            return
