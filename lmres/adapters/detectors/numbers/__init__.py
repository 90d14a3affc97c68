"""Monitor the loss and the parameter updates of the running program, and report non-finite values and loss spikes."""
