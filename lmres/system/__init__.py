"""What the processes of lmres need of the operating system: sockets, authentication, daemons, control groups."""
