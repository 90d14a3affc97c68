"""The vaults' messages and decision logic: copy placement, safe steps and the step to restore. Does no I/O."""
