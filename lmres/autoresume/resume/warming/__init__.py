"""Run the warm-up iterations, which repeat the program's lazy initialization."""
