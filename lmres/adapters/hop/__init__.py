"""``workers.resume: hop``: a way back for plain loops that does not grow with the age of the run."""
