"""Steps that people take on the pages."""

import re
from typing import Any

MESSAGE_ID = re.compile(r"^\d+-\d+-\d+$")


def press(page: Any, name: str) -> None:
    page.get_by_role("button", name=name, exact=True).last.click()


def choose(page: Any, name: str) -> None:
    """Choose from the menu of rare and dangerous actions."""
    page.locator(".heading summary").click()
    page.locator(".heading .items").get_by_role("button", name=name, exact=True).click()


def see(page: Any, text: str | re.Pattern[str]) -> None:
    page.get_by_text(text).first.wait_for()


def open_queue(page: Any, url: str, queue: str) -> None:
    page.goto(f"{url}/#/queues/{queue}")
    page.get_by_role("heading", name=queue).wait_for()


def open_message(page: Any) -> None:
    """Open the only message of the list."""
    page.get_by_role("link", name=MESSAGE_ID).click()
    page.locator(".panel pre").first.wait_for()


def open_jobs(page, url, **conditions):
    page.goto(f"{url}/#/jobs?" + "&".join(f"{name}={value}" for name, value in conditions.items()))


def confirm(page, button, word=None):
    dialog = page.get_by_role("dialog")
    if word:
        dialog.get_by_label(f"Type {word} to confirm").fill(word)
    dialog.get_by_role("button", name=button, exact=True).click()


def fill(page: Any, values: dict[str, str]) -> None:
    """Fill the dialog's fields, by their labels."""
    for label, text in values.items():
        page.get_by_role("dialog").get_by_label(label, exact=True).fill(text)


def submit(page: Any) -> None:
    """Confirm the dialog, and wait until it has closed."""
    page.locator("dialog [type=submit]").click()
    page.get_by_role("dialog").wait_for(state="detached")


def submit_in_vain(page: Any, reason: str | re.Pattern[str]) -> None:
    """Confirm the dialog, and wait until it says why it has done nothing."""
    page.locator("dialog [type=submit]").click()
    page.get_by_role("dialog").get_by_role("alert").get_by_text(reason).wait_for()
