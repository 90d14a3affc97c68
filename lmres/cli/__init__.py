"""The ``lmres`` command line: argument parsing and output formatting. ``main`` lists the subcommands."""
