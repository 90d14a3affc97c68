"""Share the trace and profile functions of the interpreter with the tools of the program."""
