"""Watch the loss and the updates of the live program, and report a training that they have damaged."""
