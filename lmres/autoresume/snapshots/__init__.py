"""What a snapshot contains beyond the training state: the position in the program, and its variables."""
