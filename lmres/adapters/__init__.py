"""The core of lmres in a worker process: snapshots, detectors, and the resume of a program that declares its state."""
