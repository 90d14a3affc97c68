"""``lmres rehearse -- COMMAND``: run a training without faults and with them, and compare the runs."""
