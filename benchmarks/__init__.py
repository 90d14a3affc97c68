import os

# An installed package has bytecode. Without it, each process would compile lmres again, which adds seconds to a start.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
