import sys

import cli

cli.main(*sys.argv[1:])
