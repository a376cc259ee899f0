"""The command line without a sweep's page, whose charts take longer than the trials of most tests."""

import sys

from manyhands import cli
from manyhands.scripts.sweep.report import SweepReport

if __name__ == "__main__":
    SweepReport.render_page = lambda _: ""
    sys.exit(cli.main())
