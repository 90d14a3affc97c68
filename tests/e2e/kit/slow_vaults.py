"""A torchrun whose vaults are those of ``tests.contract.gemini.slow_vault``."""

from pathlib import Path

TORCHRUN = f"""
import sys
sys.path.append({str(Path(__file__).parents[3])!r})
from lmres.gemini.client import agent
start = agent.start_detached
agent.start_detached = lambda _, *given, **more: start("tests.contract.gemini.slow_vault", *given, **more)
from torch.distributed.run import main
main()
"""
