"""Imports the module `tasks` of each installed app, except for the apps in the setting RAFTQ_EXCLUDE_APPS."""

from importlib import import_module
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import module_has_submodule


def apps_with_tasks() -> list[str]:
    """Return the package names of the apps. Raises ImproperlyConfigured."""
    excluded = getattr(settings, "RAFTQ_EXCLUDE_APPS", ())
    if not isinstance(excluded, list | tuple | set | frozenset):
        raise ImproperlyConfigured(f'RAFTQ_EXCLUDE_APPS must be a list, as in ["django_slack"], not {excluded!r}')

    included = [app for app in apps.get_app_configs() if _names(app).isdisjoint(excluded)]
    return [app.name for app in included if module_has_submodule(app.module, "tasks")]


def _names(app: Any) -> set[str]:
    """INSTALLED_APPS names an app by its package, or by its AppConfig."""
    return {app.name, f"{type(app).__module__}.{type(app).__qualname__}"}


def import_task_modules() -> None:
    """Raises ImproperlyConfigured, and the errors of the imports."""
    for app in apps_with_tasks():
        try:
            import_module(f"{app}.tasks")
        except SyntaxError:  # a slip in the project's own code, which the setting would only hide
            raise
        except Exception as error:
            error.add_note(f'If {app}.tasks has no tasks for raftq, add "{app}" to the setting RAFTQ_EXCLUDE_APPS')
            raise
