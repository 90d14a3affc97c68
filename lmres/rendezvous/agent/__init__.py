"""The running agent: it gathers the facts of its host, runs the protocol, and carries out its orders."""
