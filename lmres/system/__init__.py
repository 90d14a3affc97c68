"""Low-level utilities shared by all lmres processes: sockets, authentication, daemons and control groups."""
