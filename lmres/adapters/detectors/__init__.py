"""The detectors that run in a worker.

The modules of this folder are listeners of the program's steps. They drive ``numbers`` (NaN and loss spikes) and
``replay`` (silent data corruption). ``watch`` records the progress from which the agent detects hangs and stragglers.
"""
