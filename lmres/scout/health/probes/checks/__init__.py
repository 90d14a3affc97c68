"""One module for each health check that ``lmres.policy.health_checks`` registers."""
