"""The torchrun rendezvous backend and the per-node agent that coordinates recovery. See ``README.md``."""
