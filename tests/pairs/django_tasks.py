"""The tasks of the Django project. They do what the handler `job` does."""

from django.tasks import task

from tests.pairs.program import Program

#: Set by `django_project.use`.
program: Program | None = None


@task(takes_context=True)
def job(context, body):
    program.attempt(body, program.key(), priority=context.task_result.task.priority)


@task(takes_context=True)
async def async_job(context, body):
    program.attempt(body, await program.async_key(), priority=context.task_result.task.priority)
