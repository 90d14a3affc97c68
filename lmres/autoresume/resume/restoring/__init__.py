"""Write the snapshot into the program, and check the result."""
