"""The web dashboard. `dashboard_page` serves the files in `page/`: plain JavaScript modules, without a build step.

In `page/`, start with `main.js`, the entry point, and `views.js`, the table of views.
"""
