"""A pytest plugin that prints each GPU test's failure as it happens, since a machine may not last until the summary."""

import pytest


class FailurePrinter:
    """Under xdist, it prints in the main process, which gets the workers' reports."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    @pytest.hookimpl(trylast=True)  # after the line that says FAILED
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        terminal = self._config.pluginmanager.get_plugin("terminalreporter")
        if terminal and report.failed and "gpu" in report.keywords:
            terminal.write_line("")
            terminal.write_sep("_", f"{report.nodeid} failed in {report.when}", red=True)
            terminal.write_line(report.longreprtext)
            for title, text in report.sections:
                terminal.write_sep("-", title)
                terminal.write_line(text)
            terminal.flush()


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(FailurePrinter(config))
