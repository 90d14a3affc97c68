"""The worker's side of ``lmres rehearse -- COMMAND``: record every step, and inject the faults of the script."""
