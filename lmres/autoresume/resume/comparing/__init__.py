"""Find and explain the differences between this setup and the captured one."""
