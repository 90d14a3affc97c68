"""Read the health of this host: the kernel, GPUs, and the command of the site."""
